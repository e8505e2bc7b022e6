//! Follows the guide's recipe for a renamed consumer whose source has a second one, with its own SQL.

use inbox_guarantees::accept_ids;
use inbox_guarantees::alerts::until_raised;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, bill, eventually, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/runbooks/renaming.md");

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn before(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "invoices", on = ["OrderPlaced", "Refunded"])]
async fn renamed(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    before(order, tx, id).await
}

#[inbox_handler(consumer = "invoices", on = "OrderPlaced")]
async fn rolled_back(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    before(order, tx, id).await
}

#[inbox_handler(consumer = "billing", on = ["OrderPlaced", "Refunded"])]
async fn old_name(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    before(order, tx, id).await
}

#[inbox_handler(consumer = "audit", on = "OrderPlaced")]
async fn audit(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

fn reading(sandbox: &Sandbox<Postgres>, queue: &str) -> InboxBuilder<Postgres> {
    let builder = sandbox.builder().fast_polls();
    builder.source("orders", sandbox.broker.queue(queue))
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_without_a_consumer_run_under_only_one_name() {
    follow_the_recipe(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_the_new_name_declines_after_a_rollback_run_under_the_old_name() {
    follow_the_recipe(true).await;
}

async fn follow_the_recipe(rolls_back: bool) {
    let (_, recipe) = GUIDE.split_once("was renamed without step 1").unwrap();
    let sql = Vec::from_iter(recipe.split("```").filter_map(|it| it.strip_prefix("sql")));
    let [unfinished, of_others, delete] = sql[..] else {
        panic!("{sql:?}");
    };
    let sandbox = Postgres::fresh(16).await;
    let until_zero =
        async |query| eventually(query, || async { sandbox.number(query).await == 0 }).await;
    let service = || reading(&sandbox, "orders").register(audit::handler());
    let ids = Vec::from_iter((0..20).map(|number| format!("refund-{number}")));
    let running = service().register(before::handler()).start().await;
    for id in &ids {
        sandbox.deliver(order(id).message_type("Refunded")).await;
    }
    running.stop().await;

    let mut running = service().register(renamed::handler()).start().await;
    let admin = sandbox.admin().await;
    if rolls_back {
        // This keeps the new name's copies waiting until the rollback.
        admin.pause("invoices").await.unwrap();
        until_raised(&running.monitor(), AlertKind::Paused).await;
    }
    let (letters, all) = (admin.dead_letters(), Filter::new().all_consumers());
    assert_eq!(letters.replay_all(&all, drop).await.unwrap().changed, 20);
    if rolls_back {
        sandbox
            .until_count(20, "inbox_messages WHERE consumer_name = 'invoices'")
            .await;
        running.stop().await;
        admin.resume("invoices").await.unwrap();
        running = service().register(rolled_back::handler()).start().await;
    }
    until_zero(of_others).await;
    sandbox.run(delete).await;
    let separate = || reading(&sandbox, "empty").register(old_name::handler());
    accept_ids(&admin, &separate().build().await.unwrap_err()).await;
    let separate = separate().start().await;
    until_zero(unfinished).await;
    sandbox.until_count(0, "inbox_messages").await;
    separate.stop().await;
    running.stop().await;
    sandbox.assert_stored_exactly(ids).await;
}
