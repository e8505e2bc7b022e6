//! A loan works wherever the application gets a transaction.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, environment, order,
};
use inbox_lend::lend;
use inbox_runtime::extract::Attempt;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::{Batch, HandlerError, InboxBuilder, MessageId, Steps, Tx, inbox_handler};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection as _, PgPool, Postgres};

use crate::support::{Result, connect, foreign, run, write};

/// Commits a ledger row in a transaction of the driver.
async fn book(tx: &mut Tx<Postgres>, entry: &str) -> Result {
    lend(tx, async |url| {
        let mut conn = connect(&url).await?;
        let mut own = conn.begin().await?;
        write(&mut *own, entry).await?;
        own.commit().await.map_err(foreign)
    })
    .await
}

/// Fails the first attempt of the message `flaky`, after its write.
async fn book_once(tx: &mut Tx<Postgres>, id: &MessageId, attempt: Attempt) -> Result {
    book(tx, id.as_str()).await?;
    match (id.as_str(), attempt.0) {
        ("flaky", 1) => Err("not yet".into()),
        _ => Ok(()),
    }
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn stored(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result {
    book_once(tx, &id, attempt).await
}

#[inbox_handler(consumer = "billing", messages_per_transaction = 8)]
async fn shared(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result {
    book_once(tx, &id, attempt).await
}

#[inbox_handler(consumer = "billing")]
async fn with_step(
    _order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result {
    steps.run("call", async |key| Result::Ok(key)).await?;
    book_once(&mut *steps.begin().await, &id, attempt).await
}

#[inbox_handler(consumer = "billing", batch(max = 8))]
async fn batched(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result {
    for order in orders.iter() {
        book(tx, order.id().as_str()).await?;
    }
    Ok(())
}

#[inbox_handler(consumer = "billing", isolation = "repeatable read")]
async fn publishing(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result {
    tx.publish("events", "before").await?;
    lend(tx, async |url| {
        run(
            &mut connect(&url).await?,
            "BEGIN ISOLATION LEVEL REPEATABLE READ; ROLLBACK",
        )
        .await
    })
    .await?;
    book_once(tx, &id, attempt).await?;
    tx.publish("events", "after").await?;
    Ok(())
}

async fn assert_each_effect_once(sandbox: &Sandbox<Postgres>, inbox: InboxBuilder<Postgres>) {
    for id in ["a", "flaky", "b", "a", "flaky"] {
        sandbox.publish(order(id));
    }
    let running = inbox.fast_retries().fast_polls().start().await;
    sandbox.until_acked().await;
    sandbox.until_count(3, "inbox_processed_messages").await;
    running.stop().await;
    let mut ledger = sandbox.ledger().await;
    ledger.sort();
    assert_eq!(ledger, ["a", "b", "flaky"]);
}

#[tokio::test]
async fn each_kind_of_handler_takes_effect_once() {
    for handler in [
        stored::handler(),
        shared::handler(),
        with_step::handler(),
        batched::handler(),
    ] {
        let sandbox = Postgres::fresh(10).await;
        assert_each_effect_once(&sandbox, sandbox.inbox().register(handler)).await;
    }
}

#[tokio::test]
async fn a_handler_behind_a_pooler_publishes_before_and_after_its_loans() {
    let sandbox = Postgres::fresh(1).await;
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pool = PgPool::connect_lazy_with(
        pooler.database(sandbox.pool.connect_options().get_database().unwrap()),
    );
    let inbox = sandbox.inbox_on(pool).behind_transaction_pooler();
    assert_each_effect_once(&sandbox, inbox.register(publishing::handler())).await;
    assert_eq!(sandbox.count("inbox_outbox").await, 6);
}

async fn choose_tenant(mut call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>> {
    lend(call.tx(), async |url| {
        run(&mut connect(&url).await?, "SET LOCAL app.tenant = 'acme'").await
    })
    .await?;
    call.run().await
}

#[inbox_handler(consumer = "billing")]
async fn rejecting(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result {
    book(tx, "handler").await?;
    Err(HandlerError::reject("never"))
}

async fn record_tenant(_failed: FailedMessage<'_>, tx: &mut Tx<Postgres>) -> Result {
    let insert = "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, current_setting('app.tenant'))";
    lend(tx, async |url| run(&mut connect(&url).await?, insert).await).await
}

#[tokio::test]
async fn middleware_and_the_dead_letter_hook_can_lend() {
    let sandbox = Postgres::fresh(10).await;
    let handler = rejecting::handler()
        .middleware(choose_tenant)
        .dead_letter_hook(record_tenant);
    let running = sandbox
        .inbox()
        .circuit_breaker(None)
        .register(handler)
        .start()
        .await;
    sandbox.deliver(order("m")).await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["acme"]);
}
