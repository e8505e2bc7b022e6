//! The record of each consumer: its id rules, its retention, and pausing.

use inbox_guarantees::{EventLog, on_each_database};
use inbox_runtime::handler::IdFrom;

use crate::scene::{HOUR, INLINE, STORED, Scene};

on_each_database! {
    slow: mysql, sqlite;

    #[tokio::test]
    async fn a_changed_id_rule_starts_but_is_logged_until_the_record_is_reset() {
        let ((log, _guard), scene) = (EventLog::of_thread(), Scene::<Db>::new().await);
        let errors = || log.text().matches("id rule has changed").count();
        let original = || scene.inbox(INLINE.on(&["Paid"])).build();
        let (first, second) = tokio::join!(original(), original());
        let admin = first.and(second).unwrap().admin();

        // More types, another mode, a worker and a rollback are no changes.
        scene.inbox(STORED).retention(48 * HOUR).build().await.unwrap();
        scene.worker(STORED).build().await.unwrap();
        assert_eq!(admin.consumers().await.unwrap()[0].processed_retention, Some(48 * HOUR));
        original().await.unwrap();
        assert_eq!(errors(), 0);

        let changed = || scene.inbox(INLINE.id(IdFrom::Payload("/customer"))).build();
        changed().await.unwrap();
        changed().await.unwrap();
        scene.inbox(INLINE).id_scope("orders", "eu").build().await.unwrap();
        original().await.unwrap();
        assert_eq!(errors(), 3);
        let names_both = |line: &str| line.contains("id=cloudevents,property") && line.contains("id=payload:/customer");
        assert!(log.text().lines().any(|line| line.contains("ERROR") && names_both(line)), "{}", log.text());

        scene.run("UPDATE inbox_consumers SET id_rules = '[]' WHERE consumer_name = 'billing'").await;
        changed().await.unwrap();
        assert_eq!(errors(), 3);
        assert_eq!(admin.consumers().await.unwrap()[0].id_rules, ["consumer=billing source=orders type=* id=payload:/customer"]);

        let renamed = scene.worker(INLINE).source("renamed", scene.broker.queue("orders"));
        renamed.build().await.unwrap();
        assert_eq!(log.text().matches("with a new id rule").count(), 1);
    }
}
