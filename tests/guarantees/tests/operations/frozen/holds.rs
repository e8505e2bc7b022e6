//! The holds on claims: the report `holds`, and the pauses that it refers to.
//!
//! Each consumer has a retention of two days, and processed `day-0` and `day-3` on those days. All were stopped or
//! paused on day 3. The two that came back on day 6 processed `day-6`, and were stopped again.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Retention;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler, migrate};

use super::service::book;
use super::{claims, load_frozen_rows, sorted_ledger};

/// The claims of each consumer that survive a purge, on any later day.
const HELD: [(&str, &[&str]); 6] = [
    ("stopped", &["day-3"]),
    ("paused", &["day-3"]), // without reports, so only its pause holds them
    ("catching_up", &["day-3", "day-6"]), // its backlog was unknown on day 6
    ("caught_up", &["day-6"]), // its queue was empty on day 6
    ("retired", &[]),       // stopped, and released by an operator
    ("released", &[]),      // still paused, and released by an operator
];

on_each_database_tiered!(
    #[inbox_handler(consumer = "catching_up", from = "catching_up")]
    async fn held(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("catching_up", &order, tx, &id).await
    }

    #[inbox_handler(consumer = "retired", from = "retired")]
    async fn freed(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("retired", &order, tx, &id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_held_claims_survive_a_purge_after_an_upgrade() {
        let sandbox = &Db::fresh(10).await;
        load_frozen_rows(sandbox, "holds").await;
        migrate(&sandbox.pool).await.unwrap();

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        admin.purge(&all, drop).await.unwrap();
        for (consumer, held) in HELD {
            assert_eq!(claims(sandbox, consumer).await, held, "{consumer}");
        }

        let mut builder = sandbox.builder();
        for queue in ["catching_up", "retired"] {
            builder = builder.source(queue, sandbox.broker.queue(queue));
            sandbox.broker.publish(queue, order("day-0"));
            sandbox.broker.publish(queue, order("day-3"));
        }
        let builder = builder.register(held::handler()).register(freed::handler());
        let running = builder
            .retention(Retention::default().purge(None))
            .start()
            .await;
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(
            sorted_ledger(sandbox).await,
            ["catching_up day-0", "retired day-0", "retired day-3"]
        );
    }
);
