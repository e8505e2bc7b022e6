//! An outbox row has its tenant, whether it was inherited or set, and wherever it was published.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, on_each_database, order};
use inbox_runtime::admin::{AdminError, Filter, OutboxState};
use inbox_runtime::extract::Tenant;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Place, Tx, inbox_handler};

use crate::post::Fault;
use crate::producer::Producer;

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn transfer(_: OrderPlaced, tx: &mut Tx<Db>) -> sqlx::Result<()> {
        tx.publish("events", "debited").key("1001").await?;
        tx.publish("events", "credited")
            .key("1001")
            .header("x-tenant", "globex")
            .await?;
        tx.publish("events", "fee")
            .key("1001")
            .tables(&Tables::default())
            .tenant(&Tenant::new("bank").unwrap())
            .await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tenant_header_that_was_set_outside_a_handler_counts_for_deduplication() {
        let producer = Producer::<Db>::new().await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        for name in ["acme", "globex"] {
            tx.publish("events", name)
                .id("order-1001")
                .header("x-tenant", name)
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();
        let running = producer
            .relay()
            .tenant(Place::header("x-tenant"))
            .start()
            .await;
        producer.until_rows(2, "status = 'sent'").await;
        running.stop().await;
        let arrived = producer.post.arrived();
        assert_ne!(arrived[0].1.deduplication_id, arrived[1].1.deduplication_id);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ordering_keys_and_erasing_apply_within_a_tenant() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["debited"], Fault::Invalid);
        producer
            .sandbox
            .publish(order("m-1").header("x-tenant", "acme"));
        let inbox = producer
            .inbox()
            .tenant(Place::header("x-tenant"))
            .register(transfer::handler());
        let running = inbox.relay(producer.post.clone()).start().await;
        producer.sandbox.until_acked().await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        for name in ["acme", "globex"] {
            tx.publish("events", name)
                .key("1001")
                .tenant(&Tenant::new(name).unwrap())
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();
        producer.until_rows(3, "status = 'sent'").await;
        producer.until_rows(2, "blocked_key IS NOT NULL").await;
        producer.post.expect(&["credited", "fee", "globex"]).await;

        let admin = producer.sandbox.admin().await;
        let dead = admin
            .outbox()
            .list(OutboxState::Dead, &Filter::new())
            .await
            .unwrap()
            .entries
            .remove(0);
        assert_eq!(
            (dead.tenant.as_deref(), dead.blocked_key.as_deref()),
            (Some("acme"), Some("1001"))
        );
        let erase = async |tenant| {
            admin
                .erase(&Filter::new().all_consumers().tenant(tenant))
                .await
        };
        assert_eq!(erase("globex").await.unwrap(), 2);
        assert!(
            matches!(erase("acme").await, Err(AdminError::Unfinished { records }) if records.len() == 2)
        );

        producer.post.recover();
        admin.outbox().retry(dead.id).await.unwrap();
        producer.until_rows(5, "status = 'sent'").await;
        running.stop().await;
        // This includes the fee, which was made from this tenant's message.
        assert_eq!(erase("acme").await.unwrap(), 3);
    }
);
