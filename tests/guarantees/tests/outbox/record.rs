//! The outbox's record, which is separate from those of the consumers.

use std::time::Duration;

use inbox_guarantees::{TestDatabase as _, on_each_database};
use inbox_runtime::Inbox;
use inbox_runtime::admin::{AdminError, Filter};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::Retention;

on_each_database!(
    #[tokio::test]
    async fn sent_messages_are_kept_for_the_longest_retention_until_it_is_reset() {
        let sandbox = Db::fresh(6).await;
        let broker = MemoryBroker::new();
        let deploy = async |hours| {
            let builder = Inbox::builder(sandbox.pool.clone())
                .relay(broker.clone())
                .retention(Retention::default().sent(Duration::from_hours(hours)));
            builder.build().await.unwrap().admin().as_operator("ada")
        };
        let two_hours_ago = Db::in_seconds(-7200);
        let sent = format!(
            "INSERT INTO inbox_outbox (message_id, destination, headers, payload, status, sent_at) \
             VALUES ('m-1', 'orders', '', '', 'sent', {two_hours_ago})"
        );
        sandbox.run(&sent).await;
        deploy(3).await;
        let admin = deploy(1).await;
        let everything = Filter::new().all_consumers();
        let purge = || admin.purge(&everything, drop);
        assert_eq!(purge().await.unwrap(), 0);
        assert_eq!(sandbox.count("inbox_consumers").await, 0);

        admin.outbox().reset_retention().await.unwrap();
        deploy(1).await;
        // A running relay may still record a longer one.
        assert!(matches!(purge().await, Err(AdminError::NoRetention)));

        let later = format!("UPDATE inbox_relay SET retention_reset_at = {two_hours_ago}");
        sandbox.run(&later).await;
        purge().await.unwrap();
        assert_eq!(sandbox.count("inbox_outbox").await, 0);
    }
);
