//! The rows of messages that have left their ordering key, because their handlers returned `too_early`.
//!
//! The inline consumer `billing` and the stored consumer `books` each have `early-1`, which waits for a later message
//! with its key. In `billing`, it was already parked with that key, so its row has `is_stored = 2`.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Retention;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler, migrate};

use super::service::book;
use super::{load_frozen_rows, sorted_ledger};

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", order_by = "key")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        book("billing", &order, tx, &id).await
    }

    #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
    async fn post(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        book("books", &order, tx, &id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_later_message_still_passes_them_after_an_upgrade() {
        let sandbox = &Db::fresh(10).await;
        load_frozen_rows(sandbox, "too-early").await;
        let later = Db::in_seconds(3600);
        let delay = format!("UPDATE inbox_messages SET next_attempt_at = {later}");
        sandbox.run(&delay).await;
        migrate(&sandbox.pool).await.unwrap();

        let builder = sandbox.inbox().retention(Retention::default().purge(None));
        let builder = builder
            .register(charge::handler())
            .register(post::handler());
        let running = builder.fast_polls().start().await;
        sandbox.deliver(order("later-1").key("a")).await;
        sandbox.until_count(2, "ledger").await;
        assert_eq!(
            sorted_ledger(sandbox).await,
            ["billing later-1", "books later-1"]
        );

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        admin.messages().retry_now(&all, drop).await.unwrap();
        let unfinished = "inbox_messages WHERE status <> 'done'";
        sandbox.until_count(0, unfinished).await;
        sandbox.deliver(order("early-1").key("a")).await;
        sandbox.until_count(0, unfinished).await;
        running.stop().await;
        assert_eq!(
            sorted_ledger(sandbox).await,
            [
                "billing early-1",
                "billing later-1",
                "books early-1",
                "books later-1"
            ]
        );
    }
);
