//! An outbox belongs to one broker.

use inbox_guarantees::{BuilderExt as _, on_each_database_tiered};
use inbox_runtime::Inbox;
use inbox_runtime::brokers::{MemoryBroker, Publisher as _};

use crate::producer::Producer;

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_to_another_broker_is_rejected_until_an_operator_accepts_it() {
        let producer = Producer::<Db>::new().await;
        let pool = producer.sandbox.another_pool(8).await;
        let relay = |broker: &MemoryBroker| Inbox::builder(pool.clone()).relay(broker.clone());
        let (one, other) = (MemoryBroker::new(), MemoryBroker::new());
        let (first, second) = tokio::join!(relay(&one).build(), relay(&other).build());
        assert_ne!(first.is_ok(), second.is_ok(), "{first:?} {second:?}");
        let (own, other) = if first.is_ok() {
            (one, other)
        } else {
            (other, one)
        };

        // The other relay is rejected although no relay is running.
        producer.publish(&["a-1", "a-2"]).await;
        let rejected = relay(&other).build().await.unwrap_err().to_string();
        assert!(
            rejected.contains(&format!(
                "inbox outbox accept-broker '{}'",
                other.broker_name()
            )),
            "{rejected}"
        );
        let running = relay(&own).start().await;
        producer.until_rows(2, "status = 'sent'").await;
        running.stop().await;
        assert_eq!(own.queue_state("events").ready, 2);

        assert!(
            producer
                .outbox()
                .await
                .accept_broker(&other.broker_name(), "ada")
                .await
                .unwrap()
        );
        relay(&other).build().await.unwrap();
        relay(&own).build().await.unwrap();
    }
);
