//! Local destinations deliver from the outbox to the service's own handlers.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, Tx, inbox_handler,
};

const SENT: &str = "inbox_outbox WHERE status = 'sent'";
const UNFINISHED: &str = "inbox_messages WHERE status <> 'done'";

fn process<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    Inbox::builder(sandbox.lazy_pool(8)).fast_polls()
}

fn local<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    process(sandbox).source("booked", SourceConfig::local())
}

/// Publishes an order whose key is its destination.
async fn publish<Db: TestDatabase>(sandbox: &Sandbox<Db>, to: &str, id: &str, message_type: &str) {
    let mut tx = sandbox.pool.begin().await.unwrap();
    let message = tx.publish_bytes(to, order(id).payload).id(id).key(to);
    message.message_type(message_type).await.unwrap();
    tx.commit().await.unwrap();
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "Paid")]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "books", on = "Paid", mode = "stored", order_by = "key")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_running_relay_of_another_role_reaches_every_recorded_consumer() {
        let sandbox = &Db::fresh(4).await;
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        publish(sandbox, "events", "e-1", "Paid").await;
        sandbox.until_count(1, SENT).await;

        local(sandbox).build().await.unwrap();
        publish(sandbox, "booked", "m-1", "Paid").await;
        sandbox
            .until_count(1, "inbox_outbox WHERE failure LIKE '%no consumer%'")
            .await;
        let billing = || local(sandbox).register(inline::handler());
        billing().build().await.unwrap();
        sandbox.until_count(2, SENT).await;

        let books = || local(sandbox).register(stored::handler());
        books().build().await.unwrap();
        publish(sandbox, "booked", "unknown", "Refunded").await;
        publish(sandbox, "booked", "m-2", "Paid").await;
        sandbox.until_count(4, SENT).await;

        let outbox = sandbox.admin().await.outbox();
        assert!(
            outbox
                .unsubscribe("booked", "billing", "ada")
                .await
                .unwrap()
        );
        publish(sandbox, "booked", "m-3", "Paid").await;
        sandbox.until_count(5, SENT).await;
        relay.stop().await;

        let (billing, books) = (billing().start().await, books().start().await);
        sandbox.until_count(0, UNFINISHED).await;
        tokio::join!(billing.stop(), books.stop());
        let mut ledger = sandbox.ledger().await;
        ledger.sort();
        assert_eq!(ledger, ["m-1", "m-2", "m-2", "m-3"]);
        assert_eq!(sandbox.dead_letters().await, ["unknown_type"]);
        assert_eq!(sandbox.broker.queue_state("booked").ready, 0);
    }

    #[inbox_handler(consumer = "billing", on = "Refunded")]
    async fn refund(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_older_version_leaves_a_new_type_until_no_version_takes_it() {
        let sandbox = &Db::fresh(4).await;
        let billing = || local(sandbox).register(inline::handler());
        let newer = || billing().register(refund::handler());
        newer().build().await.unwrap();
        let old = billing().start().await;
        publish(sandbox, "booked", "m-1", "Refunded").await;
        publish(sandbox, "booked", "m-2", "Paid").await;
        sandbox
            .until_count(1, "inbox_messages WHERE delayed_since IS NOT NULL")
            .await;
        old.stop().await;
        let new = newer().start().await;
        sandbox.until_count(2, "ledger").await;
        new.stop().await;

        let expired = r#"{"booked":{"is_local":true,"consumers":{"billing":{"Refunded":0}}}}"#;
        sandbox
            .run(&format!(
                "UPDATE inbox_relay SET destinations = '{expired}'"
            ))
            .await;
        let old = billing().start().await;
        publish(sandbox, "booked", "m-3", "Refunded").await;
        sandbox.until_count(1, "inbox_dead_letters").await;
        old.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_instances_keep_the_order_of_a_key_whose_head_was_canceled() {
        let sandbox = &Db::fresh(4).await;
        let books = || local(sandbox).register(stored::handler());
        books().build().await.unwrap();
        let ids = Vec::from_iter((0..8).map(|n| format!("m-{n}")));
        for id in &ids {
            publish(sandbox, "booked", id, "Paid").await;
        }
        let relay = local(sandbox).start().await;
        sandbox.until_count(8, SENT).await;
        relay.stop().await;
        assert_eq!(
            sandbox
                .count("inbox_messages WHERE status = 'pending'")
                .await,
            1
        );
        let head = sandbox.number("SELECT min(id) FROM inbox_messages").await;
        sandbox
            .admin()
            .await
            .messages()
            .dead_letter(head, "ada")
            .await
            .unwrap();

        let (one, other) = (books().start().await, books().start().await);
        sandbox.until_count(0, UNFINISHED).await;
        tokio::join!(one.stop(), other.stop());
        assert_eq!(sandbox.ledger().await, ids[1..]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_local_write_is_retried_and_does_not_hold_up_the_broker() {
        let sandbox = &Db::fresh(4).await;
        let billing = || local(sandbox).register(inline::handler());
        billing().build().await.unwrap();
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        sandbox
            .run("ALTER TABLE inbox_messages RENAME TO away")
            .await;
        publish(sandbox, "booked", "m-1", "Paid").await;
        publish(sandbox, "events", "e-1", "Paid").await;
        sandbox.until_count(1, SENT).await;
        sandbox
            .run("ALTER TABLE away RENAME TO inbox_messages")
            .await;
        sandbox.until_count(2, SENT).await;

        let billing = billing().start().await;
        sandbox.until_count(0, UNFINISHED).await;
        tokio::join!(relay.stop(), billing.stop());
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.broker.queue_state("events").ready, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_destination_moves_to_a_broker_without_doubling_a_message() {
        let sandbox = &Db::fresh(4).await;
        let old = local(sandbox).register(inline::handler()).start().await;
        // This version has no broker, so the first message must wait without holding up the second.
        publish(sandbox, "events", "e-1", "Paid").await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        let message = tx.publish_bytes("booked", order("m-1").payload).id("m-1");
        message
            .message_type("Paid")
            .delay(Duration::from_millis(1))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        sandbox.until_count(1, "ledger").await;
        let outbox = sandbox.admin().await.outbox();
        outbox.resend(&Filter::new(), "ada", drop).await.unwrap();
        sandbox.until_count(1, SENT).await;
        old.stop().await;

        let queue = SourceConfig::new(sandbox.broker.queue("booked"));
        let new = process(sandbox)
            .source("booked", queue.id([Place::CloudEventId, Place::IdProperty]))
            .register(inline::handler())
            .relay(sandbox.broker.clone())
            .start()
            .await;
        publish(sandbox, "booked", "m-2", "Paid").await;
        sandbox.until_count(3, SENT).await;
        assert!(outbox.set_local("booked", false, "ada").await.unwrap());
        publish(sandbox, "booked", "m-1", "Paid").await;
        eventually("the copy is acked", || async { sandbox.acks("m-1") == 1 }).await;
        sandbox.until_count(0, UNFINISHED).await;
        new.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
        assert_eq!(sandbox.acks("m-2"), 0);
        assert_eq!(sandbox.broker.queue_state("events").ready, 1);
    }
);

mod restarts {
    use super::*;

    on_each_database_tiered!(
        #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
        async fn stored(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn aborted_instances_and_resends_keep_each_message_once_and_in_order() {
            let sandbox = &Db::fresh(4).await;
            let books = || {
                local(sandbox)
                    .register(stored::handler())
                    .lease(Duration::from_secs(2))
            };
            let (steady, outbox) = (books().start().await, sandbox.admin().await.outbox());
            let ids = Vec::from_iter((0..45).map(|n| format!("m-{n}")));
            for ids in ids.chunks(15) {
                let other = Box::pin(books().build()).await.unwrap();
                let other = tokio::spawn(other.run_until(std::future::pending::<()>()));
                for id in ids {
                    publish(sandbox, "booked", id, "Paid").await;
                }
                other.abort();
                outbox.resend(&Filter::new(), "ada", drop).await.unwrap();
            }
            sandbox.until_count(45, SENT).await;
            sandbox.until_count(0, UNFINISHED).await;
            steady.stop().await;
            assert_eq!(sandbox.ledger().await, ids);
        }
    );
}
