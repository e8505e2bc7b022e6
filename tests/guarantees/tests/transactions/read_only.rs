//! The inbox never commits where the application's own transaction could not.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database, order,
};
use inbox_runtime::monitor::Condition;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::{Executor as _, MySql, Postgres, Sqlite};

/// Long enough for an unwanted commit to happen.
const WHILE: Duration = Duration::from_millis(500);

trait Switch {
    /// Makes a session writable, and read-only.
    const SWITCH: [&str; 2];
}

impl Switch for Postgres {
    const SWITCH: [&str; 2] = [
        "RESET default_transaction_read_only",
        "SET default_transaction_read_only = on",
    ];
}

impl Switch for MySql {
    const SWITCH: [&str; 2] = [
        "SET SESSION TRANSACTION READ WRITE",
        "SET SESSION TRANSACTION READ ONLY",
    ];
}

impl Switch for Sqlite {
    const SWITCH: [&str; 2] = ["PRAGMA query_only = OFF", "PRAGMA query_only = ON"];
}

on_each_database!(
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_is_handled_or_relayed_while_the_pool_is_read_only() {
        let sandbox = Db::fresh(8).await;
        let is_read_only = Arc::new(AtomicBool::new(false));
        let [of_new, of_idle] = [(); 2].map(|()| {
            let is_read_only = Arc::clone(&is_read_only);
            move || Db::SWITCH[usize::from(is_read_only.load(SeqCst))]
        });
        let pool = sqlx::pool::PoolOptions::<Db>::new()
            .after_connect(move |conn, _| {
                let switch = of_new();
                Box::pin(async move { conn.execute(switch).await.map(drop) })
            })
            .before_acquire(move |conn, _| {
                let switch = of_idle();
                Box::pin(async move { conn.execute(switch).await.and(Ok(true)) })
            })
            .connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()));
        let inbox = sandbox.inbox_on(pool).register(charge::handler());
        let inbox = inbox.relay(sandbox.broker.clone()).fast_polls();
        let inbox = inbox.build().await.unwrap();
        let mut tx = sandbox.pool.begin().await.unwrap();
        tx.publish("events", &1).await.unwrap();
        tx.commit().await.unwrap();
        sandbox.publish(order("m-1"));

        is_read_only.store(true, SeqCst);
        let running = Running::start(inbox);
        let relayed = || sandbox.broker.queue_state("events").ready;
        eventually("the inbox has tried", || async {
            let database = running.monitor().health().database;
            matches!(database, Condition::Down { .. }) || relayed() > 0
        })
        .await;
        tokio::time::sleep(WHILE).await;
        assert_eq!((sandbox.ledger_total().await, relayed()), (0, 0));

        is_read_only.store(false, SeqCst);
        sandbox.until_count(1, "ledger").await;
        sandbox
            .until_count(1, "inbox_outbox WHERE status = 'sent'")
            .await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(relayed(), 1);
    }
);

/// Only PostgreSQL has a switch that reaches open sessions, and which they can override.
mod slow {
    use std::time::{SystemTime, UNIX_EPOCH};

    use inbox_guarantees::servers::OwnServer;
    use inbox_runtime::{Batch, Steps};
    use sqlx::PgPool;

    use super::postgres::charge;
    use super::*;

    /// Short enough for the inbox to keep its sessions between two messages.
    const GAP: Duration = Duration::from_millis(20);

    #[inbox_handler(consumer = "billing", max_attempts = 1, created_at = "header:time")]
    async fn timed(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1, mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[inbox_handler(
        consumer = "billing",
        max_attempts = 1,
        batch(max = 3, linger = "200ms")
    )]
    async fn batch(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        for order in &orders {
            sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, $1)")
                .bind(order.id().as_str())
                .execute(&mut **tx)
                .await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn with_step(
        order: OrderPlaced,
        steps: Steps<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        steps
            .run("call", |_| async { Ok::<_, HandlerError>(7) })
            .await?;
        bill!(Postgres, order, id, steps.begin().await);
        Ok(())
    }

    /// Switches the server, and waits for the transactions that began before that.
    async fn set_read_only(server: &OwnServer, value: &str) {
        let url = &server.url("POSTGRES_ADMIN_URL");
        let connect = || Sandbox::on_pool(PgPool::connect_lazy(url).unwrap());
        let admin = connect();
        admin
            .run(&format!(
                "ALTER SYSTEM SET default_transaction_read_only = {value}"
            ))
            .await;
        admin.run("SELECT pg_reload_conf()").await;
        // The server signals every session before it accepts a new one with the new setting.
        eventually("the server has reloaded", || async {
            connect().texts("SHOW default_transaction_read_only").await == [value]
        })
        .await;
        let now = admin.texts("SELECT now()::text").await.concat();
        let earlier = format!("pg_stat_activity WHERE xact_start < '{now}'");
        admin.until_count(0, &earlier).await;
    }

    /// Returns `true` if a row is written or an event is relayed while the server is read-only.
    async fn overrides_switch(server: &OwnServer, sandbox: &Sandbox<Postgres>) -> bool {
        let state = async || {
            let tables = [
                "ledger",
                "inbox_messages",
                "inbox_steps",
                "inbox_attempts",
                "inbox_outbox",
            ];
            let rows = tables.map(|table| format!("SELECT {table}::text FROM {table}"));
            let rows = rows.join(" UNION ALL ") + " ORDER BY 1";
            (
                sandbox.texts(&rows).await,
                sandbox.broker.queue_state("events").ready,
            )
        };
        set_read_only(server, "on").await;
        let before = state().await;
        tokio::time::sleep(WHILE).await;
        let after = state().await;
        set_read_only(server, "off").await;
        after != before
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reload_stops_the_sessions_that_are_in_use() {
        let server = &OwnServer::start("postgres");
        let (admin, app) = (server.url("POSTGRES_ADMIN_URL"), server.url("POSTGRES_URL"));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut overriding = Vec::new();
        for (mode, handler) in [
            ("inline", charge::handler()),
            ("pooler", charge::handler()),
            ("timed", timed::handler()),
            ("stored", stored::handler()),
            ("batch", batch::handler()),
            ("step", with_step::handler()),
        ] {
            let sandbox = &Sandbox::on_server(&admin, &app, 8).await;
            let mut inbox = sandbox.inbox().register(handler).fast_polls();
            if mode == "pooler" {
                inbox = inbox.behind_transaction_pooler();
            }
            let inbox = inbox.concurrency(1).lease(Duration::from_secs(2));
            let running = inbox.start().await;
            let mut ids = Vec::new();
            let feeding = async {
                loop {
                    let id = format!("m-{}", ids.len());
                    sandbox.publish(order(&id).header("time", now.as_secs().to_string()));
                    ids.push(id);
                    tokio::time::sleep(GAP).await;
                }
            };
            let switching = async {
                eventually("the worker is busy", || async {
                    sandbox.ledger_total().await > 3
                })
                .await;
                overrides_switch(server, sandbox).await
            };
            tokio::select! {
                () = feeding => {}
                overrides = switching => overriding.extend(overrides.then_some(mode)),
            }
            // A message that had lost its only attempt would be missing.
            sandbox.until_count(ids.len() as i64, "ledger").await;
            running.stop().await;
            sandbox.assert_stored_exactly(ids).await;
        }

        let sandbox = &Sandbox::on_server(&admin, &app, 8).await;
        let relay = sandbox.builder().relay(sandbox.broker.clone());
        let running = relay.fast_polls().start().await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        for n in 0..300 {
            tx.publish("events", &n).delay(n * 3 * GAP).await.unwrap();
        }
        tx.commit().await.unwrap();
        eventually("the relay is busy", || async {
            sandbox.broker.queue_state("events").ready > 3
        })
        .await;
        overriding.extend(overrides_switch(server, sandbox).await.then_some("relay"));
        running.stop().await;
        assert_eq!(overriding, [""; 0]);
    }
}
