//! The inbox works with any table name that the database allows, and never sends a statement with an invalid name.

use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, FORMAT, OrderPlaced, Running, TestDatabase, bill,
    on_each_database_tiered, order, unique,
};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::schema::{MigrationError, TableKind, Tables, migrate_tables};
use inbox_runtime::{Envelope, HandlerError, Inbox, MessageId, Tx, inbox_handler};
use sqlx::Pool;

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", max_attempts = 2)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if id.as_str() == "fails" {
            return Err("as always".into());
        }
        Ok(())
    }

    /// Migrates twice, processes, deduplicates, counts a failure and stores dead letters, using these table names.
    pub(super) async fn used(tables: Tables, qualified: impl Fn(&str) -> String) {
        let sandbox = Db::fresh(10).await;
        // Drops the default tables, so that any use of them fails.
        sandbox.run(DROP_INBOX_TABLES).await;
        migrate_tables(&sandbox.pool, &tables).await.unwrap();
        migrate_tables(&sandbox.pool, &tables).await.unwrap();
        let running = sandbox
            .inbox()
            .serve(charge::handler())
            .fast_retries()
            .tables(tables.clone())
            .migrate_on_start()
            .start()
            .await;
        sandbox.broker.publish_copies("orders", order("m-1"), 2);
        sandbox.publish(order("fails"));
        sandbox.publish(Envelope::new("no JSON").id("undecodable"));
        sandbox.publish(Envelope::new("no id"));
        sandbox.until_acked().await;
        running.stop().await;

        let count = |table: &str| {
            let sql = format!("SELECT count(*) FROM {}", qualified(table));
            let pool = sandbox.pool.clone();
            async move { Db::number(&pool, &sql).await }
        };
        assert_eq!(sandbox.ledger_total().await, 1);
        assert_eq!(sandbox.balance("acc-1").await, 100);
        assert_eq!(count(tables.name(TableKind::Processed)).await, 1);
        assert_eq!(count(tables.name(TableKind::DeadLetters)).await, 3);
        // The failing and the undecodable message. Each dead letter with an id has a counted failure.
        assert_eq!(count(tables.name(TableKind::Attempts)).await, 2);
        assert_eq!(count(tables.name(TableKind::Messages)).await, 0);
        assert_eq!(count(tables.name(TableKind::Audit)).await, 0);
        assert_eq!(count(tables.name(TableKind::Migrations)).await, FORMAT);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reserved_word_is_a_name() {
        let tables = Tables::default().prefix("select").processed("order");
        used(tables, quoted::<Db>).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn blanks_capitals_dashes_and_letters_of_any_alphabet_are_a_name() {
        let tables = Tables::default()
            .prefix("Größte-Post %s $1 ?1 {ids}\u{2026}")
            .processed("In Box");
        used(tables, quoted::<Db>).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn names_that_cannot_be_used_are_rejected_before_any_statement() {
        // No server listens there, so sending a statement would cause a different error.
        let nowhere: Pool<Db> = unreachable_pool::<Db>();
        let bad = [
            "x\"; DROP TABLE y; --",
            "",
            " ",
            &"a".repeat(200),
            "a;b",
            "a\0b",
            "a'b",
            "a\\b",
        ];
        for name in bad {
            for tables in [
                Tables::default().processed(name),
                Tables::default().prefix(name),
                Tables::default().schema(name),
            ] {
                let refused = migrate_tables(&nowhere, &tables).await.unwrap_err();
                assert!(
                    matches!(refused, MigrationError::InvalidTableNames(_)),
                    "{name:?}: {refused}"
                );
                let broker = MemoryBroker::new();
                let refused = Inbox::builder(nowhere.clone())
                    .source("orders", broker.queue("orders"))
                    .serve(charge::handler())
                    .tables(tables)
                    .migrate_on_start()
                    .build()
                    .await
                    .unwrap_err();
                assert_eq!(refused.problems().len(), 1, "{refused}");
                assert!(
                    refused.to_string().contains(&format!("{name:?}")),
                    "{name:?}: {refused}"
                );
            }
        }
        let twice = Tables::default().processed("INBOX_ATTEMPTS");
        let refused = migrate_tables(&nowhere, &twice).await.unwrap_err();
        assert!(
            matches!(refused, MigrationError::InvalidTableNames(_)),
            "{refused}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_migration_never_puts_an_empty_table_of_claims_beside_the_other_tables() {
        let sandbox = Db::fresh(10).await;
        for tables in [Tables::default(), Tables::default().prefix("inbox")] {
            sandbox.publish(order("m-1"));
            let inbox = sandbox.inbox();
            let inbox = inbox
                .serve(charge::handler())
                .tables(tables)
                .migrate_on_start();
            inbox
                .build()
                .await
                .unwrap()
                .run_until(sandbox.until_acked())
                .await;
        }
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);

        sandbox.run("DROP TABLE _inbox_migrations").await;
        migrate_tables(&sandbox.pool, &Tables::default().processed("claims"))
            .await
            .unwrap_err();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_can_use_the_default_table_names_for_its_own_tables() {
        let sandbox = Db::fresh(10).await;
        let tables = Tables::default().prefix("mine").processed("mine");
        migrate_tables(&sandbox.pool, &tables).await.unwrap();
        let inbox = |tables| {
            sandbox
                .inbox()
                .serve(charge::handler())
                .tables(tables)
                .separate_tables()
                .build()
        };
        // Two inboxes with separate tables are independent.
        for tables in [tables, Tables::default()] {
            sandbox.publish(order("m-1"));
            let running = Running::start(inbox(tables).await.unwrap());
            sandbox.until_acked().await;
            running.stop().await;
        }
        assert_eq!(sandbox.ledger_rows("m-1").await, 2);
        assert_eq!(sandbox.claims("m-1").await, 1);
        assert_eq!(sandbox.count("mine").await, 1);
    }
);

fn quoted<Db: TestDatabase>(name: &str) -> String {
    format!("{quote}{name}{quote}", quote = Db::QUOTE)
}

trait Unreachable: TestDatabase {
    const NOWHERE: &'static str;
}

impl Unreachable for sqlx::Postgres {
    const NOWHERE: &'static str = "postgres://nobody@127.0.0.1:1/nothing";
}

impl Unreachable for sqlx::MySql {
    const NOWHERE: &'static str = "mysql://nobody@127.0.0.1:1/nothing";
}

impl Unreachable for sqlx::Sqlite {
    const NOWHERE: &'static str = "sqlite:///nonexistent/folder/inbox.db";
}

fn unreachable_pool<Db: Unreachable>() -> Pool<Db> {
    sqlx::pool::PoolOptions::new()
        .max_connections(9)
        .acquire_timeout(Duration::from_secs(1))
        .connect_lazy(Db::NOWHERE)
        .unwrap()
}

mod schemas {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_schema_is_made_and_used() {
        let tables = Tables::default().schema("my-app").processed("inbox");
        postgres::used(tables, |table| format!("\"my-app\".\"{table}\"")).await;
    }

    /// In MySQL, a schema is a separate database.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_separate_database_is_created_and_used() {
        let name = unique("my-app");
        let tables = Tables::default().schema(&name).processed("inbox");
        mysql::used(tables, |table| format!("`{name}`.`{table}`")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_database_without_schemas_says_so() {
        let sandbox = <sqlx::Sqlite as TestDatabase>::fresh(5).await;
        let tables = Tables::default().schema("my-app");
        let refused = migrate_tables(&sandbox.pool, &tables).await.unwrap_err();
        assert!(
            refused.to_string().contains("SQLite has no schemas"),
            "{refused}"
        );
        let refused = sandbox
            .inbox()
            .serve(sqlite::charge::handler())
            .tables(tables)
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        assert!(refused.to_string().contains("\"my-app\""), "{refused}");
    }
}
