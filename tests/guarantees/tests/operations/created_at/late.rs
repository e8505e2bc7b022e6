//! A message whose claim may have been purged, or whose time is invalid, never runs without an operator's decision.

use std::time::Duration;

use inbox_guarantees::dispatch::InBatches;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, accept_ids, eventually, from_orders,
    on_database, on_each_database, order,
};
use inbox_runtime::admin::{AdminError, ReplayOutcome};
use inbox_runtime::config::Partitions;
use inbox_runtime::testing::TestInbox;
use inbox_runtime::{HandlerError, MessageId, Outcome, SourceConfig, State, Tx, inbox_handler};
use sqlx::{Executor as _, MySql, Postgres};

use super::timeline::{Billing, DAY, HOUR, Timeline, created, with_other_payload};

/// Repeats its items on each database, and once more with partitions.
macro_rules! in_each_layout {
    ($($body:tt)*) => {
        on_each_database! { const LAYOUT: Option<Partitions> = None; $($body)* }
        on_database! { partitioned, Postgres, const LAYOUT: Option<Partitions> = Some(Partitions::Daily); $($body)* }
    };
}

in_each_layout!(
    #[inbox_handler(consumer = "billing", created_at = "header:created-at")]
    pub(crate) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(billing): State<Billing>,
    ) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[inbox_handler(
        consumer = "billing",
        created_at = "header:created-at",
        mode = "stored"
    )]
    pub(crate) async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(billing): State<Billing>,
    ) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[inbox_handler(consumer = "billing")]
    pub(crate) async fn untimed(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(billing): State<Billing>,
    ) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_after_the_purge_is_late_in_every_mode_even_if_the_retention_was_raised() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let inbox = || {
            timeline
                .inbox()
                .concurrency(1)
                .retention(timeline.retention.processed(6 * DAY))
        };
        let modes = [
            ("alone", inbox().register(charge::handler())),
            ("batch", inbox().register(InBatches(charge::handler()))),
            (
                "shared",
                inbox().register(charge::handler().messages_per_transaction(8)),
            ),
            ("stored", inbox().register(stored::handler())),
        ];
        let direct = timeline
            .inbox()
            .register(charge::handler())
            .build()
            .await
            .unwrap();
        let mut expected = ["alone", "batch", "shared", "stored", "direct"]
            .map(String::from)
            .to_vec();
        for id in &expected {
            assert_eq!(
                direct.process(from_orders(timeline.old(id))).await.unwrap(),
                Outcome::Processed
            );
            assert_eq!(
                direct.process(from_orders(timeline.old(id))).await.unwrap(),
                Outcome::Duplicate
            );
        }
        timeline.expire().await;
        assert_eq!(
            direct
                .process(from_orders(timeline.old("direct")))
                .await
                .unwrap(),
            Outcome::DeadLettered
        );

        for (mode, builder) in modes {
            let inbox = builder.build().await.unwrap();
            timeline.purge().await;
            let on_time = [1, 2, 3].map(|n| format!("{mode}-{n}"));
            let [one, two, three] = on_time.each_ref().map(|id| timeline.recent(id));
            for message in [one, two, timeline.old(mode), three] {
                timeline.sandbox.publish(message);
            }
            inbox.run_until(timeline.until_idle()).await;
            expected.extend(on_time);
        }
        expected.sort();
        assert_eq!(timeline.sorted_ledger().await, expected);
        assert_eq!(timeline.sandbox.dead_letters().await, ["late"; 5]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_watermark_rises_only_when_claims_are_removed_and_never_falls() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let inbox = |days| {
            timeline
                .inbox()
                .register(charge::handler())
                .retention(timeline.retention.processed(DAY * days))
        };
        inbox(5).build().await.unwrap();
        timeline.purge().await;
        let _running = inbox(30).start().await;
        let backlog = [created("m-1", timeline.now - 20 * DAY)];
        timeline.deliver(backlog.clone()).await;
        assert_eq!(timeline.sorted_ledger().await, ["m-1"]);

        // The second purge deletes a claim too, and has an earlier cutoff.
        timeline.expire().await;
        inbox(30).build().await.unwrap();
        timeline.deliver([timeline.recent("m-2")]).await;
        let sql = format!(
            "UPDATE inbox_processed_messages SET received_at = {}",
            Db::in_seconds(-40 * 86_400)
        );
        timeline.sandbox.run(&sql).await;
        timeline.purge().await;
        timeline.deliver(backlog).await;
        assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_claim_of_a_message_from_a_fast_clock_is_kept_until_the_watermark_passes_it() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let _running = timeline.inbox().register(charge::handler()).start().await;
        let ahead = created("ahead", timeline.now + HOUR / 2);
        timeline.deliver([ahead.clone()]).await;
        timeline.deliver([timeline.recent("next")]).await;
        timeline
            .sandbox
            .run("UPDATE inbox_consumers SET processed_retention_secs = 1")
            .await;
        eventually("the next claim is purged", || async {
            timeline.purge().await;
            timeline.sandbox.claims("next").await == 0
        })
        .await;
        timeline.deliver([ahead]).await;
        assert_eq!(timeline.sorted_ledger().await, ["ahead", "next"]);
        assert_eq!(timeline.sandbox.count("inbox_dead_letters").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_message_runs_only_with_force_and_only_once() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let _running = timeline.inbox().register(charge::handler()).start().await;
        timeline.expire().await;
        timeline
            .deliver([timeline.old("m-1"), timeline.old("m-1")])
            .await;
        let (letters, id) = (timeline.admin.dead_letters(), timeline.letter("m-1").await);
        timeline.retry_all().await;
        let refused = letters.replay(id).await;
        assert!(
            matches!(refused, Err(AdminError::NeedsForce { .. })),
            "{refused:?}"
        );
        assert_eq!(timeline.sandbox.ledger_total().await, 0);

        for outcome in [ReplayOutcome::Queued, ReplayOutcome::Duplicate] {
            assert_eq!(letters.force_replay(id).await.unwrap(), outcome);
            timeline.deliver([timeline.old("m-1")]).await;
            timeline.sandbox.assert_stored_once("m-1").await;
        }
        assert_eq!(
            timeline
                .sandbox
                .count("inbox_dead_letters WHERE status = 'open'")
                .await,
            0
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discarded_message_is_late_once_its_record_has_expired() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let _running = timeline.inbox().register(charge::handler()).start().await;
        timeline.deliver([timeline.old("rejected")]).await;
        timeline
            .admin
            .dead_letters()
            .discard(timeline.letter("rejected").await)
            .await
            .unwrap();
        timeline.billing.fix();
        timeline.deliver([timeline.old("rejected")]).await;
        timeline
            .sandbox
            .run(&format!(
                "UPDATE inbox_dead_letters SET discarded_at = {}",
                Db::in_seconds(-7200)
            ))
            .await;
        timeline.expire().await;
        timeline.deliver([timeline.old("rejected")]).await;
        assert_eq!(timeline.sorted_ledger().await, [""; 0]);
        assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_copy_with_another_payload_is_also_late() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        for (id, handler) in [("inline", charge::handler()), ("stored", stored::handler())] {
            let running = timeline.inbox().register(handler).start().await;
            timeline.expire().await;
            timeline.deliver([timeline.old(id)]).await;
            timeline
                .deliver([with_other_payload(timeline.old(id))])
                .await;
            timeline
                .admin
                .dead_letters()
                .discard(timeline.letter(id).await)
                .await
                .unwrap();
            timeline.retry_all().await;
            running.stop().await;
        }
        assert_eq!(timeline.sorted_ledger().await, [""; 0]);
        assert_eq!(timeline.sandbox.dead_letters().await, ["late"; 2]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn dead_letters_and_waiting_messages_still_run_below_the_watermark_despite_late_copies() {
        for handler in [charge::handler(), stored::handler()] {
            let timeline = Timeline::<Db>::new(LAYOUT).await;
            let _running = timeline.inbox().register(handler).start().await;
            let ids = ["delayed", "rejected"];
            timeline.deliver(ids.map(|id| timeline.old(id))).await;
            timeline.expire().await;
            timeline.deliver(ids.map(|id| timeline.old(id))).await;
            assert_eq!(timeline.sandbox.dead_letters().await, ["rejected"]);

            timeline.billing.fix();
            timeline.retry_all().await;
            timeline.deliver(ids.map(|id| timeline.old(id))).await;
            timeline
                .sandbox
                .assert_stored_exactly(ids.map(String::from))
                .await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_purge_keeps_the_claims_that_dead_letters_and_parked_messages_need() {
        let timeline = Timeline::<Db>::new(LAYOUT).await;
        let _running = timeline.inbox().register(charge::handler()).start().await;
        let ids = ["delayed-1", "delayed-2", "m-1"];
        timeline.deliver(ids.map(|id| timeline.old(id))).await;
        // These copies overtake the parked messages, one of which is then dead-lettered.
        timeline.billing.fix();
        timeline.deliver(ids.map(|id| timeline.old(id))).await;
        let row = timeline
            .sandbox
            .number("SELECT min(id) FROM inbox_messages")
            .await;
        timeline.admin.messages().dead_letter(row).await.unwrap();
        assert_eq!(timeline.sorted_ledger().await, ids);

        timeline.expire().await;
        timeline.retry_all().await;
        assert_eq!(timeline.sorted_ledger().await, ids);
        assert_eq!(timeline.sandbox.claims_total().await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_invalid_time_is_named_and_runs_only_when_corrected_or_forced() {
        for handler in [charge::handler(), stored::handler()] {
            let timeline = Timeline::<Db>::new(LAYOUT).await;
            let _running = timeline.inbox().register(handler).start().await;
            for (id, value) in [
                ("missing", None),
                ("malformed", Some("last week")),
                ("ahead", Some("2200-01-01T00:00:00Z")),
            ] {
                timeline
                    .deliver([
                        value.map_or(order(id), |value| order(id).header("created-at", value))
                    ])
                    .await;
                let text = timeline.sandbox.dead_letter_texts().await.pop().unwrap();
                assert!(
                    text.contains("header:created-at") && text.contains(value.unwrap_or("missing")),
                    "{text}"
                );
            }
            timeline.retry_all().await;
            assert_eq!(
                timeline.sandbox.dead_letters().await,
                ["invalid_created_at"; 3]
            );
            assert_eq!(timeline.sorted_ledger().await, [""; 0]);

            timeline
                .sandbox
                .broker
                .publish_redelivered("orders", timeline.recent("malformed"));
            let (letters, id) = (
                timeline.admin.dead_letters(),
                timeline.letter("missing").await,
            );
            for outcome in [ReplayOutcome::Queued, ReplayOutcome::Duplicate] {
                assert_eq!(letters.force_replay(id).await.unwrap(), outcome);
                timeline.until_idle().await;
            }
            assert_eq!(timeline.sorted_ledger().await, ["malformed", "missing"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn adding_a_time_must_be_accepted_and_covers_claims_that_were_purged_before() {
        let timeline = Timeline::<Db>::new(None).await;
        let running = timeline.inbox().register(untimed::handler()).start().await;
        timeline.deliver([timeline.old("m-1")]).await;
        timeline.expire().await;
        timeline.deliver([timeline.recent("m-2")]).await;
        running.stop().await;

        let retention = LAYOUT.map_or(timeline.retention, |it| timeline.retention.partitioned(it));
        let timed = || {
            timeline
                .inbox()
                .register(charge::handler())
                .retention(retention)
        };
        let refused = timed().build().await.unwrap_err();
        assert!(refused.to_string().contains("stay duplicates"), "{refused}");
        accept_ids(&timeline.admin, &refused).await;
        let _running = timed().start().await;
        // The old version claimed `m-2` half an hour before its creation time, and the watermark is now in between.
        let sql = format!(
            "UPDATE inbox_processed_messages SET received_at = {}",
            Db::in_seconds(-1800)
        );
        timeline.sandbox.run(&sql).await;
        timeline
            .sandbox
            .run("UPDATE inbox_consumers SET processed_retention_secs = 900")
            .await;
        timeline.purge().await;
        timeline
            .deliver([timeline.old("m-1"), timeline.recent("m-2")])
            .await;
        assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
        assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
    }

    mod slow {
        use super::*;

        #[tokio::test]
        async fn the_test_kit_checks_a_handler_with_a_time() {
            let timeline = Timeline::<Db>::new(LAYOUT).await;
            let inbox = TestInbox::start(&timeline.sandbox.pool, |inbox| {
                inbox
                    .register(charge::handler())
                    .state(timeline.billing.clone())
                    .retention(timeline.retention)
            })
            .await;
            let message = |n| timeline.recent(&format!("m-{n}"));
            inbox
                .checks(message, async || Ok(timeline.sandbox.ledger_total().await))
                .all()
                .await;
        }
    }
);

pub(super) use postgres::{charge, stored, untimed};

#[inbox_handler(consumer = "audit")]
pub(super) async fn audit(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, "audited").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_may_keep_messages_forever_only_if_all_its_handlers_have_a_time() {
    let timeline = Timeline::<Postgres>::new(None).await;
    let timed = || {
        let archive = SourceConfig::new(timeline.sandbox.broker.queue("archive"))
            .id_scope("archive")
            .redelivery_window(std::time::Duration::MAX);
        timeline
            .inbox()
            .register(charge::handler())
            .source("archive", archive)
    };
    let refused = timed()
        .register(audit::handler())
        .build()
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("retention"), "{refused}");
    timed().build().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn late_messages_do_not_open_the_circuit_breaker() {
    let timeline = Timeline::<Postgres>::new(None).await;
    let inbox = timeline.inbox().register(charge::handler());
    let _running = inbox
        .circuit_breaker(inbox_runtime::config::CircuitBreaker::default())
        .start()
        .await;
    timeline.expire().await;
    timeline
        .deliver((0..60).map(|n| timeline.old(&format!("old-{n}"))))
        .await;
    timeline.deliver([timeline.recent("m-1")]).await;
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"; 60]);
    assert_eq!(timeline.sorted_ledger().await, ["m-1"]);
}

#[inbox_handler(
    consumer = "billing",
    created_at = "header:created-at",
    isolation = "repeatable read"
)]
async fn repeatable(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_between_the_snapshot_of_a_claim_and_its_insert_does_not_let_a_copy_run() {
    const WAIT_BEFORE_INSERT: &str = "
        CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
        CREATE TRIGGER wait BEFORE INSERT ON inbox_processed_messages FOR EACH STATEMENT EXECUTE FUNCTION wait()";
    for handler in [charge::handler(), repeatable::handler()] {
        let timeline = Timeline::<Postgres>::new(None).await;
        let _running = timeline.inbox().register(handler).start().await;
        timeline.deliver([timeline.old("m-1")]).await;
        timeline.age().await;
        timeline.sandbox.run(WAIT_BEFORE_INSERT).await;
        let mut lock = timeline.sandbox.pool.begin().await.unwrap();
        lock.execute("SELECT pg_advisory_xact_lock(7)")
            .await
            .unwrap();

        timeline.sandbox.publish(timeline.old("m-1"));
        Postgres::until_one_waits(&timeline.sandbox.pool).await;
        timeline.purge().await;
        assert_eq!(timeline.sandbox.claims_total().await, 0);
        lock.rollback().await.unwrap();
        timeline.until_idle().await;
        assert_eq!(timeline.sorted_ledger().await, ["m-1"]);
    }
}

/// At InnoDB's REPEATABLE READ, the watermark is read before the claim.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_between_the_lookups_of_a_mysql_claim_and_its_insert_does_not_let_a_copy_run() {
    const WAIT_BEFORE_INSERT: &str = "CREATE TRIGGER wait BEFORE INSERT ON inbox_processed_messages FOR EACH ROW \
        SET @waited = GET_LOCK(DATABASE(), 60) + RELEASE_LOCK(DATABASE())";
    let timeline = Timeline::<MySql>::new(None).await;
    let inbox = timeline.inbox().register(mysql::charge::handler());
    let _running = inbox.claim_timeout(Duration::from_secs(20)).start().await;
    timeline.deliver([timeline.old("m-1")]).await;
    timeline.age().await;
    timeline.sandbox.run(WAIT_BEFORE_INSERT).await;
    let mut lock = timeline.sandbox.pool.acquire().await.unwrap();
    lock.execute("DO GET_LOCK(DATABASE(), 60)").await.unwrap();

    timeline.sandbox.publish(timeline.old("m-1"));
    MySql::until_one_waits(&timeline.sandbox.pool).await;
    timeline.purge().await;
    assert_eq!(timeline.sandbox.claims_total().await, 0);
    lock.execute("DO RELEASE_LOCK(DATABASE())").await.unwrap();
    timeline.until_idle().await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1"]);
}
