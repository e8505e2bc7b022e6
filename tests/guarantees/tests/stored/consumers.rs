//! Each consumer's record: its id rules, its retention, and whether it is paused.

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{BuilderExt as _, accept_ids, eventually, on_each_database_tiered};
use inbox_runtime::brokers::Cron;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Place, SourceConfig};

use crate::scene::{AUDIT, HOUR, INLINE, ORDERED, STORED, Scene, ids, message, several_polls};

on_each_database_tiered!(
    #[tokio::test]
    async fn deploys_that_keep_every_id_start_without_an_operator() {
        let scene = Scene::<Db>::new().await;
        let original = || scene.inbox(INLINE.on(&["Paid"]));
        let (first, second) = tokio::join!(original().build(), original().build());
        let admin = first.and(second).unwrap().admin();

        let refunds = INLINE
            .on(&["Refunded"])
            .id(const { &Place::payload("/customer") });
        original()
            .register(scene.clerk.handler::<Db>(refunds))
            .build()
            .await
            .unwrap();
        scene
            .inbox(STORED.on(&["Paid", "Sent"]))
            .retention(480 * HOUR)
            .build()
            .await
            .unwrap();
        scene.worker(STORED).build().await.unwrap();
        assert_eq!(
            admin.consumers().await.unwrap()[0].processed_retention,
            Some(480 * HOUR)
        );
        scene.builder(INLINE.on(&["Paid"])).build().await.unwrap();
        scene
            .builder(INLINE.on(&["Paid"]))
            .source("renamed", scene.sandbox.broker.queue("other"))
            .build()
            .await
            .unwrap();
        original().build().await.unwrap();
    }

    #[tokio::test]
    async fn changed_id_rules_start_only_after_an_operator_accepts_them() {
        let scene = Scene::<Db>::new().await;
        let admin = scene.inbox(INLINE).build().await.unwrap().admin();
        let record = admin.consumers().await.unwrap();
        scene
            .sandbox
            .run("CREATE TABLE older AS SELECT id_rules FROM inbox_consumers")
            .await;
        let changed = || {
            scene
                .inbox(INLINE.id(const { &Place::payload("/customer") }))
                .retention(480 * HOUR)
                .build()
        };
        let refused = changed().await.unwrap_err();
        for part in [
            "id=cloudevents,property",
            "id=payload:/customer",
            "inbox consumers accept-ids billing ",
        ] {
            assert!(refused.to_string().contains(part), "{refused}");
        }
        assert_eq!(
            admin.consumers().await.unwrap(),
            record,
            "a rejected process writes nothing"
        );

        // The second round follows the restore of an older backup.
        for _ in 0..2 {
            accept_ids(&admin, &refused).await;
            changed().await.unwrap();
            scene.inbox(INLINE).build().await.unwrap();
            changed().await.unwrap();
            scene.scoped(INLINE).build().await.unwrap_err();
            scene
                .sandbox
                .run("UPDATE inbox_consumers SET id_rules = (SELECT id_rules FROM older)")
                .await;
            assert_eq!(changed().await.unwrap_err(), refused);
        }
        assert!(
            admin.audit_log(1).await.unwrap()[0]
                .action
                .contains("accept the id rules")
        );
    }

    #[tokio::test]
    async fn only_one_of_two_id_rules_that_start_together_is_recorded() {
        let scene = Scene::<Db>::new().await;
        let (one, other) = tokio::join!(scene.inbox(INLINE).build(), scene.scoped(INLINE).build());
        assert_ne!(one.is_ok(), other.is_ok());
    }

    #[tokio::test]
    async fn renaming_a_schedule_changes_the_ids_of_its_ticks() {
        let scene = Scene::<Db>::new().await;
        let named = |name: &'static str| {
            scene
                .builder(INLINE)
                .source("clock", Cron::new(name, "0 3 * * *"))
                .build()
        };
        named("settle").await.unwrap();
        let refused = named("settlement").await.unwrap_err().to_string();
        assert!(refused.contains("id=tick:settlement"), "{refused}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_stays_a_duplicate_when_a_second_source_is_added() {
        let scene = Scene::<Db>::new().await;
        let running = scene.inbox(INLINE).start().await;
        scene.deliver(&["m-1"]).await;
        running.stop().await;

        let us = || SourceConfig::new(scene.sandbox.broker.queue("us")).id_scope("us");
        let refused = scene
            .scoped(INLINE)
            .source("us", us())
            .build()
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("scope=eu"), "{refused}");
        let running = scene.inbox(INLINE).source("us", us()).start().await;
        for queue in ["orders", "us"] {
            scene.sandbox.broker.publish(queue, message("m-1"));
        }
        scene.sandbox.until_acked().await;
        running.stop().await;
        scene.expect(&["m-1", "us/m-1"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_stored_consumer_keeps_storing_and_resumes_in_order() {
        let scene = Scene::<Db>::new().await;
        let inbox = || {
            scene
                .inbox(ORDERED)
                .register(scene.clerk.handler::<Db>(AUDIT))
        };
        let admin = inbox().build().await.unwrap().admin();
        let first = inbox().start().await;
        let monitor = first.monitor();
        assert!(admin.pause("billing", "ada").await.unwrap());
        eventually("the pause is noticed", || async {
            monitor.health().alerts.subjects(AlertKind::Paused) == ["billing"]
        })
        .await;
        let second = scene.worker(ORDERED).start().await;

        let ids = ids(3, 4);
        scene.deliver(&ids).await;
        eventually("the other consumer is done", || async {
            scene.booked("audit").await.len() == ids.len()
        })
        .await;
        several_polls().await;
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
        scene
            .clerk
            .fail(|_| Some(HandlerError::new("a bad deploy")));
        let old = scene.inbox(INLINE).start().await;
        let monitor = old.monitor();
        scene.publish(&["a-1", "b-1"]);
        eventually("both have failed", || async {
            monitor.total().failures >= 2
        })
        .await;
        admin.pause("billing", "ada").await.unwrap();
        eventually("the broker has both again", || async {
            monitor.health().alerts.has(AlertKind::Paused)
                && scene.sandbox.broker.queue_state("orders").ready == 2
        })
        .await;
        scene.clerk.repair();
        several_polls().await;
        old.stop().await;

        let new = scene.inbox(INLINE).start().await;
        let monitor = new.monitor();
        eventually("the new version is ready", || async {
            let health = monitor.health();
            health.is_ready() && health.alerts.subjects(AlertKind::Paused) == ["billing"]
        })
        .await;
        several_polls().await;
        assert_eq!(
            monitor.health().alerts.text(),
            "the consumer `billing` is paused"
        );
        assert_eq!(scene.sandbox.broker.queue_state("orders").opened, 1);
        assert_eq!(scene.booked("billing").await, [""; 0]);

        admin.resume("billing", "ada").await.unwrap();
        scene.expect(&["a-1", "b-1"]).await;
        new.stop().await;
    }
);
