//! The three bugs of a hand-written consumer that the README names. Each test first shows the bug, and then gives the
//! same message to an inbox.

use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, order};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::{BoxError, Envelope, MessageId, Tx, inbox_handler};
use lapin::options::{BasicGetOptions, BasicNackOptions};
use sqlx::{PgConnection, PgPool, Postgres};

/// The usual consumer. Its caller acks the message if it returns `Ok`, and otherwise nacks it.
async fn by_hand(pool: &PgPool, id: &str, payload: &[u8]) -> Result<(), BoxError> {
    let mut tx = pool.begin().await?;
    let claim = sqlx::query(
        "INSERT INTO inbox_processed_messages (consumer_name, message_id) VALUES ('billing', $1) \
         ON CONFLICT DO NOTHING",
    );
    if claim.bind(id).execute(&mut *tx).await?.rows_affected() == 1 {
        book(&mut tx, serde_json::from_slice(payload)?, id).await?;
    }
    Ok(tx.commit().await?)
}

#[inbox_handler(consumer = "billing", max_attempts = 2)]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    book(tx, order, id.as_str()).await
}

async fn book(conn: &mut PgConnection, order: OrderPlaced, id: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)");
    insert
        .bind(order.account)
        .bind(order.amount)
        .bind(id)
        .execute(&mut *conn)
        .await?;
    // A statistic that nobody would fail an order for.
    let optional = sqlx::query("SELECT 100 / $1").bind(order.amount);
    optional.execute(conn).await.ok();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swallowed_error_turns_commit_into_a_rollback() {
    let sandbox = Postgres::fresh(10).await;
    let free = Envelope::new(r#"{"account":"acc-1","amount":0}"#).id("m-1");

    by_hand(&sandbox.pool, "m-1", &free.payload)
        .await
        .expect("COMMIT reports success");
    assert_eq!(sandbox.ledger_total().await, 0, "the acked order is lost");

    let running = sandbox
        .inbox()
        .fast_retries()
        .register(charge::handler())
        .start()
        .await;
    sandbox.deliver(free).await;
    sandbox
        .until_count(1, "inbox_dead_letters WHERE payload IS NOT NULL")
        .await;
    assert_eq!(running.monitor().total().processed, 0);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poison_message_is_redelivered_forever() {
    let (sandbox, queue) = (
        Postgres::fresh(10).await,
        TestQueue::new(QueueKind::Classic).await,
    );
    queue
        .publish(Envelope::new(r#"{"account":"acc-1"}"#).id("poison"))
        .await;
    queue.publish(order("m-2")).await;

    for _ in 0..100 {
        let getting = queue
            .channel
            .basic_get(queue.name.as_str().into(), BasicGetOptions::default());
        let delivery = getting.await.unwrap().unwrap().delivery;
        let id = delivery.properties.message_id().as_ref().unwrap().as_str();
        assert_eq!(id, "poison", "the order behind it never gets its turn");
        by_hand(&sandbox.pool, id, &delivery.data)
            .await
            .unwrap_err();
        let requeue = BasicNackOptions {
            requeue: true,
            multiple: false,
        };
        delivery.nack(requeue).await.unwrap();
    }

    let running = sandbox
        .builder()
        .source("orders", queue.source())
        .register(charge::handler())
        .start()
        .await;
    sandbox.until_count(1, "ledger WHERE msg_id = 'm-2'").await;
    sandbox
        .until_count(1, "inbox_dead_letters WHERE message_id = 'poison'")
        .await;
    running.stop().await;
    assert_eq!(queue.left().await, 0);
}

mod slow {
    use std::time::Duration;

    use inbox_guarantees::eventually;
    use inbox_guarantees::replication::{Cluster, Replication};
    use inbox_runtime::Inbox;

    use super::*;

    /// The first delivery's session ends while its commit waits for the standby, which makes its claim visible.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_duplicate_is_acked_before_its_claim_has_reached_the_standby() {
        let mut cluster = Cluster::start(Replication::Synchronous).await;
        let (pool, message) = (cluster.pool("by hand", 2), order("m-1"));
        let inbox = Inbox::builder(cluster.pool("inbox", 10))
            .fast_polls()
            .fast_retries();
        let inbox = inbox.source("orders", cluster.sandbox.broker.queue("orders"));
        let running = inbox.register(charge::handler()).start().await;
        running.until_ready().await;
        cluster.cut_link();
        let terminate = eventually("the commit waits for the standby", || async {
            let end = sqlx::query(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                 WHERE application_name = 'by hand' AND wait_event = 'SyncRep'",
            );
            end.fetch_optional(&cluster.admin).await.unwrap().is_some()
        });
        let (first, ()) = tokio::join!(by_hand(&pool, "m-1", &message.payload), terminate);
        first.expect_err("the first delivery is nacked");

        by_hand(&pool, "m-1", &message.payload)
            .await
            .expect("the redelivery is acked");
        cluster.sandbox.publish(message);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.sandbox.acks("m-1"), 0, "the inbox waits");

        // Only the inbox still has the message, so a ledger row on the new primary is its work.
        cluster.fail_over();
        cluster.sandbox.until_acked().await;
        assert_eq!(
            running.monitor().total().processed,
            1,
            "the first commit was lost"
        );
        running.stop().await;
        assert_eq!(cluster.sandbox.ledger_rows("m-1").await, 1);
    }
}
