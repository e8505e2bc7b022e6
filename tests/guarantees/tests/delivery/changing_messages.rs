//! The guide's recipe for changing a message's shape.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, assert_in_guide};
use inbox_runtime::admin::{AdminError, Filter};
use inbox_runtime::{Envelope, InboxBuilder, Tx, inbox_handler};
use sqlx::Postgres;

// From formats.md:

#[derive(serde::Deserialize)]
struct OrderV1 {
    #[serde(alias = "amount")] // an earlier name
    cents: i64,
}

#[derive(serde::Deserialize)]
struct OrderV2 {
    lines: Vec<i64>,
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge_v1(order: OrderV1, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let lines = vec![order.cents];
    charge(OrderV2 { lines }, tx).await
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced.v2")]
async fn charge(order: OrderV2, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO charges SELECT unnest($1::bigint[])");
    insert.bind(order.lines).execute(tx).await?;
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("changing_messages.rs"));
}

fn sent(id: &str, kind: &str, body: &'static str) -> Envelope {
    Envelope::new(body).id(id).message_type(kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_shapes_are_charged_once_even_if_the_new_one_arrives_before_its_handler() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run("CREATE TABLE charges (cents bigint)").await;
    let old_version = || sandbox.inbox().fast_polls().register(charge_v1::handler());
    let renamed = sent("m-1", "OrderPlaced", r#"{"amount":1}"#);
    let extended = sent("m-2", "OrderPlaced", r#"{"cents":10,"coupon":"XMAS"}"#);
    let early = sent("m-3", "OrderPlaced.v2", r#"{"lines":[100,1000]}"#);
    let total = || sandbox.number("SELECT sum(cents)::bigint FROM charges");

    let running = old_version().start().await;
    for message in [&renamed, &extended, &early] {
        sandbox.deliver(message.clone()).await;
    }
    running.stop().await;
    assert_eq!(total().await, 11);
    assert_eq!(
        sandbox
            .count("inbox_dead_letters WHERE reason = 'unknown_type'")
            .await,
        1
    );

    // The new handler needs no operator's approval, and finds the consumer's claims.
    let running = old_version().register(charge::handler()).start().await;
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.dead_letters().replay_all(&all, drop).await.unwrap();
    sandbox.until_count(4, "charges").await;
    for copy in [renamed, extended, early] {
        sandbox.deliver(copy).await;
    }
    running.stop().await;
    assert_eq!(total().await, 1111);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_purge_the_replay_needs_force_and_still_skips_a_processed_copy() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run("CREATE TABLE charges (cents bigint)").await;
    let old_version = || sandbox.inbox().fast_polls().register(charge_v1::handler());
    let expired = sent("m-1", "OrderPlaced", r#"{"cents":1}"#);
    let early = sent("m-2", "OrderPlaced.v2", r#"{"lines":[10]}"#);
    let repeated = sent("m-3", "OrderPlaced.v2", r#"{"lines":[100]}"#);
    let total = || sandbox.number("SELECT sum(cents)::bigint FROM charges");

    let running = old_version().start().await;
    for message in [expired, early, repeated.clone()] {
        sandbox.deliver(message).await;
    }
    running.stop().await;

    // An unrelated claim expires while the dead letters wait for the deploy.
    let age = "UPDATE inbox_processed_messages SET received_at = now() - interval '16 days';
        UPDATE inbox_dead_letters SET first_failed_at = now() - interval '1 hour'";
    sandbox.run(age).await;
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.purge(&all, drop).await.unwrap();
    assert_eq!(sandbox.claims_total().await, 0);

    let running = old_version().register(charge::handler()).start().await;
    let letters = admin.dead_letters();
    let report = letters.replay_all(&all, drop).await.unwrap();
    assert_eq!(report.errors.len(), 2, "{report:?}");
    for (_, error) in &report.errors {
        assert!(matches!(error, AdminError::NeedsForce { .. }), "{error}");
    }
    sandbox.deliver(repeated).await;
    assert_eq!(total().await, 101);

    let report = letters.force_replay_all(&all, drop).await.unwrap();
    assert_eq!(report.changed, 2, "{report:?}");
    let unfinished = "inbox_messages WHERE status <> 'done'";
    sandbox.until_count(0, unfinished).await;
    running.stop().await;
    assert_eq!(total().await, 111);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backlog_that_both_versions_share_is_charged_once_after_the_replay() {
        let deployment = Deployment::new("CREATE TABLE charges (cents bigint)").await;
        let sandbox = &deployment.sandbox;
        for n in (0..15).chain(0..15) {
            sandbox.publish(sent(&format!("old-{n}"), "OrderPlaced", r#"{"cents":1}"#));
            sandbox.publish(sent(
                &format!("new-{n}"),
                "OrderPlaced.v2",
                r#"{"lines":[100]}"#,
            ));
        }
        let old_version = |inbox: InboxBuilder<Postgres>| {
            let inbox = inbox.source("orders", sandbox.broker.queue("orders"));
            inbox.register(charge_v1::handler())
        };
        let new_version = |inbox| old_version(inbox).register(charge::handler());
        let mut is_new = true;
        let one_of_each = |inbox| {
            is_new = !is_new;
            if is_new {
                new_version(inbox)
            } else {
                old_version(inbox)
            }
        };
        deployment.run("charges", one_of_each).await;
        assert!(
            sandbox
                .dead_letters()
                .await
                .contains(&"unknown_type".to_owned())
        );

        let replicas = deployment.start(new_version).await;
        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        admin.dead_letters().replay_all(&all, drop).await.unwrap();
        deployment.finish(replicas).await;
        assert_eq!(sandbox.number("SELECT sum(cents) FROM charges").await, 1515);
    }
}
