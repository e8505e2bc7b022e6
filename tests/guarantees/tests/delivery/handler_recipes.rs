//! The guide's short handlers, hooks and middleware write the right rows in two replicas, and through an outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{OrderPlaced, assert_in_guide, bill, eventually, order};
use inbox_runtime::config::CircuitBreaker;
use inbox_runtime::extract::Tenant;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::testing::message;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};
use sqlx::Postgres;

// From handlers.md:

#[rustfmt::skip]
async fn try_to_add_receipt(tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let mut savepoint = tx.savepoint().await?;
    match sqlx::query("INSERT INTO receipts (id) VALUES (1)").execute(&mut *savepoint).await {
        Ok(_) => savepoint.release().await?, // keeps the change
        Err(sqlx::Error::Database(error)) if error.is_unique_violation() => {
            savepoint.rollback().await?; // undoes only this statement
        }
        Err(error) => return Err(error), // after a deadlock or a timeout, the receipt is still missing
    }
    Ok(())
}

// End of the guide's code.

// From failures.md:

#[rustfmt::skip]
#[inbox_handler(consumer = "stock", max_attempts = 20, retry(max_delay = "1h"))]
async fn reserve(article: String, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let left: Option<i64> = sqlx::query_scalar("UPDATE stock SET n = n - 1 WHERE article = $1 RETURNING n")
        .bind(article)
        .fetch_optional(&mut *tx)
        .await?;
    match left {
        None => Err(HandlerError::reject("no such article")),
        Some(..0) => Err(HandlerError::retry_after(Duration::from_secs(600), "out of stock")),
        Some(_) => Ok(()),
    }
}

#[rustfmt::skip]
async fn mark_failed(failed: FailedMessage<'_>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let order_id: i64 = failed.decode()?;
    // The order may have been paid or canceled while this message waited.
    let update = sqlx::query("UPDATE orders SET status = 'failed' WHERE id = $1 AND status = 'pending'");
    if update.bind(order_id).execute(&mut *tx).await?.rows_affected() > 0 {
        tx.publish("failed-orders", &order_id).await?;
    }
    Ok(())
}

#[rustfmt::skip]
fn configure(builder: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    builder.register(charge::handler().dead_letter_hook(mark_failed)).circuit_breaker(CircuitBreaker::default())
}

// End of the guide's code.

// From ../reference/middleware.md:

#[rustfmt::skip]
async fn with_tenant(mut call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
    let tenant = call.extract::<Tenant>()?;
    sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(tenant.as_str()).execute(call.tx()).await?;
    call.run().await
}

#[rustfmt::skip]
async fn audit(call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
    let (messages, failed) = (call.messages(), call.is_dead_letter_hook());
    let mut handled = call.run().await?;
    for message in messages {
        let insert = sqlx::query("INSERT INTO audit (message_id, failed) VALUES ($1, $2)");
        insert.bind(message.id().as_str()).bind(failed).execute(handled.tx()).await?;
    }
    Ok(handled)
}

// End of the guide's code.

// From retention.md:

#[rustfmt::skip]
#[inbox_handler(consumer = "clicks", created_at = "id")] // the ids are UUIDv7s or ULIDs
async fn count(page: String, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
    sqlx::query("UPDATE pages SET clicks = clicks + 1 WHERE path = $1").bind(page).execute(&mut *tx).await?;
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("handler_recipes.rs"));
}

#[inbox_handler(consumer = "billing")]
async fn with_receipt(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(tries): State<Arc<AtomicU32>>,
) -> sqlx::Result<()> {
    let impatient = sqlx::query("SET LOCAL lock_timeout = '20ms'");
    impatient.execute(&mut *tx).await?;
    let added = try_to_add_receipt(tx).await;
    tries.fetch_add(1, Ordering::SeqCst);
    added?;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_skips_a_receipt_that_exists_but_not_one_that_timed_out() {
    let deployment = Deployment::new("CREATE TABLE receipts (id int PRIMARY KEY)").await;
    let (sandbox, tries) = (&deployment.sandbox, Arc::<AtomicU32>::default());
    let replicas = deployment.start(|inbox| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .state(Arc::clone(&tries))
            .register(with_receipt::handler())
    });
    let replicas = replicas.await;

    let mut migration = sandbox.pool.begin().await.unwrap();
    let lock = sqlx::query("LOCK receipts");
    lock.execute(&mut *migration).await.unwrap();
    sandbox.publish(order("m-1"));
    sandbox.publish(order("m-2"));
    let timed_out = || async { tries.load(Ordering::SeqCst) >= 2 };
    eventually("two inserts have timed out", timed_out).await;
    migration.commit().await.unwrap();
    deployment.finish(replicas).await;

    assert_eq!(sandbox.count("receipts").await, 1);
    assert_eq!(sandbox.ledger_total().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stock_is_never_oversold_and_the_other_reservations_wait_for_more() {
    let stock = "CREATE TABLE stock AS SELECT 'pen' AS article, 25::bigint AS n";
    let deployment = Deployment::new(stock).await;
    let sandbox = &deployment.sandbox;
    for n in (0..30).chain(0..30) {
        sandbox.publish(message(format!("m-{n}"), &"pen"));
    }
    let replicas = deployment.start(|inbox| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .register(reserve::handler())
    });
    let replicas = deployment.interrupt("stock", replicas).await;
    sandbox.until_acked().await;
    sandbox.until_count(25, "inbox_processed_messages").await;
    assert_eq!(sandbox.number("SELECT n FROM stock").await, 0);

    sandbox.run("UPDATE stock SET n = n + 100").await;
    eventually("the waiting reservations are made", || async {
        let make_due = "UPDATE inbox_messages SET next_attempt_at = now() \
            WHERE next_attempt_at > now() + interval '5 minutes'";
        sandbox.run(make_due).await;
        sandbox.claims_total().await == 30
    })
    .await;
    deployment.finish(replicas).await;
    assert_eq!(sandbox.number("SELECT n FROM stock").await, 95);
}

#[inbox_handler(consumer = "billing")]
async fn charge(_order_id: i64, _: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Err(HandlerError::reject("the card has expired"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_that_was_paid_while_its_charge_waited_is_not_marked_as_failed() {
    let orders = "CREATE TABLE orders AS \
        SELECT id::bigint, 'pending' AS status FROM generate_series(1, 30) AS id";
    let deployment = Deployment::new(orders).await;
    let sandbox = &deployment.sandbox;
    for id in (1..=30).chain(1..=30) {
        sandbox.publish(message(format!("m-{id}"), &id));
    }
    let pay_otherwise = "UPDATE orders SET status = 'paid' WHERE id % 3 = 0";
    sandbox.run(pay_otherwise).await;

    let replica = |inbox| configure(inbox).source("orders", sandbox.broker.queue("orders"));
    deployment.run("orders", replica).await;

    assert_eq!(sandbox.count("orders WHERE status = 'paid'").await, 10);
    assert_eq!(sandbox.count("orders WHERE status = 'failed'").await, 20);
    assert_eq!(sandbox.count("inbox_outbox").await, 20);
}

/// Rejects every fifth number.
#[inbox_handler(consumer = "notes")]
async fn note(number: i64, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let insert = sqlx::query("INSERT INTO notes VALUES (current_setting('app.tenant'), $1)");
    insert.bind(number).execute(tx).await?;
    if number % 5 == 0 {
        return Err(HandlerError::reject("a multiple of five"));
    }
    Ok(())
}

async fn do_nothing(_: FailedMessage<'_>, _: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_has_its_own_tenant_and_one_audit_row() {
    let tables = "CREATE TABLE notes (tenant text, number bigint);
        CREATE TABLE audit (message_id text, failed boolean)";
    let deployment = Deployment::new(tables).await;
    let sandbox = &deployment.sandbox;
    for n in (0..30).chain(0..30) {
        let tenant = format!("t{}", n % 3);
        sandbox.publish(message(format!("m-{n}"), &n).header("x-tenant", tenant));
    }
    let replica = |inbox: InboxBuilder<Postgres>| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .tenant("header:x-tenant")
            .middleware(with_tenant)
            .middleware(audit)
            .register(note::handler().dead_letter_hook(do_nothing))
            .circuit_breaker(None)
    };
    deployment.run("audit", replica).await;

    let notes = "SELECT concat(tenant, ' ', number) FROM notes ORDER BY number";
    let expected = (0..30).filter(|n| n % 5 != 0);
    let expected = Vec::from_iter(expected.map(|n| format!("t{} {n}", n % 3)));
    assert_eq!(sandbox.texts(notes).await, expected);
    let audited =
        "SELECT message_id || ' ' || failed FROM audit ORDER BY substr(message_id, 3)::int";
    let expected = Vec::from_iter((0..30).map(|n| format!("m-{n} {}", n % 5 == 0)));
    assert_eq!(sandbox.texts(audited).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn clicks_that_waited_for_a_week_are_counted_once() {
    let pages = "CREATE TABLE pages AS SELECT '/' AS path, 0 AS clicks";
    let deployment = Deployment::new(pages).await;
    let sandbox = &deployment.sandbox;
    let created = SystemTime::now() - Duration::from_hours(7 * 24);
    let millis = created.duration_since(UNIX_EPOCH).unwrap().as_millis();
    let (high, low) = (millis >> 16, millis & 0xffff);
    for n in (0..30).chain(0..30) {
        let uuid = format!("{high:08x}-{low:04x}-7000-8000-{n:012x}");
        sandbox.publish(message(uuid, &"/"));
    }
    let replica = |inbox: InboxBuilder<Postgres>| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .register(count::handler())
    };
    deployment.run("pages", replica).await;

    assert_eq!(sandbox.number("SELECT clicks FROM pages").await, 30);
}
