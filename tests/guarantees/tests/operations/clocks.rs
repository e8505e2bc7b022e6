//! Clock jumps, and timestamps that were written by hand.

use std::future::ready;
use std::time::Duration;

use inbox_guarantees::clock::{self, JUMP, SettableClock};
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::extract::Attempt;
use inbox_runtime::{HandlerError, Inbox, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::{MySql, Pool, Postgres, Sqlite};

const RETENTION: i64 = 15 * 24 * 60 * 60;

/// A database with an inbox that purges every second, and parks messages named `late..` for an hour.
trait Billing: TestDatabase {
    fn inbox(sandbox: &Sandbox<Self>, pool: Pool<Self>) -> InboxBuilder<Self>;
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        if id.as_str().starts_with("late") && attempt.0 == 1 {
            return Err(HandlerError::retry_after(Duration::from_secs(3600), "not yet"));
        }
        bill!(Db, order, id, tx);
        Ok(())
    }

    impl Billing for Db {
        fn inbox(sandbox: &Sandbox<Self>, pool: Pool<Self>) -> InboxBuilder<Self> {
            let without_delays = inbox_runtime::adapter::Capabilities::new();
            Inbox::builder(pool)
                .source("orders", sandbox.broker.queue("orders").with_capabilities(without_delays))
                .register(charge::handler())
                .poll_interval(Duration::from_millis(50))
                .lease(Duration::from_secs(1))
                .retention(Retention::default().purge(PurgePolicy::default().rows(2).interval(Duration::from_secs(1))))
        }
    }

    #[tokio::test]
    async fn a_lease_from_the_future_expires_and_an_operator_ends_a_delay_from_the_future() {
        let sandbox = Db::fresh(8).await;
        park(&sandbox, &["late-parked", "late-leased"]).await;
        let then = Db::in_seconds(JUMP);
        let misdate = format!(
            "UPDATE inbox_messages SET stored_at = {then}, next_attempt_at = {then} WHERE message_id = 'late-parked';
             UPDATE inbox_messages SET status = 'processing', claim_token = 'of the dead',
                 stored_at = {then}, claimed_at = {then}, next_attempt_at = {then}
             WHERE message_id = 'late-leased'"
        );
        sandbox.run(&misdate).await;
        let running = Db::inbox(&sandbox, sandbox.pool.clone()).start().await;
        eventually("the lease expires", || async { sandbox.ledger_rows("late-leased").await == 1 }).await;
        let admin = sandbox.admin().await;
        admin.messages().retry_now(&Filter::new().all_consumers(), drop).await.unwrap();
        eventually("both are processed", || async { sandbox.ledger_total().await >= 2 }).await;
        running.stop().await;
        sandbox.assert_stored_exactly(["late-parked", "late-leased"].map(String::from)).await;
    }
);

async fn park<Db: Billing>(sandbox: &Sandbox<Db>, ids: &[&str]) {
    let running = Db::inbox(sandbox, sandbox.pool.clone()).start().await;
    for id in ids {
        sandbox.deliver(order(id)).await;
    }
    running.stop().await;
}

/// Writes a claim and a counted failure with this time.
async fn remember<Db: TestDatabase>(sandbox: &Sandbox<Db>, id: &str, time: &str) {
    let insert = format!(
        "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at)
         VALUES ('{id}', 'billing', {time});
         INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure, last_failed_at)
         VALUES ('{id}', 'billing', 1, '', {time})"
    );
    sandbox.run(&insert).await;
}

/// Counts the remaining rows of the two that [`remember`] wrote.
async fn remembered<Db: TestDatabase>(sandbox: &Sandbox<Db>, id: &str) -> i64 {
    sandbox.claims(id).await + sandbox.attempts(id).await
}

/// Waits for a complete purge run. The first row may be removed by a run that had already started.
async fn a_whole_purge<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    for _ in 0..2 {
        remember(sandbox, "ancient", &Db::in_seconds(-3 * JUMP)).await;
        eventually("a purge", || async {
            remembered(sandbox, "ancient").await == 0
        })
        .await;
    }
}

async fn with_a_clock<Db: SettableClock>() -> (Sandbox<Db>, Pool<Db>) {
    let sandbox = Db::fresh(2).await;
    clock::install(&sandbox.pool).await;
    let pool = Db::seeing_the_clock().connect(&sandbox.url).await.unwrap();
    (sandbox, pool)
}

async fn warned(log: &EventLog, words: &str) {
    let says = |line: &str| line.contains("WARN") && line.contains(words);
    eventually(words, || ready(log.text().lines().any(says))).await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    BeforeTheStart,
    BetweenTwoBatches,
}

async fn jump_ahead<Db: Billing + SettableClock>(moment: Moment) {
    let (sandbox, pool) = with_a_clock::<Db>().await;
    remember(&sandbox, "young", &Db::in_seconds(3600 - RETENTION)).await;
    for number in 0..8 {
        remember(&sandbox, &format!("old-{number}"), &Db::in_seconds(-JUMP)).await;
    }
    if moment == Moment::BeforeTheStart {
        clock::set(&sandbox.pool, JUMP).await;
    }
    let running = Db::inbox(&sandbox, pool).start().await;
    eventually("a batch", || async { sandbox.claims_total().await < 9 }).await;
    clock::set(&sandbox.pool, JUMP).await;
    a_whole_purge(&sandbox).await;
    assert_eq!(remembered(&sandbox, "young").await, 2, "{}", Db::NAME);
    assert_eq!(
        sandbox.claims_total().await,
        1,
        "expired rows are still purged"
    );
    sandbox.deliver(order("young")).await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 0, "processed again");
}

#[tokio::test]
async fn a_clock_that_jumps_ahead_in_a_purge_costs_no_claim_on_postgres_and_mysql() {
    let (log, _guard) = EventLog::of_thread();
    let moment = Moment::BetweenTwoBatches;
    tokio::join!(jump_ahead::<Postgres>(moment), jump_ahead::<MySql>(moment));
    warned(&log, "clock jumped").await;
}

#[tokio::test]
async fn a_clock_that_is_ahead_from_the_start_costs_no_claim_on_postgres_and_mysql() {
    let (log, _guard) = EventLog::of_thread();
    let moment = Moment::BeforeTheStart;
    tokio::join!(jump_ahead::<Postgres>(moment), jump_ahead::<MySql>(moment));
    warned(&log, "clock differs from the local clock").await;
}

#[tokio::test]
async fn a_claim_made_while_the_clock_was_behind_is_kept() {
    let (log, _guard) = EventLog::of_thread();
    let (sandbox, pool) = with_a_clock::<Postgres>().await;
    let running = Postgres::inbox(&sandbox, pool).start().await;
    clock::set(&sandbox.pool, -JUMP).await;
    sandbox.deliver(order("m-1")).await;
    warned(&log, "clock jumped").await;
    clock::set(&sandbox.pool, 0).await;
    a_whole_purge(&sandbox).await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
}

async fn purge_in_zone<Db: Billing>(set_zone: &'static str)
where
    for<'c> &'c mut Db::Connection: sqlx::Executor<'c, Database = Db>,
{
    let sandbox = Db::fresh(2).await;
    remember(&sandbox, "young", &Db::in_seconds(600 - RETENTION)).await;
    remember(&sandbox, "old", &Db::in_seconds(-600 - RETENTION)).await;
    let pool = sqlx::pool::PoolOptions::<Db>::new().after_connect(move |conn, _| {
        let setting = sqlx::Executor::execute(conn, set_zone);
        Box::pin(async { setting.await.map(drop) })
    });
    let pool = pool.connect(&sandbox.url).await.unwrap();
    let running = Db::inbox(&sandbox, pool).start().await;
    eventually(set_zone, || async {
        remembered(&sandbox, "old").await == 0
    })
    .await;
    running.stop().await;
    assert_eq!(remembered(&sandbox, "young").await, 2, "{set_zone}");
}

#[tokio::test]
async fn the_time_zone_of_a_session_does_not_move_the_retention_on_postgres_and_mysql() {
    purge_in_zone::<Postgres>("SET TIME ZONE 'Pacific/Auckland'").await;
    purge_in_zone::<MySql>("SET time_zone = '+12:00'").await;
}

/// Returns the time `seconds` from now, in each format that SQLite's date functions accept.
fn forms(seconds: i64) -> [String; 4] {
    let time = format!("'now', '{seconds:+} seconds'");
    [
        format!("datetime({time})"),
        format!("strftime('%Y-%m-%dT%H:%M:%S-08:00', {time}, '-8 hours')"),
        format!("unixepoch({time})"),
        format!("unixepoch({time}, 'subsec')"),
    ]
}

#[tokio::test]
async fn on_sqlite_expiry_compares_timestamps_by_value_not_as_text() {
    let sandbox = Sqlite::fresh(4).await;
    let unreadable = ["''", "'01/02/2020'", "unixepoch() * 1000"].map(String::from);
    let kept = [&forms(300 - RETENTION)[..], &unreadable].concat();
    for (number, time) in kept.iter().enumerate() {
        remember(&sandbox, &format!("kept-{number}"), time).await;
    }
    for (number, time) in forms(-300 - RETENTION).iter().enumerate() {
        remember(&sandbox, &format!("old-{number}"), time).await;
    }
    let running = Sqlite::inbox(&sandbox, sandbox.pool.clone()).start().await;
    a_whole_purge(&sandbox).await;
    running.stop().await;
    for (number, time) in kept.iter().enumerate() {
        assert_eq!(
            remembered(&sandbox, &format!("kept-{number}")).await,
            2,
            "{time}"
        );
    }
    assert_eq!(sandbox.claims_total().await, kept.len() as i64);
}

#[tokio::test]
async fn on_sqlite_due_times_are_compared_by_value_not_as_text() {
    let sandbox = Sqlite::fresh(4).await;
    let ids = ["late-0", "late-1", "late-2", "late-3", "late-due"];
    park(&sandbox, &ids).await;
    let times = forms(300).into_iter().chain([Sqlite::in_seconds(0)]);
    for (id, time) in ids.iter().zip(times) {
        let set =
            format!("UPDATE inbox_messages SET next_attempt_at = {time} WHERE message_id = '{id}'");
        sandbox.run(&set).await;
    }
    let running = Sqlite::inbox(&sandbox, sandbox.pool.clone()).start().await;
    eventually("one is due", || async {
        sandbox.ledger_rows("late-due").await == 1
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 1);
}
