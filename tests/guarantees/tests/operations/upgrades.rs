//! The inbox survives rollbacks, moves and ordinary privileges, and proves at startup that its tables work.

use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, EventLog, FORMAT, OrderPlaced, Sandbox, TestDatabase, bill,
    environment, eventually, on_each_database_tiered, order, unique,
};
use inbox_runtime::monitor::Monitor;
use inbox_runtime::schema::{Tables, migration_sql};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler, migrate};
use sqlx::Pool;

/// Makes a table reject every new row.
const REJECT: &str = "ADD COLUMN positive INTEGER DEFAULT 0 CHECK (positive > 0)";

/// Waits for an alert that contains `text`, and returns it.
async fn alert(monitor: &Monitor, text: &str) -> String {
    let find = || {
        monitor
            .health()
            .alerts
            .into_iter()
            .map(|alert| alert.detail.to_string())
            .find(|alert| alert.contains(text))
    };
    eventually(text, || std::future::ready(find().is_some())).await;
    find().unwrap()
}

on_each_database_tiered!(
    /// Allows one attempt, so any counted failure becomes a dead letter.
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        tx.publish("charges", &order).await?;
        Ok(())
    }

    pub(super) fn builder(sandbox: &Sandbox<Db>, pool: &Pool<Db>) -> InboxBuilder<Db> {
        sandbox.inbox_on(pool.clone()).register(charge::handler())
    }

    /// Starts with `migrate_on_start()`, and processes two copies of a message.
    pub(super) async fn migrate_and_process(
        sandbox: &Sandbox<Db>,
        pool: &Pool<Db>,
        tables: Tables,
    ) {
        let running = builder(sandbox, pool)
            .tables(tables)
            .migrate_on_start()
            .start()
            .await;
        sandbox.broker.publish_copies("orders", order("m-1"), 2);
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_older_version_runs_on_tables_that_a_later_one_upgraded() {
        let sandbox = Db::fresh(10).await;
        sandbox.run(r#"
            ALTER TABLE inbox_processed_messages ADD COLUMN note TEXT;
            ALTER TABLE inbox_outbox ADD COLUMN priority INTEGER NOT NULL DEFAULT 0;
            CREATE INDEX inbox_outbox_priority ON inbox_outbox (priority);
            CREATE TABLE inbox_later (id INTEGER);
            INSERT INTO _inbox_migrations (version, min_version) SELECT max(version) + 1, 1 FROM _inbox_migrations;
            INSERT INTO inbox_outbox (message_id, destination, headers, payload, status)
                VALUES ('o-1', 'charges', '{}', '', 'later');
            INSERT INTO inbox_dead_letters (entry_key, source, reason, failure, attempts, headers, payload)
                VALUES ('k', 'orders', 'later', '', 1, '{"headers":[],"later":1}', '')"#).await;
        migrate_and_process(&sandbox, &sandbox.pool, Tables::default()).await;
        let admin = sandbox.admin().await;
        assert_eq!(admin.status().await.unwrap().unfinished.dead_letters, 1);
        assert_eq!(
            sandbox.count("inbox_outbox WHERE status = 'later'").await,
            1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_migration_that_another_tool_applied_is_not_repeated() {
        let sandbox = Db::fresh(10).await;
        sandbox.run(DROP_INBOX_TABLES).await;
        sandbox
            .run(&migration_sql::<Db>(&Tables::default()).unwrap().concat())
            .await;
        assert_eq!(
            sandbox
                .number("SELECT max(version) FROM _inbox_migrations")
                .await,
            FORMAT
        );
        migrate(&sandbox.pool).await.unwrap();
        migrate_and_process(&sandbox, &sandbox.pool, Tables::default()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trial_claim_leaves_no_trace_and_finds_a_table_that_rejects_claims() {
        let sandbox = Db::fresh(10).await;
        builder(&sandbox, &sandbox.pool).build().await.unwrap();
        assert_eq!(sandbox.claims_total().await, 0);
        Db::assert_clean(&sandbox.pool).await;

        sandbox
            .run(&format!("ALTER TABLE inbox_processed_messages {REJECT}"))
            .await;
        let refused = builder(&sandbox, &sandbox.pool).build().await.unwrap_err();
        assert!(
            matches!(refused.problems(), [one] if one.contains("trial claim")),
            "{refused}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lock_on_the_claims_does_not_prevent_startup() {
        let sandbox = Db::fresh(10).await;
        builder(&sandbox, &sandbox.pool).build().await.unwrap();
        let lock = match <Db as sqlx::Database>::NAME {
            "PostgreSQL" => "LOCK TABLE inbox_processed_messages IN SHARE MODE",
            _ => "DELETE FROM inbox_processed_messages",
        };
        let mut holder = sandbox.pool.begin().await.unwrap();
        sqlx::raw_sql(lock).execute(&mut *holder).await.unwrap();
        builder(&sandbox, &sandbox.pool)
            .migrate_on_start()
            .build()
            .await
            .unwrap();
        holder.rollback().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outbox_that_rejects_rows_raises_an_alert_and_costs_no_attempt() {
        let sandbox = Db::fresh(10).await;
        sandbox
            .run(&format!("ALTER TABLE inbox_outbox {REJECT}"))
            .await;
        let running = builder(&sandbox, &sandbox.pool).start().await;
        let monitor = running.monitor();
        sandbox.publish(order("m-1"));
        alert(&monitor, "inbox_outbox").await;
        sandbox
            .run("ALTER TABLE inbox_outbox DROP COLUMN positive")
            .await;
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(monitor.total().failures, 0);
    }
);

mod postgres_only {
    use sqlx::Postgres;
    use sqlx::postgres::PgConnectOptions;

    use super::*;

    /// The tables with a sequence, and SQL that gives each of them a thousand finished rows.
    const FILLED: [(&str, &str); 3] = [
        (
            "inbox_dead_letters",
            "(entry_key, source, reason, failure, attempts, headers, payload, replayed_at, status) \
             SELECT n::text::bytea, 'orders', 'rejected', '', 1, '', '', now(), 'replayed'",
        ),
        (
            "inbox_messages",
            "(consumer_name, message_id, source, status, headers, payload, done_at) \
             SELECT 'billing', n, 'orders', 'done', '', '', now()",
        ),
        (
            "inbox_outbox",
            "(message_id, destination, headers, payload, status, sent_at) \
             SELECT n, 'charges', '', '', 'sent', now()",
        ),
    ];

    #[inbox_handler(consumer = "billing", mode = "stored", max_attempts = 1)]
    async fn charge_later(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Postgres, order, id, tx);
        tx.publish("charges", &order).await?;
        Ok(())
    }

    /// Leaves the tables as a move by logical replication does.
    async fn restart_sequences(pool: &Pool<Postgres>) {
        for (table, rows) in FILLED {
            let sql = format!(
                "INSERT INTO {table} {rows} FROM generate_series(1, 1000) AS n; ALTER TABLE {table} ALTER id RESTART"
            );
            Postgres::run(pool, &sql).await;
        }
    }

    /// Runs the statement that an error suggests.
    async fn apply_remedy(pool: &Pool<Postgres>, error: &str) {
        let remedy = error.split('`').find(|part| part.starts_with("SELECT"));
        Postgres::run(pool, remedy.expect(error)).await;
    }

    /// Returns a new role that can only read and write the existing tables, and a pool that uses it.
    async fn ordinary_role(sandbox: &Sandbox<Postgres>) -> (String, Pool<Postgres>) {
        let role = sandbox.role().await;
        let grant = format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
        );
        sandbox.run(&grant).await;
        let options = PgConnectOptions::clone(&sandbox.pool.connect_options());
        let pool = Pool::<Postgres>::connect_lazy_with(options.options([("role", role.as_str())]));
        (role, pool)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_role_that_owns_only_the_schema_creates_the_tables() {
        let sandbox = Postgres::fresh(2).await;
        let (role, pool) = ordinary_role(&sandbox).await;
        let create = format!("CREATE SCHEMA messaging AUTHORIZATION {role}");
        sandbox.run(&create).await;
        postgres::migrate_and_process(&sandbox, &pool, Tables::default().schema("messaging")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_printed_migration_creates_its_schema_only_if_that_is_missing() {
        let sandbox = Postgres::fresh(6).await;
        let (role, pool) = ordinary_role(&sandbox).await;
        let create = format!(r#"CREATE SCHEMA "Owned" AUTHORIZATION {role}"#);
        sandbox.run(&create).await;
        for (schema, pool) in [("my-app", &sandbox.pool), ("Owned", &pool)] {
            let tables = Tables::default().schema(schema);
            Postgres::run(pool, &migration_sql::<Postgres>(&tables).unwrap().concat()).await;
            let inbox = postgres::builder(&sandbox, pool).tables(tables);
            inbox.build().await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_printed_migration_creates_its_database_on_mysql() {
        let (sandbox, name) = (sqlx::MySql::fresh(6).await, unique("printed"));
        let tables = Tables::default().schema(&name);
        let printed = migration_sql::<sqlx::MySql>(&tables).unwrap().concat();
        sandbox.run(&printed).await;
        let inbox = mysql::builder(&sandbox, &sandbox.pool).tables(tables);
        inbox.build().await.unwrap();
        sandbox.run(&format!("DROP DATABASE {name}")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_role_without_ddl_privileges_starts_if_no_migration_is_pending() {
        let sandbox = Postgres::fresh(2).await;
        let (_, pool) = ordinary_role(&sandbox).await;
        postgres::migrate_and_process(&sandbox, &pool, Tables::default()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sequences_that_are_behind_are_named_at_startup_even_if_the_role_cannot_read_them() {
        let sandbox = Postgres::fresh(10).await;
        let (_, pool) = ordinary_role(&sandbox).await;
        restart_sequences(&sandbox.pool).await;
        // The next ids of the outbox are free, but would put new messages before older ones.
        sandbox.run("DELETE FROM inbox_outbox WHERE id < 500").await;
        let build = |pool| postgres::builder(&sandbox, pool).build();
        let refused = build(&sandbox.pool).await.unwrap_err();
        assert_eq!(build(&pool).await.unwrap_err(), refused);
        assert_eq!(refused.problems().len(), FILLED.len(), "{refused}");
        for (problem, (table, _)) in refused.problems().iter().zip(FILLED) {
            assert!(problem.contains(&format!("{table}_id_seq")), "{problem}");
            apply_remedy(&sandbox.pool, problem).await;
        }
        build(&sandbox.pool).await.unwrap();
        postgres::migrate_and_process(&sandbox, &pool, Tables::default()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_sequence_that_falls_behind_is_named_in_an_alert_and_no_message_is_blamed() {
        let sandbox = Postgres::fresh(10).await;
        let inbox = sandbox.inbox().register(charge_later::handler());
        let running = inbox.start().await;
        let monitor = running.monitor();
        restart_sequences(&sandbox.pool).await;

        sandbox.publish(order("m-1"));
        for sequence in ["inbox_messages_id_seq", "inbox_outbox_id_seq"] {
            apply_remedy(&sandbox.pool, &alert(&monitor, sequence).await).await;
        }
        sandbox.until_count(1, "ledger").await;
        sandbox.publish(Envelope::new("no id"));
        let dead_letters = alert(&monitor, "inbox_dead_letters_id_seq").await;
        apply_remedy(&sandbox.pool, &dead_letters).await;
        sandbox.until_acked().await;
        running.stop().await;

        sandbox.assert_stored_once("m-1").await;
        assert_eq!(monitor.total().failures, 0);
        assert_eq!(sandbox.dead_letters().await[1000..], ["invalid_id"]);
    }

    #[tokio::test]
    async fn a_warning_names_the_foreign_tables_that_the_role_can_write_to() {
        let (log, _guard) = EventLog::of_thread();
        let sandbox = Postgres::fresh(10).await;
        let options = sandbox.pool.connect_options();
        let admin: PgConnectOptions = environment("POSTGRES_ADMIN_URL").parse().unwrap();
        let admin =
            Pool::<Postgres>::connect_lazy_with(admin.database(options.get_database().unwrap()));
        let create = format!(
            "CREATE FOREIGN DATA WRAPPER wrapper; CREATE SERVER other FOREIGN DATA WRAPPER wrapper;
             CREATE FOREIGN TABLE remote (n int) SERVER other;
             CREATE FOREIGN TABLE lookup (n int) SERVER other;
             CREATE FOREIGN TABLE frozen (n int) SERVER other OPTIONS (updatable 'false');
             CREATE TABLE parted (n int) PARTITION BY LIST (n);
             CREATE FOREIGN TABLE shard PARTITION OF parted DEFAULT SERVER other;
             GRANT INSERT ON remote, frozen, parted TO {user}; GRANT SELECT ON lookup TO {user}",
            user = options.get_username()
        );
        Postgres::run(&admin, &create).await;
        postgres::builder(&sandbox, &sandbox.pool)
            .build()
            .await
            .unwrap();
        assert!(
            log.text().contains("foreign tables (remote, shard)"),
            "{}",
            log.text()
        );
    }
}

mod slow_mysql_only {
    use sqlx::MySql;
    use sqlx::mysql::MySqlConnectOptions;

    use super::*;

    #[tokio::test]
    async fn a_user_without_ddl_privileges_starts_and_is_warned_of_tables_without_transactions() {
        let (log, _guard) = EventLog::of_thread();
        let (sandbox, user) = (MySql::fresh(2).await, unique("u"));
        let grant = format!(
            "CREATE USER {user} IDENTIFIED BY 'u'; GRANT SELECT, INSERT, UPDATE, DELETE ON * TO {user};
             CREATE TABLE legacy (n INT) ENGINE = MyISAM"
        );
        sandbox.run(&grant).await;
        let options: MySqlConnectOptions = sandbox.url.parse().unwrap();
        let pool = Pool::<MySql>::connect_lazy_with(options.username(&user).password("u"));
        mysql::migrate_and_process(&sandbox, &pool, Tables::default()).await;
        assert!(
            log.text().contains("without transactions (`legacy`)"),
            "{}",
            log.text()
        );
    }
}

mod sqlite_only {
    use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
    use sqlx::{AssertSqlSafe, Sqlite};

    use super::*;

    #[tokio::test]
    async fn a_warning_names_attached_databases() {
        let (log, _guard) = EventLog::of_thread();
        let sandbox = Sqlite::fresh(2).await;
        let attach = format!("ATTACH '{}.other' AS other", sandbox.url);
        let pool = SqlitePoolOptions::new()
            .after_connect(move |conn, _| {
                let attach = sqlx::raw_sql(AssertSqlSafe(attach.clone()));
                Box::pin(async move { attach.execute(conn).await.map(drop) })
            })
            .connect_lazy_with(SqliteConnectOptions::clone(&sandbox.pool.connect_options()));
        sqlite::builder(&sandbox, &pool).build().await.unwrap();
        assert!(
            log.text().contains("attached databases (other)"),
            "{}",
            log.text()
        );
    }
}
