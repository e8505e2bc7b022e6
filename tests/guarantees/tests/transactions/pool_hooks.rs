//! A pool's hooks run between messages if they run SQL. Any other pool keeps its sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database, order,
};
use inbox_runtime::{HandlerError, Inbox, MessageId, Outcome, Tx, inbox_handler};
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Executor as _, MySql, Pool, Postgres, Sqlite};

/// SQL for a user that belongs to the session.
trait SessionUser: TestDatabase {
    const SET: &str;
    const USER: &str;
    const RESET: &str;
}

impl SessionUser for Postgres {
    const SET: &str = "SET app.name = 'ada'";
    const USER: &str = "nullif(current_setting('app.name', true), '')";
    const RESET: &str = "RESET ALL";
}

impl SessionUser for MySql {
    const SET: &str = "SET @name = 'ada'";
    const USER: &str = "@name";
    const RESET: &str = "SET @name = NULL";
}

impl SessionUser for Sqlite {
    const SET: &str = "PRAGMA recursive_triggers = ON";
    const USER: &str = "(SELECT 'ada' FROM pragma_recursive_triggers WHERE recursive_triggers)";
    const RESET: &str = "PRAGMA recursive_triggers = OFF";
}

fn connect<Db: TestDatabase>(sandbox: &Sandbox<Db>, options: PoolOptions<Db>) -> Pool<Db> {
    options.connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()))
}

fn ids() -> impl Iterator<Item = String> {
    (0..20).flat_map(|n| [format!("ada-{n}"), format!("nobody-{n}")])
}

on_each_database!(
    /// Records the session's user, which only some messages set.
    #[inbox_handler(consumer = "billing")]
    async fn audit(
        _order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str().starts_with("ada") {
            tx.execute(Db::SET).await?;
        }
        let insert = format!(
            "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, coalesce({}, 'nobody'))",
            Db::USER
        );
        tx.execute(AssertSqlSafe(insert)).await?;
        Ok(())
    }

    /// Processes a backlog, so that the worker could claim each message with the previous commit.
    async fn work_off(sandbox: &Sandbox<Db>, options: PoolOptions<Db>) {
        ids().for_each(|id| sandbox.publish(order(&id)));
        let inbox = sandbox.inbox_on(connect(sandbox, options)).concurrency(1);
        let running = inbox.register(audit::handler()).start().await;
        sandbox.until_acked().await;
        running.stop().await;
    }

    async fn assert_no_user_leaks(options: PoolOptions<Db>) {
        let sandbox = Db::fresh(2).await;
        work_off(&sandbox, options).await;
        assert_eq!(sandbox.ledger_rows("nobody").await, 20);
        assert_eq!(sandbox.ledger_rows("ada").await, 20);
    }

    fn resetting_after_release() -> PoolOptions<Db> {
        PoolOptions::<Db>::new().after_release(|conn, _| {
            Box::pin(async { conn.execute(Db::RESET).await.and(Ok(true)) })
        })
    }

    #[tokio::test]
    async fn after_release_runs_between_messages() {
        assert_no_user_leaks(resetting_after_release()).await;
    }

    #[tokio::test]
    async fn before_acquire_runs_between_messages() {
        let options = PoolOptions::<Db>::new().before_acquire(|conn, _| {
            Box::pin(async { conn.execute(Db::RESET).await.and(Ok(true)) })
        });
        assert_no_user_leaks(options).await;
    }

    #[tokio::test]
    async fn a_hook_that_closes_each_connection_runs_between_messages() {
        let options = PoolOptions::new().after_release(|_, _| Box::pin(async { Ok(false) }));
        assert_no_user_leaks(options).await;
    }

    #[tokio::test]
    async fn a_hook_runs_between_direct_calls() {
        let sandbox = Db::fresh(2).await;
        let inbox = Inbox::builder(connect(&sandbox, resetting_after_release()));
        let inbox = inbox.register(audit::handler()).build().await.unwrap();
        for id in ids().take(4) {
            assert_eq!(inbox.process(order(&id)).await.unwrap(), Outcome::Processed);
        }
        assert_eq!(sandbox.ledger().await, ["ada", "nobody", "ada", "nobody"]);
    }

    #[tokio::test]
    async fn a_pool_whose_hooks_run_no_sql_keeps_its_session() {
        let (sandbox, checkouts) = (Db::fresh(2).await, Arc::<AtomicUsize>::default());
        let counter = Arc::clone(&checkouts);
        let options = PoolOptions::<Db>::new()
            .after_connect(|conn, _| Box::pin(async { conn.execute(Db::RESET).await.map(drop) }))
            .after_release(move |_, _| {
                counter.fetch_add(1, Relaxed);
                Box::pin(async { Ok(true) })
            });
        work_off(&sandbox, options).await;
        assert_eq!(sandbox.ledger_total().await, 40);
        assert!(checkouts.load(Relaxed) < 40, "{checkouts:?}");
    }
);
