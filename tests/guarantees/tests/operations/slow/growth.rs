//! Periodic work reads no more in large tables than in small ones, and copes with very many consumers.

use std::collections::HashMap;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, EventLog, Sandbox, TestDatabase, eventually, on_each_database, order, unique,
};
use inbox_runtime::__internal::{Handler, HandlerFuture, HandlerSpec, Hooks, Mode};
use inbox_runtime::admin::{Admin, OutboxSize};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Envelope, InboxBuilder, Tx};
use sqlx::{MySql, Pool, Postgres, Sqlite};

use crate::alerts::skip;
use crate::background::{STARTED, until_logged};

const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);

/// The numbers of each kind of row, at the two sizes.
pub(super) const SMALL: u64 = 1_500;
pub(super) const LARGE: u64 = 30_000;

/// Unfinished rows start with fewer, so that their cost does not hide a scan of the finished ones.
const FEW: u64 = 300;

/// Rows that need no more work. `n` is a number, and the times are filled in.
const FINISHED: &[&str] = &[
    "inbox_processed_messages (message_id, consumer_name) SELECT 'done-' || n, 'billing'",
    "inbox_messages (message_id, consumer_name, source, headers, payload, status, done_at, ordering_key, is_retry)
     SELECT 'done-' || n, 'billing', 'orders', '{}', '', 'done', {recent}, 'key-' || n, 0",
    "inbox_outbox (message_id, destination, payload, status, sent_at) SELECT 'm-' || n, 'x', '', 'sent', {recent}",
    "{letters}, replayed_at, erased_at, status) SELECT {letter erased}, '', {expired}, {expired}, 'replayed'",
    "{letters}, replayed_at, status) SELECT {letter replayed}, '{}', {recent}, 'replayed'",
    "{letters}, discarded_at, status) SELECT {letter discarded}, '', {recent}, 'discarded'",
    // These are kept, because their dead letters can be replayed again. If the first purge deleted them, the second
    // would read their dead index entries on PostgreSQL, which looks like a scan.
    "inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
     SELECT 'replayed-' || n, 'billing', 'call', '', {expired}, {expired}",
];

/// Rows that wait, and those that the purge keeps for them.
const UNFINISHED: &[&str] = &[
    "{letters}) SELECT {letter open}, '{}'",
    "inbox_attempts (message_id, consumer_name, attempts, last_failure, last_failed_at)
     SELECT 'open-' || n, 'billing', 5, '', {expired}",
    DELAYED,
    "inbox_messages (message_id, consumer_name, source, headers, payload, status, ordering_key, is_retry)
     SELECT 'behind-' || n, 'billing', 'orders', '{}', '', 'waiting', 'key-' || n, 0",
    "inbox_outbox (message_id, destination, payload, status, next_attempt_at)
     SELECT 'later-' || n, 'x', '', 'scheduled', {later}",
];

const DELAYED: &str =
    "inbox_messages (message_id, consumer_name, source, headers, payload, next_attempt_at, ordering_key)
    SELECT 'delayed-' || n, 'billing', 'orders', '{}', '', {later}, 'key-' || n";

/// A database whose reads can be counted.
pub(super) trait Metered: TestDatabase {
    /// Converts text to the type of a dead letter's key.
    const TO_BYTES: &str = "";

    const ANALYZE: &str;

    /// The reads that deeper indexes may add. Scanning the narrowest index of a large table takes three times as many.
    const SLACK: i64 = 1_000;

    /// The reads for each row that is found through an index, if a scan of the table can take far fewer.
    const READS_BY_INDEX: i64 = 0;

    /// Creates a database, with the server that must outlive it.
    async fn metered() -> (Sandbox<Self>, Option<OwnServer>) {
        (Self::fresh(2).await, None)
    }

    /// Returns how many pages or rows `work` reads through its pool.
    async fn reads(sandbox: &Sandbox<Self>, work: impl AsyncFnOnce(Pool<Self>)) -> i64;
}

impl Metered for Postgres {
    const TO_BYTES: &str = "::bytea";
    const ANALYZE: &str = "VACUUM ANALYZE";

    async fn reads(sandbox: &Sandbox<Self>, work: impl AsyncFnOnce(Pool<Self>)) -> i64 {
        // An index-only scan reads few pages, and a scan that an index's own columns filter returns no rows.
        let total =
            "SELECT (SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)
                FROM pg_statio_user_tables)::bigint
            + (SELECT sum(seq_tup_read) FROM pg_stat_user_tables)::bigint
            + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)::bigint";
        // A session reports its statistics at the latest when it ends.
        let settled = async || {
            let others =
                "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
                AND application_name <> 'snapshot'";
            let pool = sandbox.lazy_pool(1);
            while Self::number(&pool, &format!("SELECT count(*) FROM {others}")).await > 0 {
                if let Some(conn) = sandbox.pool.try_acquire() {
                    conn.close().await.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let total = Self::number(&pool, total).await;
            pool.close().await;
            total
        };
        let (before, pool) = (settled().await, sandbox.lazy_pool(10));
        work(pool.clone()).await;
        pool.close().await;
        settled().await - before
    }
}

impl Metered for MySql {
    const ANALYZE: &str = "ANALYZE TABLE inbox_processed_messages, inbox_dead_letters, inbox_attempts, \
        inbox_messages, inbox_outbox, inbox_steps";
    const READS_BY_INDEX: i64 = 2;

    /// InnoDB counts its reads only for the whole server.
    async fn metered() -> (Sandbox<Self>, Option<OwnServer>) {
        let server = OwnServer::start_with(
            "mysql",
            "MYSQL_EXTRA_CONF",
            "innodb-stats-auto-recalc = off",
        );
        (
            Sandbox::on_mysql_server(&server.url("MYSQL_URL"), 2).await,
            Some(server),
        )
    }

    async fn reads(sandbox: &Sandbox<Self>, work: impl AsyncFnOnce(Pool<Self>)) -> i64 {
        let total = "SELECT VARIABLE_VALUE FROM /*M! information_schema */ /*!80000 performance_schema */.global_status
            WHERE VARIABLE_NAME = 'Innodb_buffer_pool_read_requests'";
        let (before, pool) = (sandbox.number(total).await, sandbox.lazy_pool(10));
        work(pool.clone()).await;
        pool.close().await;
        sandbox.number(total).await - before
    }
}

impl Metered for Sqlite {
    const ANALYZE: &str = "PRAGMA wal_checkpoint";
    const SLACK: i64 = 40;

    /// Each connection has its own thread, and with a small cache it reads the pages of a scan from the file.
    async fn reads(sandbox: &Sandbox<Self>, work: impl AsyncFnOnce(Pool<Self>)) -> i64 {
        const THREAD: &str = "metered";
        let options = Clone::clone(&*sandbox.pool.connect_options());
        let options = options
            .pragma("cache_size", "100")
            .thread_name(|_| THREAD.to_owned());
        let read_by = |thread: fs::DirEntry| {
            let read = |name| fs::read_to_string(thread.path().join(name)).ok();
            read("comm").filter(|name| name.trim() == THREAD)?;
            let bytes = read("io")?
                .lines()
                .next()?
                .strip_prefix("rchar: ")?
                .parse::<i64>()
                .ok()?;
            Some((thread.file_name(), bytes))
        };
        let threads = move || {
            fs::read_dir("/proc/self/task")
                .unwrap()
                .flatten()
                .filter_map(read_by)
        };
        eventually("earlier connections have closed", || async {
            threads().count() == 0
        })
        .await;

        // Stopping an inbox closes a connection that is in use, and the thread's count ends with it.
        let counts = Arc::new(Mutex::new(HashMap::new()));
        let recorded = Arc::clone(&counts);
        let pool = sandbox
            .pool
            .options()
            .clone()
            .max_connections(10)
            .after_release(move |_, _| {
                recorded.lock().unwrap().extend(threads());
                Box::pin(async { Ok(true) })
            })
            .connect_lazy_with(options);
        work(pool.clone()).await;
        counts.lock().unwrap().extend(threads());
        let bytes: i64 = counts.lock().unwrap().values().sum();
        pool.close().await;
        bytes / 4096
    }
}

/// Like [`insert`], and then updates the statistics.
async fn fill<Db: Metered>(sandbox: &Sandbox<Db>, inserts: &[&str], from: u64, to: u64) {
    insert(sandbox, inserts, from, to).await;
    sandbox.run(Db::ANALYZE).await;
}

/// Adds the rows with the numbers after `from`, up to `to`, for each of these inserts.
pub(super) async fn insert<Db: Metered>(
    sandbox: &Sandbox<Db>,
    inserts: &[&str],
    from: u64,
    to: u64,
) {
    // Numbers of equal length sort as text in the order of their rows.
    const BASE: u64 = 1_000_000;
    let digits = Vec::from_iter((0..100).map(|it| format!("SELECT {it} AS d"))).join(" UNION ALL ");
    let numbers = format!(
        "(SELECT {BASE} + a.d * 10000 + b.d * 100 + c.d AS n FROM ({digits}) a, ({digits}) b, ({digits}) c
          WHERE a.d <= {}) AS numbers WHERE n > {BASE} + {from} AND n <= {BASE} + {to}",
        to / 10_000
    );
    for insert in inserts {
        let letters = "inbox_dead_letters (entry_key, message_id, consumer_name, source, reason, failure, attempts, \
            payload, headers";
        let mut sql = format!("INSERT INTO {insert} FROM {numbers}").replace("{letters}", letters);
        for state in ["erased", "replayed", "discarded", "open"] {
            let (id, bytes) = (format!("('{state}-' || n)"), Db::TO_BYTES);
            let values = format!("{id}{bytes}, {id}, 'billing', 'orders', 'rejected', '', 5, ''");
            sql = sql.replace(&format!("{{letter {state}}}"), &values);
        }
        for (name, seconds) in [
            ("{expired}", -5_000_000),
            ("{recent}", -60),
            ("{later}", 50_000),
        ] {
            sql = sql.replace(name, &Db::in_seconds(seconds));
        }
        sandbox.run(&sql).await;
    }
}

/// A handler whose consumer is named at run time.
pub(super) struct Named<Db>(pub(super) HandlerSpec, std::marker::PhantomData<fn() -> Db>);

impl<Db: TestDatabase> Handler for Named<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.0
    }

    fn requirements(&self, _requirements: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, _: &'a [Incoming<'_>], _: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns a handler that takes the messages whose type is its consumer's name.
pub(super) fn named<Db>(consumer: &'static str) -> Named<Db> {
    let mut spec = HandlerSpec::new(consumer, consumer);
    spec.on = vec![consumer].leak();
    Named(spec, std::marker::PhantomData)
}

/// Returns an inbox that polls once, and has no other periodic work.
fn quiet<Db: Metered>(sandbox: &Sandbox<Db>, pool: Pool<Db>) -> InboxBuilder<Db> {
    without_periodic_work(sandbox.inbox_on(pool).register(named::<Db>("billing")))
}

pub(super) fn without_periodic_work<Db: Metered>(inbox: InboxBuilder<Db>) -> InboxBuilder<Db> {
    inbox
        .poll_interval(HOUR)
        .report_interval(None)
        .retention(Retention::default().purge(None))
}

/// Runs an inbox until it has logged `before`, `time` has passed, and it has logged `text`.
async fn run_once<Db: Metered>(
    inbox: InboxBuilder<Db>,
    before: Option<&str>,
    time: Duration,
    text: &str,
) {
    let (log, _guard) = EventLog::of_thread();
    let running = inbox.start().await;
    running.until_ready().await;
    let monitor = running.monitor();
    let is_measured = || monitor.relay().is_none_or(|it| it.counted_at.is_some());
    eventually("the relay's first poll", || async { is_measured() }).await;
    if let Some(text) = before {
        until_logged(&log, 1, &[text]).await;
    }
    skip(time).await;
    until_logged(&log, 1, &[text]).await;
    running.stop().await;
}

async fn status<Db: Metered>(pool: Pool<Db>) -> inbox_runtime::admin::Status {
    let admin = Admin::open(pool, &Tables::default()).await.unwrap();
    Box::pin(admin.status()).await.unwrap()
}

/// Lets a process count and measure. Its last report makes it look as if it were still running.
async fn report<Db: Metered>(sandbox: &Sandbox<Db>, pool: Pool<Db>) {
    sandbox
        .run("DELETE FROM inbox_reports WHERE kind <> 'purge'")
        .await;
    let inbox = quiet(sandbox, pool).report_interval(MINUTE);
    run_once(inbox, Some(STARTED), MINUTE, "counted the unfinished rows").await;
    let running = r#"UPDATE inbox_reports
        SET report = replace(report, '"next_in":null', '"next_in":{"secs":600,"nanos":0}')"#;
    sandbox.run(running).await;
}

/// Returns the reads of the polls and the purge, and those of the overview.
async fn idle_reads<Db: Metered>(sandbox: &Sandbox<Db>) -> [i64; 2] {
    let purge = async |pool| {
        sandbox
            .run(&format!(
                "UPDATE inbox_reports SET expires_at = {} WHERE kind = 'purge'",
                Db::in_seconds(-1)
            ))
            .await;
        let policy = PurgePolicy::default()
            .interval(HOUR)
            .pause(Duration::from_millis(1));
        let inbox = quiet(sandbox, pool).relay(sandbox.broker.clone());
        run_once(
            inbox.retention(Retention::default().purge(policy)),
            None,
            HOUR / 4,
            "the purge has finished",
        )
        .await;
    };
    // The first purge must examine the new rows, and the first counts must be there for the relay.
    sandbox.run("DELETE FROM inbox_reports").await;
    Db::reads(sandbox, purge).await;
    Db::reads(sandbox, async |pool| report(sandbox, pool).await).await;
    [
        Db::reads(sandbox, purge).await,
        Db::reads(sandbox, async |pool| drop(status(pool).await)).await,
    ]
}

/// Returns the reads of a status that has to count for itself, but finds the table statistics.
async fn counting_reads<Db: Metered>(sandbox: &Sandbox<Db>) -> i64 {
    sandbox
        .run("DELETE FROM inbox_reports WHERE kind = 'counts'")
        .await;
    Db::reads(sandbox, async |pool| drop(status(pool).await)).await
}

#[track_caller]
pub(super) fn assert_flat<Db: Metered>(what: &str, small: i64, large: i64) {
    println!("{what}: {small} and {large} reads");
    assert!(
        small > 0 && large < small * 3 / 2 + Db::SLACK,
        "{what}: {small} reads grew to {large}"
    );
}

/// Delivers ten new messages with the id `nil`, half of them as redeliveries.
async fn repeat_id<Db: Metered>(sandbox: &Sandbox<Db>, pool: Pool<Db>, mode: Mode, round: u64) {
    let mut handler = named::<Db>("billing");
    handler.0 = handler.0.mode(mode);
    let inbox = without_periodic_work(sandbox.inbox_on(pool).register(handler));
    let running = inbox.start().await;
    for n in 0..10 {
        let message = Envelope::new(format!("[{round}, {n}]"))
            .id("nil")
            .message_type("billing");
        match n % 2 {
            0 => sandbox.publish(message),
            _ => sandbox.broker.publish_redelivered("orders", message),
        }
        sandbox.until_acked().await;
    }
    running.stop().await;
}

on_each_database!(
    #[tokio::test]
    async fn periodic_work_reads_no_more_in_large_tables() {
        let (sandbox, _server) = Db::metered().await;
        fill(&sandbox, FINISHED, 0, SMALL).await;
        fill(&sandbox, UNFINISHED, 0, FEW).await;
        let (small, counts) = (idle_reads(&sandbox).await, counting_reads(&sandbox).await);

        fill(&sandbox, FINISHED, SMALL, LARGE).await;
        assert_flat::<Db>(
            "counts beside finished rows",
            counts,
            counting_reads(&sandbox).await,
        );

        fill(&sandbox, UNFINISHED, FEW, LARGE).await;
        let large = idle_reads(&sandbox).await;
        assert_flat::<Db>("the polls and the purge", small[0], large[0]);
        assert_flat::<Db>("the overview", small[1], large[1]);
    }

    #[tokio::test]
    async fn a_repeated_id_reads_no_more_after_many_dead_letters() {
        for (reason, mode) in [
            ("collision", Mode::Inline),
            ("collision", Mode::Stored),
            ("blocked", Mode::Inline),
            ("blocked", Mode::Stored),
        ] {
            let (sandbox, _server) = Db::metered().await;
            if reason == "collision" {
                let claim = "INSERT INTO inbox_processed_messages (message_id, consumer_name, payload_hash) \
                    VALUES ('nil', 'billing', '8 bytes.')";
                sandbox.run(claim).await;
            }
            let letters = format!(
                "{{letters}}) SELECT ('nil-' || n){}, 'nil', 'billing', 'orders', '{reason}', '', 0, '', '{{}}'",
                Db::TO_BYTES
            );
            let mut reads = Vec::new();
            for (from, to) in [(0, 10_000), (10_000, 100_000)] {
                fill(&sandbox, &[&letters], from, to).await;
                reads.push(
                    Db::reads(&sandbox, async |pool| {
                        repeat_id(&sandbox, pool, mode, to).await
                    })
                    .await,
                );
            }
            assert_eq!(sandbox.count("inbox_dead_letters").await, 100_000 + 2 * 10);
            assert_flat::<Db>(&format!("{reason}, {mode:?}"), reads[0], reads[1]);
        }
    }

    #[tokio::test]
    async fn counts_and_table_statistics_stop_at_their_cap() {
        const CAP: u64 = OutboxSize::MAX_COUNT;
        let (sandbox, _server) = Db::metered().await;
        // The index of ordering keys is read up to three times the cap.
        let without_keys = &*DELAYED.replace("'key-' || n", "NULL");
        fill(&sandbox, &[without_keys], 0, CAP + 1).await;
        let small = Db::reads(&sandbox, async |pool| report(&sandbox, pool).await).await;
        fill(&sandbox, &[without_keys], CAP + 1, CAP * 5 / 2).await;
        let large = Db::reads(&sandbox, async |pool| report(&sandbox, pool).await).await;
        // Without the cap, the reads would grow 2.5 times. With it, they still grow by half on InnoDB, whose primary
        // key gains a level between these sizes. MariaDB 11.8 scans the smaller table, and uses an index for the other.
        let by_index = small.max(Db::READS_BY_INDEX * CAP as i64);
        assert!(
            small > 0 && large < by_index * 2 + Db::SLACK,
            "{small} reads grew to {large}"
        );
        let tables = status(sandbox.pool.clone()).await.tables;
        let estimate = tables
            .iter()
            .find(|it| it.name == "inbox_messages")
            .unwrap()
            .rows;
        assert!((CAP * 3 / 2..CAP * 4).contains(&estimate), "{tables:?}");

        fill(&sandbox, &[UNFINISHED[0], UNFINISHED[4]], 0, CAP + 1).await;
        sandbox.run("DELETE FROM inbox_reports").await;
        let counts = status(sandbox.pool.clone()).await.unfinished;
        assert_eq!(
            [counts.waiting, counts.dead_letters, counts.outbox.scheduled],
            [CAP; 3]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_thousand_consumers_are_polled_counted_and_purged() {
        let sandbox = Db::fresh(10).await;
        let names = Vec::from_iter((0..1000).map(|n| &*format!("{}-{n:03}", unique("c")).leak()));
        let policy = PurgePolicy::default().interval(Duration::from_secs(2));
        let mut inbox = sandbox
            .inbox()
            .retention(Retention::default().purge(policy));
        for name in &names {
            inbox = inbox.register(named::<Db>(name));
        }
        let running = inbox.report_interval(Duration::from_secs(1)).start().await;
        sandbox.deliver(order("m-1").message_type(names[0])).await;

        // The process takes the second row, but has no handler of that consumer for the type of the first.
        let (last, then) = (names[999], Db::in_seconds(-5_000_000));
        let headers = format!(r#"{{"id": "m-2", "type": "{last}", "headers": []}}"#);
        let rows = format!(
            "INSERT INTO inbox_messages (message_id, consumer_name, source, headers, payload, message_type)
             VALUES ('other', '{last}', 'orders', '{headers}', '', '{}'),
                 ('m-2', '{last}', 'orders', '{headers}', '', '{last}');
             INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at)
             VALUES ('old', '{last}', {then})",
            names[0]
        );
        sandbox.run(&rows).await;
        sandbox
            .until_count(1, "inbox_processed_messages WHERE message_id = 'm-2'")
            .await;
        sandbox.until_count(2, "inbox_processed_messages").await;
        sandbox
            .until_count(
                2,
                "inbox_reports WHERE kind IN ('counts', 'tables') AND report <> 'null'",
            )
            .await;
        let admin = sandbox.admin().await;
        eventually("the status has every consumer", || async {
            let consumers = Box::pin(admin.status()).await.unwrap().consumers;
            consumers.len() == 1000 && consumers[last].due == 1
        })
        .await;
        // The tables may have been measured while the old claim was still there.
        let mut alerts = running.monitor().health().alerts;
        alerts.retain(|it| it.kind != AlertKind::PurgeBehind);
        assert_eq!(alerts, []);
        running.stop().await;
        assert_eq!(sandbox.claims("other").await, 0);
    }
);
