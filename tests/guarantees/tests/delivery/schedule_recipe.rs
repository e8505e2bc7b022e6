//! The guide's schedule settles every payment, and the test kit works beside it and sends its ticks.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, assert_in_guide, bill, order};
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::testing::{TestInbox, TestOutcome, tick};
use inbox_runtime::{BoxError, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

// From ../reference/cron.md:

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
    let nightly = Cron::new("settle", "0 3 * * *").time_zone("Europe/Berlin");
    inbox.source("nightly", nightly).register(settle::handler())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("schedule_recipe.rs"));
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

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_payment_that_its_tick_has_overtaken_is_settled_by_a_later_one() {
        const DAY: u64 = 24 * 60 * 60;
        let payments = "CREATE TABLE payments (paid_at timestamptz, settled boolean DEFAULT false)";
        let deployment = Deployment::new(payments).await;
        let sandbox = &deployment.sandbox;
        let pay = async |second: u64| {
            let insert = format!("INSERT INTO payments VALUES (to_timestamp({second}))");
            sandbox.run(&insert).await;
        };
        // A queue stands for the schedule, whose ticks depend on the time of day. Each replica sends every tick.
        let send_tick = |day| {
            let tick = tick("settle", UNIX_EPOCH + Duration::from_secs(day * DAY));
            sandbox.broker.publish_copies("nightly", tick, 2);
        };
        let replica = |inbox: InboxBuilder<Postgres>| {
            let inbox = inbox.source("nightly", sandbox.broker.queue("nightly"));
            inbox.register(settle::handler())
        };
        let settled = || sandbox.texts("SELECT settled::text FROM payments ORDER BY paid_at");

        for second in [100, DAY + 100, 3 * DAY + 100] {
            pay(second).await;
        }
        send_tick(1);
        deployment.run("payments", replica).await;
        assert_eq!(settled().await, ["true", "false", "false"]);

        // This payment was in a backlog at the first tick, and a long stop skips the second.
        pay(200).await;
        send_tick(3);
        deployment.finish(deployment.start(replica).await).await;
        assert_eq!(settled().await, ["true", "true", "true", "false"]);
    }
}
