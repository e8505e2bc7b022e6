//! Each consumer's record: its id rules, its retention, and whether it is paused.

use inbox_guarantees::{EventLog, eventually, on_each_database};
use inbox_runtime::HandlerError;
use inbox_runtime::handler::IdFrom;

use crate::scene::{AUDIT, HOUR, INLINE, ORDERED, STORED, Scene, ids, several_polls, start, watch};

on_each_database! {
    slow: mysql, sqlite;

    #[tokio::test]
    async fn a_changed_id_rule_starts_but_is_logged_until_the_record_is_reset() {
        let ((log, _guard), scene) = (EventLog::of_thread(), Scene::<Db>::new().await);
        let errors = || log.text().matches("id rule has changed").count();
        let original = || scene.inbox(INLINE.on(&["Paid"])).build();
        let (first, second) = tokio::join!(original(), original());
        let admin = first.and(second).unwrap().admin();

        // Adding types, switching modes, starting a worker and rolling back a deploy do not change the id rules.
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

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_stored_consumer_keeps_storing_and_resumes_in_order() {
        let scene = Scene::<Db>::new().await;
        let inbox = || scene.inbox(ORDERED).register(scene.clerk.handler::<Db>(AUDIT));
        let admin = inbox().build().await.unwrap().admin();
        let (first, monitor) = watch(inbox()).await;
        assert!(admin.pause("billing", "ada").await.unwrap());
        eventually("the pause is noticed", || async { monitor.health().paused_consumers == ["billing"] }).await;
        let second = start(scene.worker(ORDERED)).await;

        let ids = ids(3, 4);
        scene.deliver(&ids).await;
        several_polls().await;
        assert_eq!(scene.booked("audit").await.len(), ids.len());
        assert_eq!(scene.booked("billing").await, [""; 0]);
        assert_eq!(scene.rows("status = 'processing'").await, 0);

        assert!(admin.resume("billing", "ada").await.unwrap());
        scene.expect_in_order(&ids).await;
        first.stop().await;
        second.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_inline_consumer_nacks_its_deliveries_and_stays_paused_after_a_restart() {
        let scene = Scene::<Db>::new().await;
        let admin = scene.inbox(INLINE).build().await.unwrap().admin();
        scene.clerk.fail(|_| Some(HandlerError::new("a bad deploy")));
        let (old, monitor) = watch(scene.inbox(INLINE)).await;
        scene.publish(&["a-1", "b-1"]);
        eventually("both have failed", || async { monitor.total().failures >= 2 }).await;
        admin.pause("billing", "ada").await.unwrap();
        eventually("the broker has both again", || async {
            !monitor.health().paused_consumers.is_empty() && scene.broker.queue_state("orders").ready == 2
        })
        .await;
        scene.clerk.repair();
        several_polls().await;
        old.stop().await;

        let (new, monitor) = watch(scene.inbox(INLINE)).await;
        eventually("the new version is ready", || async { monitor.health().is_ready() }).await;
        several_polls().await;
        assert_eq!(monitor.health().alerts(), ["the consumer `billing` is paused"]);
        assert_eq!(scene.broker.queue_state("orders").opened, 1);
        assert_eq!(scene.booked("billing").await, [""; 0]);

        admin.resume("billing", "ada").await.unwrap();
        scene.expect(&["a-1", "b-1"]).await;
        new.stop().await;
    }
}
