//! The parts of a consumer's record that protect its claims.
//!
//! | consumer | record |
//! |---|---|
//! | `billing` | its handler, and the new name `invoices`, which an operator has accepted but which has not started |
//! | `settlement` | the id rule of a daily schedule, whose first two ticks have claims |
//! | `archive` | a watermark, from the purge of the claim of `purged-1` |
//! | `replicated` | a closed circuit breaker, a reset retention, and on PostgreSQL the standbys that it waits for |
//!
//! The rows name the function `charge` by its path, so **it cannot change its name, its module or its tier**.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Retention;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler, migrate};

use super::{claims, load_frozen_rows};

/// Returns the handler of a consumer. Blocks are no part of a path, so all uses in one function are the same handler.
macro_rules! charge_as {
    ($consumer:tt) => {{
        #[inbox_handler(consumer = $consumer)]
        async fn charge(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            Ok(Db::bill(tx, &order, id.as_str()).await?)
        }
        charge::handler()
    }};
}

on_each_database_tiered!(
    fn handlers() -> [HandlerFn<Db>; 3] {
        [
            charge_as!("other"),
            charge_as!("invoices"),
            charge_as!("billing"),
        ]
    }

    #[inbox_handler(consumer = "archive", created_at = "header:created-at")]
    async fn archive(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        Ok(Db::bill(tx, &order, id.as_str()).await?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_records_still_protect_their_claims_after_an_upgrade() {
        let sandbox = &Db::fresh(10).await;
        load_frozen_rows(sandbox, "records").await;
        migrate(&sandbox.pool).await.unwrap();
        let inbox = |handler| {
            let builder = sandbox.inbox().register(handler);
            builder.retention(Retention::default().purge(None))
        };

        let [other, invoices, billing] = handlers();
        let refused = inbox(other).build().await.unwrap_err().to_string();
        assert!(refused.contains("`billing`"), "{refused}");
        inbox(invoices).build().await.unwrap();
        // The old name can still start, for a rollback.
        let running = inbox(billing).start().await;
        sandbox.deliver(order("paid-1")).await;
        running.stop().await;

        let running = inbox(archive::handler()).start().await;
        let purged = order("purged-1").header("created-at", "2025-01-01T00:00:00Z");
        sandbox.deliver(purged).await;
        running.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["late"]);
        assert_eq!(sandbox.ledger().await, [""; 0]);

        let (admin, schedule) = (sandbox.admin().await, Filter::new().consumer("settlement"));
        admin.purge(&schedule, drop).await.unwrap();
        assert_eq!(
            claims(sandbox, "settlement").await,
            ["settle@2025-01-02T00:00Z"]
        );

        let records = admin.consumers().await.unwrap();
        let replicated = records.iter().find(|it| it.name == "replicated").unwrap();
        assert_eq!(
            replicated.standbys.is_some(),
            <Db as sqlx::Database>::NAME == "PostgreSQL"
        );
    }
);
