//! The test kit works beside the guide's schedule, and sends its ticks.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, bill, order};
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::testing::{TestInbox, TestOutcome, tick};
use inbox_runtime::{BoxError, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

#[rustfmt::skip]
#[inbox_handler(consumer = "settlement", from = "nightly", mode = "stored", timeout = "20m")]
async fn settle(tick: Tick, tx: &mut Tx<Postgres>) -> Result<(), BoxError> {
    sqlx::query("UPDATE payments SET settled = true WHERE NOT settled AND paid_at < to_timestamp($1)")
        .bind(tick.at.duration_since(UNIX_EPOCH)?.as_secs_f64())
        .execute(&mut *tx)
        .await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    let nightly = Cron::new("settle", "0 3 * * *")
        .time_zone("Europe/Berlin")
        .catch_up(Duration::from_hours(12));
    inbox.source("nightly", nightly).register(settle::handler())
}

#[test]
fn the_guide_has_this_code() {
    let guide = include_str!("../../../../inbox-runtime/docs/guide/sources.md");
    let items = include_str!("schedule_recipe.rs").split("\n\n");
    for item in items.skip(3).take_while(|it| !it.starts_with("#[test]")) {
        let item = item.trim_start_matches("#[rustfmt::skip]\n");
        assert!(guide.contains(item), "the guide differs from:\n{item}");
    }
}

#[inbox_handler(consumer = "billing", from = "orders")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "cleaning", from = "hourly")]
async fn clean(_: Tick, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    sqlx::query("DELETE FROM payments").execute(tx).await?;
    Ok(())
}

/// Starts an inbox with a queue and two schedules. None of its handlers has `on`.
async fn start(sandbox: &Sandbox<Postgres>) -> TestInbox<'_, Postgres> {
    let payments = "CREATE TABLE payments AS \
        SELECT to_timestamp(second) AS paid_at, false AS settled FROM unnest(ARRAY[100, 300]) AS second";
    sandbox.run(payments).await;
    TestInbox::start(&sandbox.pool, |inbox| {
        configure(inbox)
            .source("orders", sandbox.broker.queue("orders"))
            .source("hourly", Cron::new("clean", "@hourly"))
            .register(charge::handler())
            .register(clean::handler())
    })
    .await
}

#[tokio::test]
async fn messages_and_ticks_reach_only_the_handlers_of_their_own_source() {
    let sandbox = Postgres::fresh(4).await;
    let inbox = start(&sandbox).await;
    let settle_at = |millis| tick("settle", UNIX_EPOCH + Duration::from_millis(millis));

    assert_eq!(inbox.deliver(order("m-1")).await, TestOutcome::Processed);
    let (first, again) = (settle_at(200_000), settle_at(200_900));
    assert_eq!(first.id.as_deref(), Some("settle@1970-01-01T00:03:20Z"));
    assert_eq!(inbox.deliver(first).await, TestOutcome::Processed);
    assert_eq!(inbox.deliver(again).await, TestOutcome::Duplicate);

    assert_eq!(sandbox.ledger().await, ["m-1"]);
    let settled = "SELECT settled::text FROM payments ORDER BY paid_at";
    assert_eq!(sandbox.texts(settled).await, ["true", "false"]);
}

#[tokio::test]
#[should_panic(expected = "no schedule is named `nightly`")]
async fn a_tick_with_the_name_of_its_source_is_refused() {
    let sandbox = Postgres::fresh(4).await;
    let inbox = start(&sandbox).await;
    inbox.deliver(tick("nightly", UNIX_EPOCH)).await;
}
