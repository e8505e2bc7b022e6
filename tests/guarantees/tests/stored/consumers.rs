//! Each consumer's record: its id rules, its retention, and whether it is paused.

use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{BuilderExt as _, accept_ids, eventually, on_each_database_tiered};
use inbox_runtime::brokers::cron::Cron;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Place, SourceConfig};

use inbox_runtime::admin::Filter;

use crate::fleet::{AUDIT, Fleet, HOUR, INLINE, ORDERED, STORED, ids, message, several_polls};

on_each_database_tiered!(
    #[tokio::test]
    async fn deploys_that_keep_every_id_start_without_an_operator() {
        let fleet = Fleet::<Db>::new().await;
        let original = || fleet.inbox(INLINE.on(&["Paid"]));
        let (first, second) = tokio::join!(original().build(), original().build());
        let admin = first.and(second).unwrap().admin().as_operator("ada");

        let refunds = INLINE
            .on(&["Refunded"])
            .id(const { &Place::payload("/customer") });
        original()
            .register(fleet.clerk.handler::<Db>(refunds))
            .build()
            .await
            .unwrap();
        fleet
            .inbox(STORED.on(&["Paid", "Sent"]))
            .retention(480 * HOUR)
            .build()
            .await
            .unwrap();
        fleet.worker(STORED).build().await.unwrap();
        assert_eq!(
            admin.consumers().await.unwrap()[0].processed_retention,
            Some(480 * HOUR)
        );
        fleet.builder(INLINE.on(&["Paid"])).build().await.unwrap();
        fleet
            .builder(INLINE.on(&["Paid"]))
            .source("renamed", fleet.sandbox.broker.queue("other"))
            .build()
            .await
            .unwrap();
        original().build().await.unwrap();
    }

    #[tokio::test]
    async fn changed_id_rules_start_only_after_an_operator_accepts_them() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet.inbox(INLINE).start().await;
        fleet.deliver(&["m-1"]).await;
        running.stop().await;
        let admin = fleet.sandbox.admin().await;
        let record = admin.consumers().await.unwrap();
        fleet
            .sandbox
            .run("CREATE TABLE older AS SELECT id_rules FROM inbox_consumers")
            .await;
        let changed = || {
            fleet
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
            fleet.inbox(INLINE).build().await.unwrap();
            changed().await.unwrap();
            fleet.scoped(INLINE).build().await.unwrap_err();
            fleet
                .sandbox
                .run("UPDATE inbox_consumers SET id_rules = (SELECT id_rules FROM older)")
                .await;
            assert_eq!(changed().await.unwrap_err(), refused);
        }
        assert!(
            admin.audit_log(&Filter::new()).await.unwrap().entries[0]
                .action
                .contains("accept the id rules")
        );
    }

    #[tokio::test]
    async fn only_one_of_two_id_rules_that_start_together_is_recorded() {
        let fleet = Fleet::<Db>::new().await;
        // With reports, the later one could replace the rules of one that is built and not yet running.
        let [one, other] = [fleet.inbox(INLINE), fleet.scoped(INLINE)];
        let (one, other) = (one.report_interval(None), other.report_interval(None));
        let (one, other) = tokio::join!(one.build(), other.build());
        assert_ne!(one.is_ok(), other.is_ok());
    }

    #[tokio::test]
    async fn renaming_a_schedule_changes_the_ids_of_its_ticks() {
        let fleet = Fleet::<Db>::new().await;
        let named = |name: &'static str| {
            fleet
                .builder(INLINE)
                .source("clock", Cron::new(name, "0 3 * * *"))
                .build()
        };
        named("settle").await.unwrap();
        let claim = "INSERT INTO inbox_processed_messages (consumer_name, message_id) VALUES ('billing', 'settle@1')";
        fleet.sandbox.run(claim).await;
        let refused = named("settlement").await.unwrap_err().to_string();
        assert!(refused.contains("id=tick:settlement"), "{refused}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_stays_a_duplicate_when_a_second_source_is_added() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet.inbox(INLINE).start().await;
        fleet.deliver(&["m-1"]).await;
        running.stop().await;

        let us = || SourceConfig::new(fleet.sandbox.broker.queue("us")).id_scope("us");
        let refused = fleet
            .scoped(INLINE)
            .source("us", us())
            .build()
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("scope=eu"), "{refused}");
        let running = fleet.inbox(INLINE).source("us", us()).start().await;
        for queue in ["orders", "us"] {
            fleet.sandbox.broker.publish(queue, message("m-1"));
        }
        fleet.sandbox.until_acked().await;
        running.stop().await;
        fleet.expect(&["m-1", "us/m-1"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_stored_consumer_keeps_storing_and_resumes_in_order() {
        let fleet = Fleet::<Db>::new().await;
        let inbox = || {
            fleet
                .inbox(ORDERED)
                .register(fleet.clerk.handler::<Db>(AUDIT))
        };
        let admin = inbox().build().await.unwrap().admin().as_operator("ada");
        let first = inbox().start().await;
        let monitor = first.monitor();
        assert!(admin.pause("billing").await.unwrap());
        eventually("the pause is noticed", || async {
            monitor.health().alerts.subjects(AlertKind::Paused) == ["billing"]
        })
        .await;
        let second = fleet.worker(ORDERED).start().await;

        let ids = ids(3, 4);
        fleet.deliver(&ids).await;
        eventually("the other consumer is done", || async {
            fleet.booked("audit").await.len() == ids.len()
        })
        .await;
        several_polls().await;
        assert_eq!(fleet.booked("billing").await, [""; 0]);
        assert_eq!(fleet.rows("status = 'processing'").await, 0);

        assert!(admin.resume("billing").await.unwrap());
        fleet.expect_in_order(&ids).await;
        first.stop().await;
        second.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_inline_consumer_nacks_its_deliveries_and_stays_paused_after_a_restart() {
        let fleet = Fleet::<Db>::new().await;
        let admin = fleet
            .inbox(INLINE)
            .build()
            .await
            .unwrap()
            .admin()
            .as_operator("ada");
        fleet
            .clerk
            .fail(|_| Some(HandlerError::new("a bad deploy")));
        // Both wait in memory when the pause begins. A message that fails while its source closes is parked instead.
        let delay = Duration::from_secs(4);
        let retry = RetryPolicy::default().first_delay(delay).max_delay(delay);
        let retry = retry.max_delay_in_memory(delay);
        let old = fleet.inbox(INLINE).retry(retry).start().await;
        let monitor = old.monitor();
        fleet.publish(&["a-1", "b-1"]);
        eventually("both have failed", || async {
            monitor.total().failures >= 2
        })
        .await;
        admin.pause("billing").await.unwrap();
        eventually("the broker has both again", || async {
            monitor.health().alerts.has(AlertKind::Paused)
                && fleet.sandbox.broker.queue_state("orders").ready == 2
        })
        .await;
        fleet.clerk.repair();
        several_polls().await;
        old.stop().await;

        let new = fleet.inbox(INLINE).start().await;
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
        assert_eq!(fleet.sandbox.broker.queue_state("orders").opened, 1);
        assert_eq!(fleet.booked("billing").await, [""; 0]);

        admin.resume("billing").await.unwrap();
        fleet.expect(&["a-1", "b-1"]).await;
        new.stop().await;
    }
);
