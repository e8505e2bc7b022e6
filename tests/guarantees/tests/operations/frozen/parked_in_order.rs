//! The rows of inline messages that were parked with their ordering key, which have `is_stored = 2`.
//!
//! They are format 1, but version 0.1 never wrote them. All have the same key: `done-1` was processed, `dead-1` was
//! rejected, `head-1` waits for a retry, and `waiting-1` and `waiting-2` wait behind it.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered, order,
};
use inbox_runtime::admin::{Filter, ReplayOutcome, RerunRequest};
use inbox_runtime::config::Retention;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler, migrate};

use super::load_frozen_rows;

async fn upgrade_and_process<Db: TestDatabase>(handler: HandlerFn<Db>) {
    let sandbox = &Db::fresh(10).await;
    load_frozen_rows(sandbox, "parked-in-order").await;
    migrate(&sandbox.pool).await.unwrap();

    let (admin, all) = (sandbox.admin().await, Filter::new().consumer("billing"));
    let (messages, letters) = (admin.messages(), admin.dead_letters());
    let request = RerunRequest::new("ticket-1", "the VAT was wrong");
    let rerun = messages.rerun(&all, request, drop).await.unwrap();
    assert_eq!(rerun.queued, 0, "a parked message cannot be rerun");
    messages.retry_now(&all, drop).await.unwrap();
    // The replay goes first and is rejected again.
    let letter = letters.list(&all).await.unwrap().entries[0].id;
    letters.replay(letter).await.unwrap_err();
    let forced = letters.force_replay(letter).await.unwrap();
    assert_eq!(forced, ReplayOutcome::Queued);

    // The new message must wait for the rows, and the others are duplicates.
    for id in ["new-1", "waiting-2", "waiting-1", "head-1", "done-1"] {
        sandbox.publish(order(id).key("acc-1"));
    }
    // Without a purge, the rows can be of any age.
    let builder = sandbox.inbox().retention(Retention::default().purge(None));
    let running = builder.register(handler).fast_polls().start().await;
    sandbox.until_acked().await;
    let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
    sandbox.until_count(0, unfinished).await;
    running.stop().await;

    assert_eq!(
        sandbox.ledger().await,
        ["head-1", "waiting-1", "waiting-2", "new-1"]
    );
    let open = letters.list(&all).await.unwrap().entries;
    assert_eq!(Vec::from_iter(open.iter().map(|it| it.id)), [letter]);
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", order_by = "key", after_dead_letter = "continue")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "dead-1" {
            return Err(HandlerError::reject("no"));
        }
        Ok(Db::bill(tx, &order, id.as_str()).await?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_are_processed_in_order_after_an_upgrade() {
        upgrade_and_process::<Db>(charge::handler()).await;
    }
);
