//! Retention periods and the purge.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_raised};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::recorded::Recorded;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill,
    eventually, on_each_database, order, unique,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::{BuildError, PurgePolicy, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Inbox, MessageId, SourceConfig, Tx, inbox_handler};
#[cfg(feature = "servers")]
use sqlx::{MySql, Postgres};
use sqlx::{Pool, Sqlite};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Purges every second, with minimal pauses.
const EAGER: fn() -> PurgePolicy = || {
    PurgePolicy::default()
        .interval(Duration::from_secs(1))
        .pause(Duration::from_millis(5))
};

/// Returns a policy that shares its turn with no other number's, so that only the lock keeps their batches apart.
fn with_own_turn(number: u64) -> PurgePolicy {
    EAGER().interval(Duration::from_millis(1000 + number))
}

/// Database-specific SQL for aging rows and observing deletes.
trait Aging: TestDatabase {
    /// The number of expired rows to purge. SQLite needs longer pauses, so it gets a tenth as many.
    const MANY: usize;

    /// The pause between batches. SQLite writers poll for the lock, so they need a longer pause to get it.
    const PAUSE: Duration;

    /// How long a claim may wait for a purge. On SQLite, it waits for every commit and for the disk.
    const CLAIM_TIMEOUT: Duration = Duration::from_millis(250);

    /// A prefix that a query needs to generate many rows.
    const BEFORE: &str = "";

    /// Returns SQL for the time `seconds` ago.
    fn ago(seconds: &str) -> String;

    /// Logs deletes of claims in `purge_log (tx, removed)`.
    const WATCH: &str;

    /// Makes deletes of claims fail with this text.
    fn refuse(text: &str) -> String;

    /// Undoes [`refuse`](Self::refuse).
    const ALLOW: &str;

    /// Makes the removal of ten claims take seconds.
    const DAWDLE: &str;

    /// Returns a pool on the same database, for which [`DAWDLE`](Self::DAWDLE) works.
    fn dawdling(pool: Pool<Self>) -> Pool<Self> {
        pool
    }

    /// Returns `true` if a [slowed](Self::DAWDLE) batch is running.
    fn is_purging(pool: &Pool<Self>) -> impl Future<Output = bool> + Send;
}

#[cfg(feature = "servers")]
impl Aging for Postgres {
    const MANY: usize = 20_000;
    const PAUSE: Duration = Duration::from_millis(5);

    fn ago(seconds: &str) -> String {
        format!("now() - ({seconds}) * interval '1 second'")
    }

    // Fires once per statement, even if it removes nothing.
    const WATCH: &str = "
        CREATE TABLE purge_log (id bigint GENERATED ALWAYS AS IDENTITY, tx text, removed bigint);
        CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO purge_log (tx, removed) SELECT pg_current_xact_id()::text, count(*) FROM gone;
            RETURN NULL; END $$;
        CREATE TRIGGER watch AFTER DELETE ON inbox_processed_messages
            REFERENCING OLD TABLE AS gone FOR EACH STATEMENT EXECUTE FUNCTION watch();";

    fn refuse(text: &str) -> String {
        format!(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION '{text}'; END $$;
             CREATE TRIGGER refuse BEFORE DELETE ON inbox_processed_messages
                 FOR EACH STATEMENT EXECUTE FUNCTION refuse();"
        )
    }

    const ALLOW: &str = "DROP TRIGGER refuse ON inbox_processed_messages";

    const DAWDLE: &str = "
        CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(2); RETURN NULL; END $$;
        CREATE TRIGGER dawdle AFTER DELETE ON inbox_processed_messages FOR EACH STATEMENT EXECUTE FUNCTION dawdle();";

    async fn is_purging(pool: &Pool<Self>) -> bool {
        let at_it = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                     AND pid <> pg_backend_pid() AND state = 'active' AND query LIKE 'WITH examined%'";
        Self::number(pool, at_it).await > 0
    }
}

#[cfg(feature = "servers")]
impl Aging for MySql {
    const MANY: usize = 5_000;
    const PAUSE: Duration = Duration::from_millis(5);
    const BEFORE: &str = "SET SESSION /*M! max_recursive_iterations */ /*!80000 cte_max_recursion_depth */ = 4294967295;";

    fn ago(seconds: &str) -> String {
        format!("UTC_TIMESTAMP(6) - INTERVAL ({seconds}) SECOND")
    }

    // Fires for each row. The statement's timestamp identifies the transaction.
    const WATCH: &str = "
        CREATE TABLE purge_log (id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, tx VARCHAR(40), removed BIGINT);
        CREATE TRIGGER watch AFTER DELETE ON inbox_processed_messages FOR EACH ROW
            INSERT INTO purge_log (tx, removed) VALUES (UTC_TIMESTAMP(6), 1);";

    fn refuse(text: &str) -> String {
        format!(
            "CREATE TRIGGER refuse BEFORE DELETE ON inbox_processed_messages
             FOR EACH ROW SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{text}'"
        )
    }

    const ALLOW: &str = "DROP TRIGGER refuse";

    const DAWDLE: &str =
        "CREATE TRIGGER dawdle AFTER DELETE ON inbox_processed_messages FOR EACH ROW DO SLEEP(0.2)";

    async fn is_purging(pool: &Pool<Self>) -> bool {
        Self::number(pool, PURGING_ON_MYSQL).await > 0
    }
}

/// Counts the sessions that are deleting claims or waiting to. The process list shows the trigger's statement.
const PURGING_ON_MYSQL: &str = "SELECT COUNT(*) FROM information_schema.PROCESSLIST \
    WHERE DB = DATABASE() AND (INFO LIKE 'DO SLEEP%' OR INFO LIKE 'DELETE %inbox_processed_messages%')";

impl Aging for Sqlite {
    const MANY: usize = 5_000;
    const PAUSE: Duration = Duration::from_millis(100);
    const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

    fn ago(seconds: &str) -> String {
        format!("strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-' || ({seconds}) || ' seconds')")
    }

    // Fires for each row. The purge pauses between transactions, so the timestamp identifies the transaction.
    const WATCH: &str = "
        CREATE TABLE purge_log (id INTEGER PRIMARY KEY, tx TEXT, removed INTEGER);
        CREATE TRIGGER watch AFTER DELETE ON inbox_processed_messages BEGIN
            INSERT INTO purge_log (tx, removed) VALUES (strftime('%s-%f', 'now'), 1); END;";

    fn refuse(text: &str) -> String {
        format!(
            "CREATE TRIGGER refuse BEFORE DELETE ON inbox_processed_messages
             BEGIN SELECT RAISE(ABORT, '{text}'); END;"
        )
    }

    const ALLOW: &str = "DROP TRIGGER refuse";

    const DAWDLE: &str = "
        CREATE TABLE naps (id INTEGER PRIMARY KEY);
        CREATE TRIGGER dawdle AFTER DELETE ON inbox_processed_messages BEGIN INSERT INTO naps VALUES (NULL); END;";

    // SQLite's SQL cannot sleep, and a long computation would take minutes on a busy machine.
    fn dawdling(pool: Pool<Self>) -> Pool<Self> {
        let options = pool.options().clone().after_connect(|conn, _| {
            Box::pin(async move {
                conn.lock_handle().await?.set_update_hook(|change| {
                    if change.table == "naps" {
                        std::thread::sleep(Duration::from_millis(500));
                    }
                });
                Ok(())
            })
        });
        options.connect_lazy_with(Clone::clone(&*pool.connect_options()))
    }

    async fn is_purging(pool: &Pool<Self>) -> bool {
        // Only the purge holds the lock for this long.
        let mut conn = pool.acquire().await.expect("a connection");
        let begun = sqlx::raw_sql("PRAGMA busy_timeout = 300; BEGIN IMMEDIATE; ROLLBACK");
        begun.execute(&mut *conn).await.is_err()
    }
}

/// Inserts claims of `billing` for `{prefix}-1`, `{prefix}-2`, .. `age` is an SQL expression of `n`, in seconds.
async fn claims<Db: Aging>(pool: &Pool<Db>, prefix: &str, count: usize, age: &str) {
    let sql = format!(
        "{} INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at)
         WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < {count})
         SELECT '{prefix}-' || n, 'billing', {} FROM series",
        Db::BEFORE,
        Db::ago(age)
    );
    Db::run(pool, &sql).await;
}

/// Sets the age of a message's claim.
async fn age<Db: Aging>(pool: &Pool<Db>, id: &str, age: Duration) {
    let sql = format!(
        "UPDATE inbox_processed_messages SET received_at = {} WHERE message_id = '{id}'",
        Db::ago(&age.as_secs().to_string())
    );
    Db::run(pool, &sql).await;
}

/// Inserts a dead letter. An empty `consumer` means that it has none.
async fn dead_letter<Db: Aging>(pool: &Pool<Db>, consumer: &str, id: &str) {
    let key: String = format!("{consumer}/{id}")
        .bytes()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let key = if Db::NAME == "PostgreSQL" {
        format!("'\\x{key}'")
    } else {
        format!("x'{key}'")
    };
    Db::run(
        pool,
        &format!(
            "INSERT INTO inbox_dead_letters
             (entry_key, source, consumer_name, message_id, reason, failure, attempts, headers, payload)
             VALUES ({key}, 'orders', nullif('{consumer}', ''), '{id}', 'handler_committed', '', 1, '[]', '')"
        ),
    )
    .await;
}

/// Inserts a stored message. An empty `consumer` means that any consumer can take it.
async fn stored<Db: Aging>(pool: &Pool<Db>, consumer: &str, id: &str, status: &str) {
    // The row is not due during the test, so no worker leases it.
    Db::run(
        pool,
        &format!(
            "INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, next_attempt_at)
             VALUES ('{consumer}', '{id}', 'orders', '{status}', '[]', '', '2999-01-01 00:00:00.000')"
        ),
    )
    .await;
}

/// Inserts a counted failure of this age.
async fn attempt<Db: Aging>(pool: &Pool<Db>, id: &str, age: Duration) {
    Db::run(
        pool,
        &format!(
            "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure, last_failed_at)
             VALUES ('{id}', 'billing', 1, '', {})",
            Db::ago(&age.as_secs().to_string())
        ),
    )
    .await;
}

/// Inserts a claim, a counted failure, a step result and a done message of this age.
async fn history<Db: Aging>(pool: &Pool<Db>, consumer: &str, days: u32) {
    let then = Db::ago(&(DAY * days).as_secs().to_string());
    let key = format!("{consumer}-{days}', '{consumer}'");
    let sql = format!(
        "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) VALUES ('{key}, {then});
         INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure, last_failed_at)
         VALUES ('{key}, 1, '', {then});
         INSERT INTO inbox_messages (message_id, consumer_name, source, status, headers, payload, done_at)
         VALUES ('{key}, 'orders', 'done', '[]', '', {then});
         INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
         VALUES ('{key}, 'call', '', {then}, {then})"
    );
    Db::run(pool, &sql).await;
}

/// Returns how many claims each transaction removed.
async fn removals<Db: TestDatabase>(pool: &Pool<Db>) -> Vec<String> {
    let sql = "SELECT sum(removed) || '' FROM purge_log GROUP BY tx ORDER BY min(id)";
    Db::texts(pool, sql).await
}

async fn ids<Db: TestDatabase>(pool: &Pool<Db>, table: &str) -> Vec<String> {
    let sql = format!("SELECT message_id FROM {table} ORDER BY message_id");
    Db::texts(pool, &sql).await
}

/// Asserts that exactly one problem contains all of `words`.
fn assert_reported(refused: &BuildError, words: &[&str]) {
    let found = refused
        .problems()
        .iter()
        .filter(|problem| words.iter().all(|word| problem.contains(word)));
    assert_eq!(found.count(), 1, "{words:?} in:\n{refused}");
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retention_shorter_than_a_redelivery_window_is_rejected_with_both_values() {
        let sandbox = Db::fresh(6).await;
        let knows = Capabilities::new().redelivery_window(14 * DAY);
        for (of_source, declared) in [
            (Some(knows.clone()), None),
            (None, Some(14 * DAY)),
            (Some(knows), Some(DAY)),
        ] {
            let source = sandbox.broker.queue("orders");
            let mut source = SourceConfig::new(match of_source {
                Some(capabilities) => source.with_capabilities(capabilities),
                None => source,
            });
            if let Some(window) = declared {
                source = source.redelivery_window(window);
            }
            let builder = sandbox
                .builder()
                .source("orders", source)
                .serve(charge::handler())
                // The retention is too short even if something else does the purging.
                .retention(Retention::from(Duration::from_secs(5 * 60)).purge(None));
            let refused = builder.build().await.unwrap_err();
            assert_eq!(refused.problems().len(), 1, "{refused}");
            assert_reported(
                &refused,
                &["`orders`", "14 days", "5 minutes", ".retention("],
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn odd_values_are_rejected_with_a_message() {
        let sandbox = Db::fresh(6).await;
        let builder = || sandbox.inbox().serve(charge::handler());
        for retention in [
            Duration::ZERO,
            Duration::from_secs(59),
            1_000_000 * DAY,
            Duration::MAX,
        ] {
            let refused = builder().retention(retention).build().await.unwrap_err();
            assert_eq!(refused.problems().len(), 1, "{refused}");
            assert_reported(&refused, &["retention(", "forever"]);
        }
        let refused = builder()
            .retention(
                Retention::from(1_000_000 * DAY).purge(
                    PurgePolicy::default()
                        .rows(0)
                        .pause(Duration::MAX)
                        .interval(Duration::ZERO),
                ),
            )
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 4, "{refused}");
        for words in [
            ["1000000 days", "retention("],
            ["rows(0)", "purge"],
            ["pause(", "purge"],
            ["interval(", "purge"],
        ] {
            assert_reported(&refused, &words);
        }
        // The database must handle both the shortest and the longest valid retention.
        for retention in [Duration::from_secs(60), 36_525 * DAY] {
            claims(&sandbox.pool, &unique("old"), 1, "3000000").await;
            let running = builder()
                .retention(Retention::from(retention).purge(EAGER()))
                .start()
                .await;
            let left = if retention > DAY { 1 } else { 0 };
            eventually("a purge", || async { sandbox.claims_total().await == left }).await;
            sandbox.deliver(order("m-1")).await;
            running.stop().await;
            sandbox.run("DELETE FROM inbox_processed_messages").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_is_a_duplicate_within_the_retention_and_new_after_it() {
        let sandbox = Db::fresh(6).await;
        let (source, record) = Recorded::new(sandbox.broker.queue("orders"));
        let inbox = || {
            sandbox
                .builder()
                .serve(charge::handler())
                .retention(Retention::from(DAY).purge(EAGER()))
        };
        let running = inbox().source("orders", source).start().await;
        for id in ["m-1", "m-2"] {
            sandbox.publish(order(id));
        }
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(record.acks().len(), 2);

        // Simulates downtime, which does not affect the retention.
        age(&sandbox.pool, "m-1", 3 * HOUR).await;
        age(&sandbox.pool, "m-2", 25 * HOUR).await;
        let running = inbox()
            .source("orders", sandbox.broker.queue("orders"))
            .start()
            .await;
        eventually("a purge", || async { sandbox.claims("m-2").await == 0 }).await;
        assert_eq!(
            sandbox.claims("m-1").await,
            1,
            "forgotten within the retention"
        );
        for id in ["m-1", "m-2"] {
            sandbox.publish(order(id));
        }
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        // As documented, a redelivery after the retention period is a new message.
        assert_eq!(sandbox.ledger_rows("m-2").await, 2);
        Db::assert_clean(&sandbox.pool).await;
    }

    #[inbox_handler(consumer = "shipping")]
    async fn ship(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_purge_applies_each_consumers_own_retention() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        let billing = sandbox
            .inbox_on(pool.clone())
            .serve(charge::handler())
            .retention(Retention::from(31 * DAY).stored(31 * DAY).purge(None));
        let billing = billing.build().await.unwrap();
        let neighbor = Inbox::builder(pool.clone()).register(ship::handler());
        let neighbor = neighbor
            .retention(Retention::default().purge(EAGER()))
            .build()
            .await
            .unwrap();
        let add_expired = async || {
            history(pool, "billing", 40).await;
            history(pool, "shipping", 20).await;
        };
        let assert_kept = async || {
            for table in [
                "inbox_processed_messages",
                "inbox_attempts",
                "inbox_messages",
                "inbox_steps",
            ] {
                assert_eq!(
                    ids(pool, table).await,
                    ["billing-20", "unrecorded-400"],
                    "{table}"
                );
            }
        };
        history(pool, "billing", 20).await;
        history(pool, "unrecorded", 400).await;

        add_expired().await;
        assert_eq!(
            billing
                .admin()
                .as_operator("ada")
                .purge(&Filter::new().all_consumers(), drop)
                .await
                .unwrap(),
            8
        );
        assert_kept().await;

        add_expired().await;
        let running = Running::start(neighbor);
        // Steps are purged last.
        eventually("the neighbor purges", || async {
            ids(pool, "inbox_steps").await.len() <= 2
        })
        .await;
        running.stop().await;
        assert_kept().await;

        let running = Running::start(billing);
        sandbox.deliver(order("billing-20")).await;
        running.stop().await;
        assert_eq!(sandbox.ledger_total().await, 0, "processed again");
    }

    #[tokio::test]
    async fn a_shorter_retention_applies_only_after_a_reset_that_leaves_time_to_object() {
        let ((log, _guard), sandbox) = (EventLog::of_thread(), Db::fresh(6).await);
        let pool = &sandbox.pool;
        let deploy = async |days: u32| {
            let builder = Inbox::builder(pool.clone())
                .register(charge::handler())
                .register(ship::handler());
            builder
                .retention(days * DAY)
                .build()
                .await
                .unwrap()
                .admin()
                .as_operator("ada")
        };
        claims(pool, "m", 1, "20 * 86400").await;
        deploy(31).await;
        let admin = deploy(15).await;
        assert!(
            log.text()
                .contains("inbox consumers reset-retention billing"),
            "{}",
            log.text()
        );
        assert_eq!(
            admin
                .purge(&Filter::new().all_consumers(), drop)
                .await
                .unwrap(),
            0
        );

        admin.reset_retention("billing").await.unwrap();
        deploy(15).await;
        assert_eq!(
            admin
                .purge(&Filter::new().all_consumers(), drop)
                .await
                .unwrap(),
            0,
            "a running process may still record a longer one"
        );
        let later = format!(
            "UPDATE inbox_consumers SET retention_reset_at = {}",
            Db::ago("600")
        );
        Db::run(pool, &later).await;
        assert_eq!(
            admin
                .purge(&Filter::new().all_consumers(), drop)
                .await
                .unwrap(),
            1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn claims_needed_by_open_entries_are_kept_and_do_not_stop_the_purge() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        // These are the oldest claims. They share one timestamp and fill more than three batches.
        claims(pool, "needed", 35, "5000000").await;
        for n in 1..=35 {
            let id = format!("needed-{n}");
            match n {
                1..=10 => dead_letter(pool, "billing", &id).await,
                11..=15 => dead_letter(pool, "", &id).await,
                16..=25 => stored(pool, "billing", &id, "pending").await,
                26..=30 => stored(pool, "billing", &id, "processing").await,
                _ => stored(pool, "billing", &id, "pending").await,
            }
        }
        let mut needed = ids(pool, "inbox_processed_messages").await;
        // Unneeded claims with the same timestamp, and with later ones.
        claims(pool, "beside", 25, "5000000").await;
        claims(pool, "behind", 25, "4000000 - n").await;
        claims(pool, "closed", 3, "4500000").await;
        dead_letter(pool, "billing", "closed-1").await;
        Db::run(
            pool,
            "UPDATE inbox_dead_letters SET status = 'replayed', \
            replayed_at = first_failed_at WHERE message_id = 'closed-1'",
        )
        .await;
        stored(pool, "billing", "closed-2", "done").await;
        dead_letter(pool, "shipping", "closed-3").await;
        stored(pool, "shipping", "closed-3", "pending").await;
        let letters = ids(pool, "inbox_dead_letters").await;
        let waiting = ids(pool, "inbox_messages").await;

        let running = sandbox
            .inbox_on(pool.clone())
            .serve(charge::handler())
            .retention(Retention::default().purge(EAGER().rows(10)))
            .start()
            .await;
        eventually("unneeded claims are purged", || async {
            sandbox.claims_total().await <= 35
        })
        .await;
        assert_eq!(ids(pool, "inbox_processed_messages").await, needed);
        assert_eq!(ids(pool, "inbox_dead_letters").await, letters);
        assert_eq!(ids(pool, "inbox_messages").await, waiting);

        // Closes all but two of the entries that needed a claim.
        Db::run(
            pool,
            "UPDATE inbox_dead_letters SET status = 'replayed', \
            replayed_at = first_failed_at WHERE message_id <> 'needed-1'",
        )
        .await;
        Db::run(
            pool,
            "DELETE FROM inbox_messages WHERE message_id <> 'needed-16'",
        )
        .await;
        needed.retain(|id| ["needed-1", "needed-16"].contains(&id.as_str()));
        eventually("the released claims are purged", || async {
            sandbox.claims_total().await <= 2
        })
        .await;
        running.stop().await;
        assert_eq!(ids(pool, "inbox_processed_messages").await, needed);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_claim_is_kept_while_the_replay_of_a_dead_letter_without_a_consumer_waits() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        let admin = Inbox::builder(pool.clone())
            .register(charge::handler())
            .build()
            .await
            .unwrap()
            .admin()
            .as_operator("ada");
        claims(pool, "old", 2, "5000000").await;
        dead_letter(pool, "", "old-1").await;
        Db::run(
            pool,
            "UPDATE inbox_dead_letters SET status = 'replayed', replayed_at = first_failed_at",
        )
        .await;
        stored(pool, "billing", "replay", "pending").await;
        // For its own consumer, the row may turn out to be any message.
        Db::run(
            pool,
            "UPDATE inbox_messages SET message_id = NULL, origin = 'replayed', origin_id = 1",
        )
        .await;
        dead_letter(pool, "billing", "discarded").await;
        let long_ago = Db::in_seconds(-5_000_000);
        Db::run(
            pool,
            &format!("UPDATE inbox_dead_letters SET status = 'discarded', discarded_at = {long_ago} WHERE id = 2"),
        )
        .await;
        admin
            .purge(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
        assert_eq!(
            ids(pool, "inbox_processed_messages").await,
            ["old-1", "old-2"]
        );
        assert_eq!(
            Db::number(pool, "SELECT count(*) FROM inbox_dead_letters").await,
            2
        );

        Db::run(pool, "UPDATE inbox_messages SET consumer_name = 'audit'").await;
        admin
            .purge(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
        assert_eq!(ids(pool, "inbox_processed_messages").await, ["old-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retention_that_is_raised_during_a_purge_applies_to_its_next_batch() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        let admin = Inbox::builder(pool.clone())
            .register(charge::handler())
            .build()
            .await
            .unwrap()
            .admin()
            .as_operator("ada");
        // One more than a batch.
        claims(pool, "old", 5001, "5000000 - n").await;
        let raise = || {
            Db::run(
                pool,
                "UPDATE inbox_consumers SET processed_retention_secs = 6000000",
            )
        };
        admin
            .purge(&Filter::new().all_consumers(), |_| {
                block_in_place(|| Handle::current().block_on(raise()))
            })
            .await
            .unwrap();
        assert_eq!(ids(pool, "inbox_processed_messages").await, ["old-5001"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn old_failures_are_purged_unless_an_open_entry_needs_them() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        for n in 0..25 {
            attempt(pool, &format!("nobody-{n}"), 15 * DAY).await;
        }
        for id in ["dead", "closed", "parked"] {
            attempt(pool, id, 20 * DAY).await;
        }
        attempt(pool, "young", 13 * DAY).await;
        dead_letter(pool, "billing", "dead").await;
        dead_letter(pool, "billing", "closed").await;
        stored(pool, "billing", "parked", "pending").await;
        Db::run(
            pool,
            "UPDATE inbox_dead_letters SET status = 'replayed', \
            replayed_at = first_failed_at WHERE message_id = 'closed'",
        )
        .await;
        let running = sandbox
            .inbox_on(pool.clone())
            .serve(charge::handler())
            .retention(Retention::default().purge(EAGER().rows(10)))
            .start()
            .await;
        eventually("old failures are forgotten", || async {
            ids(pool, "inbox_attempts").await.len() <= 3
        })
        .await;
        running.stop().await;
        assert_eq!(
            ids(pool, "inbox_attempts").await,
            ["dead", "parked", "young"]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rows_behind_a_bookmark_are_removed_once_nothing_needs_them() {
        let sandbox = Db::fresh(6).await;
        let pool = &sandbox.pool;
        // Each run examines 100 of them again, and all have the same time.
        claims(pool, "needed", 350, "5000000").await;
        let waiting = "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, next_attempt_at)
            SELECT 'billing', message_id, 'orders', '[]', '', '2999-01-01 00:00:00.000' FROM inbox_processed_messages";
        sandbox.run(waiting).await;
        let inbox = sandbox.inbox().serve(charge::handler());
        let running = inbox
            .retention(Retention::default().purge(EAGER()))
            .start()
            .await;
        let bookmarks = "inbox_reports WHERE kind = 'purge' AND report LIKE '%until%'";
        sandbox.until_count(1, bookmarks).await;

        sandbox
            .run("DELETE FROM inbox_messages WHERE message_id = 'needed-99'")
            .await;
        claims(pool, "restored", 1, "6000000").await;
        sandbox.until_count(349, "inbox_processed_messages").await;
        assert_eq!(
            ids(pool, "inbox_processed_messages").await,
            ids(pool, "inbox_messages").await
        );

        sandbox.run("DELETE FROM inbox_messages").await;
        sandbox.until_count(0, "inbox_processed_messages").await;
        sandbox.until_count(0, bookmarks).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_purge_that_must_wait_keeps_its_place_among_the_kept_rows() {
        let sandbox = Db::fresh(6).await;
        claims(&sandbox.pool, "needed", 350, "5000000").await;
        let waiting = "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, next_attempt_at)
            SELECT 'billing', message_id, 'orders', '[]', '', '2999-01-01 00:00:00.000' FROM inbox_processed_messages";
        sandbox.run(waiting).await;
        let inbox = sandbox.inbox().serve(charge::handler());
        let retention = Retention::default().purge(EAGER());
        let running = inbox.retention(retention).start().await;
        let bookmarks = "inbox_reports WHERE kind = 'purge' AND report LIKE '%until%'";
        sandbox.until_count(1, bookmarks).await;

        // An unidentified message stops the purge of claims, but not that of other rows.
        let unidentified =
            "UPDATE inbox_messages SET message_id = NULL WHERE message_id = 'needed-1'";
        sandbox.run(unidentified).await;
        for run in 0..4 {
            let attempt = format!(
                "INSERT INTO inbox_attempts (consumer_name, message_id, attempts, last_failure, last_failed_at)
                 VALUES ('billing', 'run-{run}', 1, '', {})",
                Db::in_seconds(-5_000_000)
            );
            sandbox.run(&attempt).await;
            sandbox.until_count(0, "inbox_attempts").await;
        }
        running.stop().await;
        assert_eq!(sandbox.count(bookmarks).await, 1);
        assert_eq!(sandbox.claims_total().await, 350);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn without_a_purge_nothing_is_deleted() {
        let sandbox = Db::fresh(6).await;
        sandbox.run(Db::WATCH).await;
        claims(&sandbox.pool, "old", 10, "3000000").await;
        // A second database with a purge serves as a clock: once it has purged twice, this one would have too.
        let clock = Db::fresh(6).await;
        let builder = |sandbox: &Sandbox<Db>, queue: &str| {
            sandbox
                .builder()
                .source("orders", sandbox.broker.queue(queue))
                .serve(charge::handler())
                .retention(Retention::default().purge(EAGER()))
        };
        let running = builder(&sandbox, "orders")
            .retention(Retention::forever())
            .start()
            .await;
        let purging = builder(&clock, "clock").start().await;
        sandbox.publish(order("m-1"));
        for _ in 0..3 {
            claims(&clock.pool, "old", 1, "3000000").await;
            eventually("a purge", || async { clock.claims_total().await == 0 }).await;
        }
        sandbox.until_acked().await;
        running.stop().await;
        purging.stop().await;
        assert_eq!(removals(&sandbox.pool).await, [""; 0]);
        assert_eq!(sandbox.claims_total().await, 11);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_does_not_wait_for_the_next_batch() {
        let sandbox = Db::fresh(6).await;
        claims(&sandbox.pool, "old", 10, "3000000").await;
        let running = sandbox
            .inbox()
            .serve(charge::handler())
            // The pause is longer than the test waits for a shutdown.
            .retention(
                Retention::default().purge(
                    PurgePolicy::default()
                        .rows(1)
                        .pause(Duration::from_secs(600))
                        .interval(Duration::from_secs(1)),
                ),
            )
            .start()
            .await;
        eventually("the first batch", || async {
            sandbox.claims_total().await == 9
        })
        .await;
        running.stop().await;
        assert_eq!(sandbox.claims_total().await, 9);
        Db::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_runtimes_purge_the_same_rows_as_one() {
        let sandbox = Db::fresh(6).await;
        sandbox.run(Db::WATCH).await;
        claims(&sandbox.pool, "old", 2000, "3000000 - n").await;
        let mut running = Vec::new();
        for _ in 0..2 {
            let inbox = sandbox
                .inbox_on(sandbox.another_pool(6).await)
                .serve(charge::handler())
                .retention(Retention::default().purge(EAGER().rows(100)));
            running.push(inbox.start().await);
        }
        eventually("everything is purged", || async {
            sandbox.claims_total().await == 0
        })
        .await;
        for running in running {
            running.stop().await;
        }
        let removed = removals(&sandbox.pool).await;
        let removed = removed
            .iter()
            .map(|removed| removed.parse::<u32>().unwrap());
        assert_eq!(removed.sum::<u32>(), 2000);
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn a_purge_deletes_in_bounded_batches_while_processing_continues() {
            let sandbox = Db::fresh(6).await;
            sandbox.run(Db::WATCH).await;
            claims(&sandbox.pool, "old", Db::MANY + 500, "2592000 - n * 0.001").await;
            claims(&sandbox.pool, "young", 500, "n").await;
            let broker = MemoryBroker::new();
            let (source, record) = Recorded::new(broker.queue("orders"));
            let inbox = sandbox
                .builder()
                .source("orders", source)
                .serve(charge::handler())
                // A message whose claim waits longer is nacked.
                .claim_timeout(Db::CLAIM_TIMEOUT)
                // One run, soon after startup.
                .retention(
                    Retention::default().purge(
                        PurgePolicy::default()
                            .rows(1000)
                            .pause(Db::PAUSE)
                            .interval(Duration::from_secs(10)),
                    ),
                )
                .build()
                .await
                .unwrap();
            let mut published = 0;
            let running = Running::start(inbox);
            eventually("everything expired is purged", || {
                published += 1;
                broker.publish("orders", order(&format!("new-{published}")));
                let sandbox = &sandbox;
                async move {
                    sandbox.number("SELECT sum(removed) FROM purge_log").await
                        >= Db::MANY as i64 + 500
                }
            })
            .await;
            all_acked(&broker).await;
            let mut expected = vec!["1000"; Db::MANY / 1000];
            // The first partial batch ends the run.
            expected.push("500");
            assert_eq!(removals(&sandbox.pool).await, expected);
            running.stop().await;
            assert_eq!(removals(&sandbox.pool).await, expected);
            assert_eq!(sandbox.claims_total().await, 500 + published);
            assert_eq!(sandbox.ledger_total().await, published);
            assert_eq!(record.acks().len() as i64, published);
            assert_eq!(record.nacks(), 0, "a claim waited for the purge");
            Db::assert_clean(&sandbox.pool).await;
        }

        #[tokio::test]
        async fn a_purge_that_fails_backs_off_and_alerts_while_other_work_continues() {
            let (log, _guard) = EventLog::of_thread();
            let sandbox = Db::fresh(6).await;
            let text = unique("no_deletes");
            sandbox.run(&Db::refuse(&text)).await;
            claims(&sandbox.pool, "old", 10, "3000000").await;
            let running = sandbox
                .inbox()
                .serve(charge::handler())
                .retention(Retention::default().purge(EAGER()))
                .start()
                .await;
            let mut published = 0;
            let failed = |tries: u32| {
                let told = log.text();
                told.lines().any(|line| {
                    let number = line
                        .split_once("tries=")
                        .and_then(|(_, rest)| rest.split(' ').next()?.parse::<u32>().ok());
                    line.contains("the purge failed")
                        && number.is_some_and(|number| number >= tries)
                })
            };
            // The delays are one to two seconds, then two to four. If the third try finds the database busy, a later
            // one fails instead.
            eventually("three tries of the purge", || {
                published += 1;
                sandbox.publish(order(&format!("m-{published}")));
                std::future::ready(failed(3))
            })
            .await;
            sandbox.until_acked().await;
            assert_eq!(sandbox.ledger_total().await, published);
            assert_eq!(sandbox.claims_total().await, published + 10);
            until_raised(&running.monitor(), AlertKind::TaskFailing).await;
            let alerts = running.monitor().health().alerts.text();
            assert!(
                alerts.contains("`purge` keeps failing") && alerts.contains(&text),
                "{alerts}"
            );
            sandbox.run(Db::ALLOW).await;
            until_cleared(&running.monitor(), AlertKind::TaskFailing).await;
            eventually("the purge resumes", || async {
                sandbox.claims_total().await == published
            })
            .await;
            running.stop().await;
            Db::assert_clean(&sandbox.pool).await;
        }

        /// A batch that is still running at the shutdown timeout is rolled back, and its connection is closed.
        #[tokio::test(flavor = "multi_thread")]
        async fn a_purge_batch_interrupted_by_shutdown_is_rolled_back() {
            let sandbox = Db::fresh(6).await;
            let pool = &sandbox.pool;
            Db::run(pool, Db::DAWDLE).await;
            claims(pool, "old", 10, "3000000").await;
            let of_inbox = Db::dawdling(sandbox.lazy_pool(6));
            let running = sandbox
                .inbox_on(of_inbox.clone())
                .serve(charge::handler())
                .shutdown_timeout(Duration::ZERO)
                .retention(Retention::default().purge(EAGER()))
                .start()
                .await;
            eventually("a batch is running", || Db::is_purging(pool)).await;
            running.stop().await;
            eventually("no purge is running", || async {
                !Db::is_purging(pool).await
            })
            .await;
            Db::assert_clean(&of_inbox).await;
            assert_eq!(sandbox.claims_total().await, 10);
        }
    }
);

/// The purging session holds a transaction-level lock, which keeps other sessions from deleting.
#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn one_session_at_a_time_purges() {
    let sandbox = Postgres::fresh(6).await;
    let pool = &sandbox.pool;
    // Each batch is slow, and records whether another batch runs concurrently.
    Postgres::run(
        pool,
        "CREATE TABLE batches (alone boolean, session_locks bigint);
         CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO batches SELECT pg_try_advisory_xact_lock(1, 1), 0;
             PERFORM pg_sleep(0.02);
             RETURN NULL; END $$;
         CREATE TRIGGER watch BEFORE DELETE ON inbox_processed_messages
             FOR EACH STATEMENT EXECUTE FUNCTION watch();",
    )
    .await;
    claims(pool, "old", 5000, "3000000 - n").await;
    let mut running = Vec::new();
    for number in 0..3 {
        let inbox = sandbox
            .inbox_on(sandbox.another_pool(6).await)
            .serve(postgres::charge::handler())
            .retention(
                Retention::default().purge(
                    with_own_turn(number)
                        .rows(100)
                        .pause(Duration::from_millis(1)),
                ),
            );
        running.push(inbox.start().await);
    }
    eventually("everything is purged", || async {
        sandbox.claims_total().await == 0
    })
    .await;
    let at_once = "SELECT count(*) FROM batches WHERE NOT alone";
    assert_eq!(Postgres::number(pool, at_once).await, 0);
    assert!(Postgres::number(pool, "SELECT count(*) FROM batches").await >= 50);
    // No lock outlives its transaction.
    eventually("no advisory lock is left", || async {
        let held = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' \
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
        Postgres::number(pool, held).await == 0
    })
    .await;
    for running in running {
        running.stop().await;
    }
}

/// SQLite needs no such test, because it has only one writer.
#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn one_session_at_a_time_purges_on_mysql() {
    let sandbox = MySql::fresh(6).await;
    let pool = &sandbox.pool;
    // A batch takes a second, during which the other processes try to purge.
    let dawdle = "CREATE TRIGGER dawdle AFTER DELETE ON inbox_processed_messages FOR EACH ROW DO SLEEP(0.02)";
    MySql::run(pool, dawdle).await;
    claims(pool, "old", 250, "3000000 - n").await;
    let mut running = Vec::new();
    for number in 0..3 {
        let inbox = sandbox
            .inbox_on(sandbox.another_pool(6).await)
            .serve(mysql::charge::handler())
            .retention(Retention::default().purge(with_own_turn(number).rows(50)));
        running.push(inbox.start().await);
    }
    let mut at_once = 0;
    while sandbox.claims_total().await > 0 {
        at_once = at_once.max(MySql::number(pool, PURGING_ON_MYSQL).await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(at_once, 1, "concurrent purge sessions");
    for running in running {
        running.stop().await;
    }
}

mod slow_plans {
    use super::*;

    /// The purge uses the timestamp index regardless of statistics, and also in a generic plan.
    #[cfg(feature = "servers")]
    #[tokio::test]
    async fn expired_rows_are_found_by_the_index_on_their_time() {
        let (log, _guard) = EventLog::of_thread();
        let mut sandbox = Postgres::fresh(6).await;
        // Nearly all rows have expired, which makes a sequential scan look cheap.
        claims(&sandbox.pool, "old", 30_000, "3000000 - n").await;
        claims(&sandbox.pool, "young", 100, "n").await;
        dead_letter(&sandbox.pool, "billing", "old-1").await;
        stored(&sandbox.pool, "billing", "old-2", "pending").await;
        attempt(&sandbox.pool, "old-3", 20 * DAY).await;
        sandbox.run("ANALYZE").await;
        // The server reports each statement's plan as a warning.
        for (setting, value) in [
            ("session_preload_libraries", "auto_explain"),
            ("auto_explain.log_min_duration", "0"),
            ("auto_explain.log_level", "warning"),
        ] {
            sandbox.set(setting, value).await;
        }
        for mode in ["force_custom_plan", "force_generic_plan"] {
            sandbox.set("plan_cache_mode", mode).await;
            let inbox = sandbox
                .inbox()
                .serve(postgres::charge::handler())
                .retention(Retention::default().purge(EAGER()))
                .report_interval(None)
                .build()
                .await
                .unwrap();
            let before = log.text().len();
            let running = Running::start(inbox);
            let plans = |of: &str| {
                let told = log.text()[before..].to_owned();
                let of = format!("DELETE FROM \"public\".\"{of}\"");
                let texts = told.split("Query Text: ").skip(1);
                let texts =
                    texts.filter(|text| text.starts_with("WITH examined") && text.contains(&of));
                texts.map(str::to_owned).collect::<Vec<_>>()
            };
            eventually("a run of the purge", || {
                std::future::ready(!plans("inbox_attempts").is_empty())
            })
            .await;
            running.stop().await;
            for (table, index) in [
                ("inbox_processed_messages", "received_at"),
                ("inbox_attempts", "last_failed_at"),
            ] {
                let plans = plans(table);
                assert!(!plans.is_empty(), "{mode}: no plan for {table}");
                for plan in plans {
                    for step in [
                        format!("Index Scan using {table}_{index} on {table}"),
                        format!("Index Scan using {table}_pkey on {table}"),
                        "Index Cond: ((consumer_name = ".to_owned(),
                        format!(" AND ({index} >= "),
                    ] {
                        assert!(plan.contains(&step), "{mode}: no {step:?} in {plan}");
                    }
                    for step in ["Seq Scan", "Sort", "Bitmap", "JIT"] {
                        assert!(!plan.contains(step), "{mode}: {step} in {plan}");
                    }
                    let is_generic =
                        plan.contains("LIMIT") && plan.contains(&format!("({index} >= ($3"));
                    assert_eq!(is_generic, mode == "force_generic_plan", "{mode}: {plan}");
                }
            }
            if mode == "force_custom_plan" {
                claims(&sandbox.pool, "older", 30_000, "3000000 - n").await;
                attempt(&sandbox.pool, "old-3", 20 * DAY).await;
            }
        }
        let left = ids(&sandbox.pool, "inbox_processed_messages").await;
        assert_eq!(left.len(), 102);
    }

    /// MariaDB cannot show another session's plan, but it counts the rows read through each index. A unit test in
    /// `inbox-runtime` checks SQLite's plan.
    #[cfg(feature = "servers")]
    #[tokio::test(flavor = "multi_thread")]
    async fn expired_rows_are_found_by_the_index_on_their_time_on_mysql() {
        let sandbox = MySql::fresh(6).await;
        let pool = &sandbox.pool;
        claims(pool, "old", 30_000, "3000000 - n").await;
        // With only a few unexpired rows, a table scan would be the better plan.
        claims(pool, "young", 30_000, "n").await;
        MySql::run(
            pool,
            "ANALYZE TABLE inbox_processed_messages; /*M! SET GLOBAL userstat = 1 */ /*!80000 DO 0 */",
        )
        .await;
        let running = sandbox
            .inbox_on(sandbox.another_pool(6).await)
            .serve(mysql::charge::handler())
            .retention(Retention::default().purge(EAGER().rows(1000)))
            .report_interval(None)
            .start()
            .await;
        // Checks a single row, because a table scan here would distort the statistics.
        eventually("everything expired is purged", || async {
            sandbox.claims("old-30000").await == 0
        })
        .await;
        running.stop().await;
        let is_mariadb = sandbox.is_mariadb().await;
        let read = |what: &str| {
            if is_mariadb {
                format!(
                    "SELECT ROWS_READ FROM information_schema.{what} \
                     WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'inbox_processed_messages'"
                )
            } else {
                "SELECT SUM(COUNT_FETCH) FROM performance_schema.table_io_waits_summary_by_index_usage \
                 WHERE OBJECT_SCHEMA = DATABASE() AND OBJECT_NAME = 'inbox_processed_messages'"
                    .to_owned()
            }
        };
        let by_time =
            read("INDEX_STATISTICS") + " AND INDEX_NAME = 'inbox_processed_messages_received_at'";
        let by_time = MySql::number(pool, &by_time).await;
        assert!(by_time >= 30_000, "{by_time} rows were found by their time");
        // Each row is read once, and then deleted by key. A scan per batch would read thirty times as many.
        let all = MySql::number(pool, &read("TABLE_STATISTICS")).await;
        assert!(all < 100_000, "{all} rows were read to remove 30000");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_purge_gets_a_connection_even_if_the_pool_is_always_busy() {
        let sandbox = Sqlite::fresh(4).await;
        let pool = sandbox.another_pool(4).await;
        claims(&sandbox.pool, "old", 100, "3000000").await;
        let busy: Vec<_> = (0..12)
            .map(|_| {
                let pool = pool.clone();
                tokio::spawn(async move {
                    loop {
                        let _held = pool.acquire().await;
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                })
            })
            .collect();
        let running = sandbox
            .inbox_on(pool)
            .serve(sqlite::charge::handler())
            .concurrency(1)
            .retention(Retention::default().purge(EAGER().rows(10)))
            .start()
            .await;
        eventually("all is purged", || async {
            sandbox.claims_total().await == 0
        })
        .await;
        running.stop().await;
        for task in busy {
            task.abort();
        }
    }
}
