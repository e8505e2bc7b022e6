//! All configuration problems are reported together, before the first message.

use std::marker::PhantomData;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::__internal::HandlerFuture;
use inbox_core::adapter::{Assignment, BrokerInfo, ConsumerLimits, Source, SourceError};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, FORMAT, OrderPlaced, Running, TestDatabase, bill,
    eventually, on_each_database_tiered, order,
};
use inbox_runtime::__internal::{Handler, HandlerSpec, Hooks};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::memory::{MemoryBroker, MemorySource};
use inbox_runtime::config::{BuildError, RetryPolicy};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::monitor::Condition;
use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{
    HandlerError, Inbox, InboxDatabase, MessageId, Place, SourceConfig, State, Tx, inbox_handler,
    migrate,
};
use sqlx::Pool;
use sqlx::migrate::{Migration, MigrationType, Migrator};

#[derive(Clone)]
struct Absent;

/// Implemented by hand, because the attribute rejects this key at compile time.
struct ByDeliveryCount<Db>(PhantomData<fn() -> Db>);

impl<Db: InboxDatabase> Handler for ByDeliveryCount<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        HandlerSpec::new("by_header", "by_delivery_count")
            .id(const { &Place::header("x-delivery-count") })
    }

    fn requirements(&self, _needs: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, _: &'a [Incoming<'_>], _: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// A source whose `inspect` result the test controls. `None` makes the broker unreachable.
#[derive(Clone)]
struct Asked {
    source: Arc<MemorySource>,
    answer: Arc<Mutex<Option<BrokerInfo>>>,
}

impl Asked {
    fn new(source: MemorySource) -> Self {
        Self {
            source: Arc::new(source),
            answer: Arc::default(),
        }
    }

    fn answers(&self, learned: BrokerInfo) {
        *self.answer.lock().unwrap() = Some(learned);
    }
}

#[async_trait]
impl Source for Asked {
    fn system(&self) -> &'static str {
        self.source.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.source.capabilities()
    }

    fn id_places(&self) -> Vec<Place> {
        self.source.id_places()
    }

    async fn inspect(&self, needs: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        assert_eq!(needs.max_timeout, Duration::from_secs(30));
        assert_eq!(needs.max_attempts, 5);
        let answer = self.answer.lock().unwrap().clone();
        answer.ok_or_else(|| SourceError::new("nobody is there"))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        self.source.open(prefetch).await
    }
}

/// Asserts that exactly one problem contains all of `words`.
fn assert_reported(refused: &BuildError, words: &[&str]) {
    let found = refused
        .problems()
        .iter()
        .filter(|problem| words.iter().all(|word| problem.contains(word)));
    assert_eq!(found.count(), 1, "{words:?} in:\n{refused}");
}

on_each_database_tiered!(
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
    async fn broker_info_is_inspected_at_startup_and_again_when_the_source_opens() {
        let sandbox = Db::fresh(5).await;
        let source = Asked::new(sandbox.broker.queue("orders"));
        let builder = || {
            sandbox
                .builder()
                .source("orders", source.clone())
                .serve(charge::handler())
        };
        let capabilities = || source.source.capabilities();
        let forever = BrokerInfo::new(
            capabilities()
                .redelivery_window(Duration::MAX)
                .redelivery_setting("max_age"),
        );
        let hasty = BrokerInfo::new(
            capabilities()
                .settle_window(Duration::from_secs(20))
                .settle_setting("ack_wait"),
        );
        let odd = BrokerInfo::new(capabilities()).problems(["the stream has no name".to_owned()]);
        let findings = [
            (forever, ["`orders`", "forever (`max_age`)", "15 days"]),
            (hasty, ["20 seconds (`ack_wait`)", "charge", "30 seconds"]),
            (odd, ["`orders`", "the stream", "no name"]),
        ];
        // An unreachable broker does not prevent startup.
        let inbox = builder().build().await.unwrap();
        for (learned, words) in &findings {
            source.answers(learned.clone());
            let refused = builder().build().await.unwrap_err();
            assert_eq!(refused.problems().len(), 1, "{refused}");
            assert_reported(&refused, words);
        }

        sandbox.publish(order("m-1"));
        let monitor = inbox.monitor();
        let running = Running::start(inbox);
        for (learned, words) in &findings {
            source.answers(learned.clone());
            eventually("the monitor reports why it is closed", || async {
                let health = monitor.health();
                matches!(&health.sources[0].1, Condition::Down { error, .. }
                    if words.iter().all(|word| error.contains(word)))
            })
            .await;
        }
        assert_eq!(sandbox.ledger_total().await, 0);
        source.answers(BrokerInfo::new(capabilities()));
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge_again(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "stateful")]
    async fn with_state(
        _order: OrderPlaced,
        _tx: &mut Tx<Db>,
        State(_): State<Absent>,
    ) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "elsewhere", from = "oders", retry(first_delay = "2s"))]
    async fn from_nowhere(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "strict", isolation = "serializable")]
    async fn serializable(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_handlers_of_one_consumer_and_type_are_both_named() {
        let sandbox = Db::fresh(10).await;
        let refused = sandbox
            .inbox()
            .serve(charge::handler())
            .serve(charge_again::handler())
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert_reported(
            &refused,
            &["`billing`", "::charge`", "::charge_again`", "startup.rs:"],
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_problems_are_reported_together_with_their_location_and_value() {
        let sandbox = Db::fresh(3).await;
        sandbox.run("DROP TABLE inbox_attempts").await;
        sandbox
            .run("ALTER TABLE inbox_dead_letters RENAME COLUMN replayed_at TO was")
            .await;
        let refused = sandbox
            .builder()
            .source(
                "orders",
                SourceConfig::new(sandbox.broker.queue("orders")).id([
                    "x-delivery-tag",
                    "deliveryTag",
                ]
                .map(Place::header)),
            )
            .source(
                "more",
                SourceConfig::new(sandbox.broker.queue("more")).id_scope("a/b"),
            )
            .source("more", sandbox.broker.queue("more"))
            .source("unnamed", sandbox.broker.queue(""))
            .shared_id_space(["orders", "missing"])
            .serve(charge::handler())
            .serve(charge_again::handler())
            .register(with_state::handler().messages_per_transaction(0))
            .serve(from_nowhere::handler())
            .serve(ByDeliveryCount::<Db>(PhantomData))
            .serve(serializable::handler())
            .state(1_u8)
            .state(2_u8)
            .concurrency(8)
            .prefetch(0)
            .retry(
                RetryPolicy::default()
                    .max_delay_in_memory(Duration::ZERO)
                    .first_delay(Duration::from_secs(60))
                    .max_delay(Duration::from_secs(1))
                    .max_conflict_runs(0),
            )
            .claim_timeout(Duration::ZERO)
            .commit_timeout(Duration::ZERO)
            .shutdown_timeout(Duration::MAX)
            .circuit_breaker(inbox_runtime::config::CircuitBreaker::default().failure_threshold(0))
            .build()
            .await
            .unwrap_err();
        let here = "startup.rs:";
        assert_reported(
            &refused,
            &[
                "two handlers of consumer `billing`",
                "::charge`",
                "::charge_again`",
                here,
            ],
        );
        assert_reported(
            &refused,
            &["::with_state`", here, "State<", "Absent", "was given `u8`"],
        );
        assert_reported(&refused, &["::from_nowhere`", here, "`oders`", "`orders`"]);
        assert_reported(
            &refused,
            &["`by_delivery_count`", here, "`x-delivery-count`"],
        );
        assert_reported(&refused, &["two sources are named `more`"]);
        assert_reported(&refused, &["source `unnamed`", "no name"]);
        assert_reported(&refused, &["id scope", "a/b"]);
        assert_reported(&refused, &["shared_id_space", "`missing`"]);
        assert_reported(&refused, &["two values of type `u8`"]);
        assert_reported(&refused, &["prefetch(0)"]);
        assert_reported(&refused, &["at most 3 connections", "needs 9"]);
        assert_reported(&refused, &["retry delay", "60s", "1s"]);
        assert_reported(
            &refused,
            &["::from_nowhere`", here, "2s", "maximum delay (1s)"],
        );
        assert_reported(&refused, &["max_conflict_runs(0)"]);
        for limit in [
            "claim_timeout(",
            "commit_timeout(",
            "shutdown_timeout(",
            "max_delay_in_memory(",
            "failure_threshold(",
            "`messages_per_transaction` must be at least 1",
        ] {
            assert_reported(&refused, &[limit]);
        }
        assert_reported(&refused, &["\"inbox_attempts\" does not exist", "migrate"]);
        assert_reported(
            &refused,
            &["\"inbox_dead_letters\" is older", "replayed_at", "migrate"],
        );
        assert_reported(&refused, &["several sources", "all go to", "`stateful`"]);
        // These can be reported more than once: for each source with that name, and by both the source and the runtime.
        for words in [
            ["source `more`", "\"a/b\""],
            ["source `orders`", "`deliveryTag`"],
        ] {
            let told = refused
                .problems()
                .iter()
                .filter(|problem| words.iter().all(|word| problem.contains(word)));
            assert!(told.count() >= 1, "{words:?} in:\n{refused}");
        }
        if max_concurrency::<Db>().is_some() {
            assert_reported(&refused, &["concurrency(8)", "set the concurrency to 1"]);
            assert_reported(
                &refused,
                &["::serializable`", here, "isolation serializable"],
            );
        }
        // The error's text includes every problem.
        for problem in refused.problems() {
            assert!(refused.to_string().contains(problem.as_str()));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_empty_inbox_reports_its_missing_configuration() {
        let sandbox = Db::fresh(10).await;
        let refused = sandbox.builder().build().await.unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert_reported(&refused, &["no handler", ".register("]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_source_that_nobody_listens_to_is_reported() {
        let sandbox = Db::fresh(10).await;
        let refused = sandbox
            .builder()
            .source("oders", sandbox.broker.queue("oders"))
            .source("orders", sandbox.broker.queue("orders"))
            .serve(from_nowhere::handler())
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert_reported(&refused, &["`orders`", "no handler listens"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn names_that_no_dead_letter_could_store_are_rejected() {
        let sandbox = Db::fresh(10).await;
        let refused = sandbox
            .builder()
            .source("or\0ders", sandbox.broker.queue("orders"))
            .serve(charge::handler())
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert_reported(&refused, &["source", "or\\0ders"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_tables_are_named_and_migrate_on_start_makes_them() {
        let sandbox = Db::fresh(10).await;
        sandbox.run(DROP_INBOX_TABLES).await;
        let builder = || sandbox.inbox().serve(charge::handler());
        let refused = builder().build().await.unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        for table in [
            "inbox_processed_messages",
            "inbox_dead_letters",
            "inbox_attempts",
            "inbox_messages",
            "inbox_locks",
            "inbox_audit",
            "inbox_outbox",
            "inbox_steps",
            "inbox_reports",
            "inbox_consumers",
            "inbox_relay",
            "inbox_namespace",
        ] {
            assert_reported(&refused, &[table, "do not exist", "migrate_on_start"]);
        }
        let running = builder().migrate_on_start().start().await;
        sandbox.broker.publish_copies("orders", order("m-1"), 2);
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }

    /// A message that is too large to store would break its session on every delivery.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_source_whose_messages_are_too_large_to_dead_letter_is_rejected_with_both_sizes() {
        let sandbox = Db::fresh(5).await;
        let build = |bytes| {
            let capabilities = Capabilities::new().max_payload(bytes);
            sandbox
                .inbox_with(capabilities)
                .serve(charge::handler())
                .build()
        };
        build(1024 * 1024).await.unwrap();
        let refused = build(8_000_000_000).await.unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert_reported(
            &refused,
            &["`orders`", "8000000000 bytes", "stores at most"],
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn migrations_are_idempotent_and_run_from_several_processes_concurrently() {
        let sandbox = Db::fresh(10).await;
        migrate(&sandbox.pool).await.unwrap();
        sandbox.run(DROP_INBOX_TABLES).await;
        for _ in 0..5 {
            let other = sandbox.another_pool(3).await;
            let tasks: Vec<_> = [&sandbox.pool, &other, &sandbox.pool, &other]
                .map(|pool| tokio::spawn(migrate_owned(pool.clone())))
                .into();
            for task in tasks {
                task.await.unwrap().unwrap();
            }
            assert_eq!(sandbox.count("_inbox_migrations").await, FORMAT);
            assert_eq!(sandbox.claims_total().await, 0);
            other.close().await;
            sandbox.run(DROP_INBOX_TABLES).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn inbox_migrations_coexist_with_application_migrations() {
        let sandbox = Db::fresh(10).await;
        // The application's migrations use the same version number, and run both before and after the inbox's.
        let application = |version, sql: &'static str| {
            Migrator::with_migrations(vec![Migration::new(
                version,
                "the application's".into(),
                MigrationType::Simple,
                sqlx::SqlSafeStr::into_sql_str(sql),
                false,
            )])
        };
        let first = application(1, "CREATE TABLE theirs (id INTEGER)");
        first.run(&sandbox.pool).await.unwrap();
        migrate(&sandbox.pool).await.unwrap();
        first.run(&sandbox.pool).await.unwrap();
        let ledgers = "SELECT (SELECT count(*) FROM _sqlx_migrations) * 100 + (SELECT count(*) FROM _inbox_migrations)";
        assert_eq!(sandbox.number(ledgers).await, 100 + FORMAT);
        assert_eq!(sandbox.count("theirs").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_migration_says_why_and_keeps_nobody_else_waiting() {
        let sandbox = Db::fresh(10).await;
        // A migration cannot record itself in this table.
        sandbox.run(DROP_INBOX_TABLES).await;
        sandbox.run("CREATE TABLE theirs (version BIGINT, min_version BIGINT); \
                     CREATE VIEW _inbox_migrations AS SELECT DISTINCT version, min_version FROM theirs").await;
        let other = sandbox.another_pool(3).await;
        for pool in [&sandbox.pool, &other, &sandbox.pool, &other] {
            let refused = tokio::time::timeout(Duration::from_secs(20), migrate(pool))
                .await
                .expect("a lock of the first failure was left behind")
                .unwrap_err();
            let cause = std::error::Error::source(&refused)
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(cause.contains("_inbox_migrations"), "{refused}: {cause}");
        }
        let refused = sandbox
            .inbox()
            .serve(charge::handler())
            .migrate_on_start()
            .build()
            .await
            .unwrap_err();
        assert_reported(
            &refused,
            &["migrate_on_start", "migration 1", "_inbox_migrations"],
        );
    }
);

async fn migrate_owned<Db: InboxDatabase>(
    pool: Pool<Db>,
) -> Result<(), inbox_runtime::schema::MigrationError> {
    migrate(&pool).await
}

mod postgres_only {
    use super::*;
    use sqlx::Postgres;
    use sqlx::postgres::PgPoolOptions;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pool_with_a_different_encoding_than_the_driver_is_rejected() {
        let sandbox = Postgres::fresh(5).await;
        let pool = PgPoolOptions::new()
            .max_connections(3)
            .after_connect(|conn, _| {
                Box::pin(async move {
                    let set = sqlx::raw_sql("SET client_encoding = 'LATIN1'");
                    set.execute(conn).await.map(drop)
                })
            })
            .connect_with(sandbox.pool.connect_options().as_ref().clone())
            .await
            .unwrap();
        let refused = sandbox
            .inbox_on(pool)
            .serve(postgres::charge::handler())
            .build()
            .await
            .unwrap_err();
        assert_reported(
            &refused,
            &["client_encoding = LATIN1", "remove the setting"],
        );
    }
}

mod sqlite_only {
    use std::path::{Path, PathBuf};

    use super::*;
    use sqlx::Sqlite;
    use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteLockingMode};

    #[tokio::test(flavor = "multi_thread")]
    async fn an_in_memory_database_is_rejected_with_a_fix() {
        for address in [
            "sqlite::memory:",
            "sqlite://",
            "sqlite:file:shared?mode=memory&cache=shared",
        ] {
            let pool = sqlx::sqlite::SqlitePoolOptions::new()
                .max_connections(5)
                .connect(address)
                .await
                .unwrap();
            let broker = MemoryBroker::new();
            let refused = Inbox::builder(pool)
                .source("orders", broker.queue("orders"))
                .serve(sqlite::charge::handler())
                .migrate_on_start()
                .build()
                .await
                .unwrap_err();
            assert_reported(&refused, &["in memory", "open a file"]);
        }
    }

    /// Opens a pool on a file with these settings.
    async fn pool(
        file: PathBuf,
        set: impl FnOnce(SqliteConnectOptions) -> SqliteConnectOptions,
    ) -> sqlx::SqlitePool {
        let options = SqliteConnectOptions::new()
            .filename(file)
            .create_if_missing(true);
        sqlx::sqlite::SqlitePoolOptions::new()
            .connect_with(set(options))
            .await
            .unwrap()
    }

    async fn build(pool: sqlx::SqlitePool) -> Result<Inbox<Sqlite>, BuildError> {
        migrate(&pool).await.unwrap();
        let broker = MemoryBroker::new();
        Inbox::builder(pool)
            .source("orders", broker.queue("orders"))
            .serve(sqlite::charge::handler())
            .build()
            .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn settings_that_prevent_rolling_back_or_beginning_a_transaction_are_rejected() {
        let sandbox = Sqlite::fresh(1).await;
        let file = Path::new(&sandbox.url);
        let off = pool(file.with_extension("off"), |options| {
            options.journal_mode(SqliteJournalMode::Off)
        });
        let refused = build(off.await).await.unwrap_err();
        assert_reported(&refused, &["journal_mode = off", "wal"]);
        let exclusive = pool(file.with_extension("exclusive"), |options| {
            options
                .journal_mode(SqliteJournalMode::Wal)
                .locking_mode(SqliteLockingMode::Exclusive)
        });
        let refused = build(exclusive.await).await.unwrap_err();
        assert_reported(&refused, &["locking_mode = exclusive", "normal"]);
    }
}

mod mysql_only {
    use super::*;
    use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
    use sqlx::{MySql, Pool};

    async fn refusal(pool: &Pool<MySql>) -> BuildError {
        let broker = MemoryBroker::new();
        Inbox::builder(pool.clone())
            .source("orders", broker.queue("orders"))
            .serve(mysql::charge::handler())
            .build()
            .await
            .unwrap_err()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_non_transactional_table_is_rejected_with_a_fix() {
        let sandbox = MySql::fresh(5).await;
        sandbox
            .run("ALTER TABLE inbox_attempts ENGINE = MyISAM")
            .await;
        let refused = refusal(&sandbox.pool).await;
        assert_reported(&refused, &["inbox_attempts", "MyISAM", "ENGINE = InnoDB"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_claim_table_that_cannot_identify_the_claim_owner_is_rejected() {
        let sandbox = MySql::fresh(5).await;
        let older = "ALTER TABLE inbox_processed_messages DROP COLUMN claim_nonce";
        sandbox.run(older).await;
        let refused = refusal(&sandbox.pool).await;
        assert_reported(&refused, &["inbox_processed_messages", "claim_nonce"]);
    }

    /// The pool applies these settings, so its other users see them too.
    #[tokio::test(flavor = "multi_thread")]
    async fn session_settings_that_would_stall_messages_are_rejected_with_a_fix() {
        let sandbox = MySql::fresh(5).await;
        for (setting, words) in [
            ("SET autocommit = 0", ["autocommit", "turn it on"]),
            (
                "SET sql_safe_updates = 1",
                ["sql_safe_updates", "turn it off"],
            ),
            (
                "SET completion_type = 1",
                ["completion_type = CHAIN", "NO_CHAIN"],
            ),
            (
                "SET completion_type = 2",
                ["completion_type = RELEASE", "NO_CHAIN"],
            ),
            (
                "SET NAMES utf8mb3",
                ["character_set_client = utf8mb3", "use utf8mb4"],
            ),
            (
                "SET character_set_results = latin1",
                ["character_set_results = latin1", "use utf8mb4"],
            ),
            (
                "SET sql_mode = 'EMPTY_STRING_IS_NULL'",
                ["EMPTY_STRING_IS_NULL", "remove that mode"],
            ),
            // No specific check covers this. The test transaction at startup finds it.
            ("START TRANSACTION", ["rejected the XA", "XAER_OUTSIDE"]),
        ] {
            if setting.contains("EMPTY_STRING_IS_NULL") && !sandbox.is_mariadb().await {
                continue; // MySQL has no such mode.
            }
            let options = MySqlConnectOptions::clone(&sandbox.pool.connect_options());
            let pool = MySqlPoolOptions::new()
                .max_connections(5)
                .after_connect(move |conn, _| {
                    Box::pin(async move {
                        sqlx::raw_sql(setting).execute(conn).await?;
                        Ok(())
                    })
                })
                .connect_with(options)
                .await
                .unwrap();
            let refused = refusal(&pool).await;
            assert_eq!(refused.problems().len(), 1, "{refused}");
            assert_reported(&refused, &words);
        }
    }

    /// If the server is killed between two statements, the migration has not recorded itself.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_migration_that_was_cut_off_is_run_again() {
        let sandbox = MySql::fresh(5).await;
        let cut_off = "DROP TABLE inbox_messages, _inbox_migrations";
        let at_their_ends = "DELETE FROM _inbox_migrations";
        for sql in [cut_off, at_their_ends] {
            sandbox.run(sql).await;
            migrate(&sandbox.pool).await.unwrap();
        }
        let done = "SELECT count(*) FROM _inbox_migrations";
        assert_eq!(sandbox.number(done).await, FORMAT);
        let stored = "SELECT count(*) FROM inbox_messages";
        assert_eq!(sandbox.number(stored).await, 0);
    }
}
