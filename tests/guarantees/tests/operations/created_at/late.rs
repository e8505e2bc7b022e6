//! A message whose claim may have been purged, or whose time is invalid, never runs without an operator's decision.

use inbox_guarantees::dispatch::InBatches;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, accept_ids, eventually, from_orders,
    on_database, on_each_database, order,
};
use inbox_runtime::admin::ReplayOutcome;
use inbox_runtime::testing::TestInbox;
use inbox_runtime::{
    AdminError, HandlerError, MessageId, Outcome, Partitions, SourceConfig, State, Tx,
    inbox_handler,
};
use sqlx::{Executor as _, Postgres};

use super::scene::{Billing, DAY, HOUR, Scene, created, with_other_payload};

/// Repeats its items on each database, and once more with partitions.
macro_rules! in_each_layout {
    ($($body:tt)*) => {
        on_each_database! { const LAYOUT: Option<Partitions> = None; $($body)* }
        on_database! { partitioned, Postgres, const LAYOUT: Option<Partitions> = Some(Partitions::Daily); $($body)* }
    };
}

in_each_layout! {
    #[inbox_handler(consumer = "billing", created_at = "header:created-at")]
    pub(crate) async fn charge(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(billing): State<Billing>) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[inbox_handler(consumer = "billing", created_at = "header:created-at", mode = "stored")]
    pub(crate) async fn stored(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(billing): State<Billing>) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[inbox_handler(consumer = "billing")]
    pub(crate) async fn untimed(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(billing): State<Billing>) -> Result<(), HandlerError> {
        billing.bill(&order, &id, tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_after_the_purge_is_late_in_every_mode_even_if_the_retention_was_raised() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let inbox = || scene.inbox().concurrency(1).retention(scene.retention.processed(6 * DAY));
        let modes = [
            ("alone", inbox().register(charge::handler())),
            ("batch", inbox().register(InBatches(charge::handler()))),
            ("shared", inbox().register(charge::handler().messages_per_transaction(8)).skip_slow_start()),
            ("stored", inbox().register(stored::handler())),
        ];
        let direct = scene.inbox().register(charge::handler()).build().await.unwrap();
        let mut expected = ["alone", "batch", "shared", "stored", "direct"].map(String::from).to_vec();
        for id in &expected {
            assert_eq!(direct.process(from_orders(scene.old(id))).await.unwrap(), Outcome::Processed);
            assert_eq!(direct.process(from_orders(scene.old(id))).await.unwrap(), Outcome::Duplicate);
        }
        scene.expire().await;
        assert_eq!(direct.process(from_orders(scene.old("direct"))).await.unwrap(), Outcome::DeadLettered);

        for (mode, builder) in modes {
            let inbox = builder.build().await.unwrap();
            scene.purge().await;
            let on_time = [1, 2, 3].map(|n| format!("{mode}-{n}"));
            let [one, two, three] = on_time.each_ref().map(|id| scene.recent(id));
            for message in [one, two, scene.old(mode), three] {
                scene.sandbox.publish(message);
            }
            inbox.run_until(scene.until_idle()).await;
            expected.extend(on_time);
        }
        expected.sort();
        assert_eq!(scene.ledger().await, expected);
        assert_eq!(scene.sandbox.dead_letters().await, ["late"; 5]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_watermark_rises_only_when_claims_are_removed_and_never_falls() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let inbox = |days| scene.inbox().register(charge::handler()).retention(scene.retention.processed(DAY * days));
        inbox(5).build().await.unwrap();
        scene.purge().await;
        let _running = inbox(30).start().await;
        let backlog = [created("m-1", scene.now - 20 * DAY)];
        scene.deliver(backlog.clone()).await;
        assert_eq!(scene.ledger().await, ["m-1"]);

        // The second purge deletes a claim too, and has an earlier cutoff.
        scene.expire().await;
        inbox(30).build().await.unwrap();
        scene.deliver([scene.recent("m-2")]).await;
        let sql = format!("UPDATE inbox_processed_messages SET received_at = {}", Db::in_seconds(-40 * 86_400));
        scene.sandbox.run(&sql).await;
        scene.purge().await;
        scene.deliver(backlog).await;
        assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_claim_of_a_message_from_a_fast_clock_is_kept_until_the_watermark_passes_it() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let _running = scene.inbox().register(charge::handler()).start().await;
        let ahead = created("ahead", scene.now + HOUR / 2);
        scene.deliver([ahead.clone()]).await;
        scene.deliver([scene.recent("next")]).await;
        scene.sandbox.run("UPDATE inbox_consumers SET processed_retention_secs = 1").await;
        eventually("the next claim is purged", || async {
            scene.purge().await;
            scene.sandbox.claims("next").await == 0
        })
        .await;
        scene.deliver([ahead]).await;
        assert_eq!(scene.ledger().await, ["ahead", "next"]);
        assert_eq!(scene.sandbox.count("inbox_dead_letters").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_message_runs_only_with_force_and_only_once() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let _running = scene.inbox().register(charge::handler()).start().await;
        scene.expire().await;
        scene.deliver([scene.old("m-1"), scene.old("m-1")]).await;
        let (letters, id) = (scene.admin.dead_letters(), scene.letter("m-1").await);
        scene.retry_all().await;
        let refused = letters.replay(id, "ada").await;
        assert!(matches!(refused, Err(AdminError::NeedsForce { .. })), "{refused:?}");
        assert_eq!(scene.sandbox.ledger_total().await, 0);

        for outcome in [ReplayOutcome::Queued, ReplayOutcome::Duplicate] {
            assert_eq!(letters.force_replay(id, "ada").await.unwrap(), outcome);
            scene.deliver([scene.old("m-1")]).await;
            scene.sandbox.assert_stored_once("m-1").await;
        }
        assert_eq!(scene.sandbox.count("inbox_dead_letters WHERE replayed_at IS NULL").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discarded_message_is_late_once_its_record_has_expired() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let _running = scene.inbox().register(charge::handler()).start().await;
        scene.deliver([scene.old("rejected")]).await;
        scene.admin.dead_letters().discard(scene.letter("rejected").await, "ada").await.unwrap();
        scene.billing.fix();
        scene.deliver([scene.old("rejected")]).await;
        scene.sandbox.run(&format!("UPDATE inbox_dead_letters SET discarded_at = {}", Db::in_seconds(-7200))).await;
        scene.expire().await;
        scene.deliver([scene.old("rejected")]).await;
        assert_eq!(scene.ledger().await, [""; 0]);
        assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_copy_with_another_payload_is_also_late() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        for (id, handler) in [("inline", charge::handler()), ("stored", stored::handler())] {
            let running = scene.inbox().register(handler).start().await;
            scene.expire().await;
            scene.deliver([scene.old(id)]).await;
            scene.deliver([with_other_payload(scene.old(id))]).await;
            scene.admin.dead_letters().discard(scene.letter(id).await, "ada").await.unwrap();
            scene.retry_all().await;
            running.stop().await;
        }
        assert_eq!(scene.ledger().await, [""; 0]);
        assert_eq!(scene.sandbox.dead_letters().await, ["late"; 2]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn dead_letters_and_waiting_messages_still_run_below_the_watermark_despite_late_copies() {
        for handler in [charge::handler(), stored::handler()] {
            let scene = Scene::<Db>::new(LAYOUT).await;
            let _running = scene.inbox().register(handler).start().await;
            let ids = ["delayed", "rejected"];
            scene.deliver(ids.map(|id| scene.old(id))).await;
            scene.expire().await;
            scene.deliver(ids.map(|id| scene.old(id))).await;
            assert_eq!(scene.sandbox.dead_letters().await, ["rejected"]);

            scene.billing.fix();
            scene.retry_all().await;
            scene.deliver(ids.map(|id| scene.old(id))).await;
            scene.sandbox.assert_stored_exactly(ids.map(String::from)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_purge_keeps_the_claims_that_dead_letters_and_parked_messages_need() {
        let scene = Scene::<Db>::new(LAYOUT).await;
        let _running = scene.inbox().register(charge::handler()).start().await;
        let ids = ["delayed-1", "delayed-2", "m-1"];
        scene.deliver(ids.map(|id| scene.old(id))).await;
        // These copies overtake the parked messages, one of which is then dead-lettered.
        scene.billing.fix();
        scene.deliver(ids.map(|id| scene.old(id))).await;
        let row = scene.sandbox.number("SELECT min(id) FROM inbox_messages").await;
        scene.admin.messages().dead_letter(row, "ada").await.unwrap();
        assert_eq!(scene.ledger().await, ids);

        scene.expire().await;
        scene.retry_all().await;
        assert_eq!(scene.ledger().await, ids);
        assert_eq!(scene.sandbox.claims_total().await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_invalid_time_is_named_and_runs_only_when_corrected_or_forced() {
        for handler in [charge::handler(), stored::handler()] {
            let scene = Scene::<Db>::new(LAYOUT).await;
            let _running = scene.inbox().register(handler).start().await;
            for (id, value) in [("missing", None), ("malformed", Some("last week")), ("ahead", Some("2200-01-01T00:00:00Z"))] {
                scene.deliver([value.map_or(order(id), |value| order(id).header("created-at", value))]).await;
                let text = scene.sandbox.dead_letter_texts().await.pop().unwrap();
                assert!(text.contains("header:created-at") && text.contains(value.unwrap_or("missing")), "{text}");
            }
            scene.retry_all().await;
            assert_eq!(scene.sandbox.dead_letters().await, ["invalid_created_at"; 3]);
            assert_eq!(scene.ledger().await, [""; 0]);

            scene.sandbox.broker.publish_redelivered("orders", scene.recent("malformed"));
            let (letters, id) = (scene.admin.dead_letters(), scene.letter("missing").await);
            for outcome in [ReplayOutcome::Queued, ReplayOutcome::Duplicate] {
                assert_eq!(letters.force_replay(id, "ada").await.unwrap(), outcome);
                scene.until_idle().await;
            }
            assert_eq!(scene.ledger().await, ["malformed", "missing"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn adding_a_time_must_be_accepted_and_covers_claims_that_were_purged_before() {
        let scene = Scene::<Db>::new(None).await;
        let running = scene.inbox().register(untimed::handler()).start().await;
        scene.deliver([scene.old("m-1")]).await;
        scene.expire().await;
        scene.deliver([scene.recent("m-2")]).await;
        running.stop().await;

        let retention = LAYOUT.map_or(scene.retention, |it| scene.retention.partitioned(it));
        let timed = || scene.inbox().register(charge::handler()).retention(retention);
        let refused = timed().build().await.unwrap_err();
        assert!(refused.to_string().contains("stay duplicates"), "{refused}");
        accept_ids(&scene.admin, &refused).await;
        let _running = timed().start().await;
        // The old version claimed `m-2` half an hour before its creation time, and the watermark is now in between.
        let sql = format!("UPDATE inbox_processed_messages SET received_at = {}", Db::in_seconds(-1800));
        scene.sandbox.run(&sql).await;
        scene.sandbox.run("UPDATE inbox_consumers SET processed_retention_secs = 900").await;
        scene.purge().await;
        scene.deliver([scene.old("m-1"), scene.recent("m-2")]).await;
        assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
        assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
    }

    mod slow {
        use super::*;

        #[tokio::test]
        async fn the_test_kit_checks_a_handler_with_a_time() {
            let scene = Scene::<Db>::new(LAYOUT).await;
            let inbox = TestInbox::start(&scene.sandbox.pool, |inbox| {
                inbox.register(charge::handler()).state(scene.billing.clone()).retention(scene.retention)
            })
            .await;
            let message = |n| scene.recent(&format!("m-{n}"));
            inbox.checks(message, async || Ok(scene.sandbox.ledger_total().await)).all().await;
        }
    }
}

pub(super) use postgres::{charge, stored, untimed};

#[inbox_handler(consumer = "audit")]
pub(super) async fn audit(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, "audited").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_may_keep_messages_forever_only_if_all_its_handlers_have_a_time() {
    let scene = Scene::<Postgres>::new(None).await;
    let timed = || {
        let archive = SourceConfig::new(scene.sandbox.broker.queue("archive"))
            .id_scope("archive")
            .redelivery_window(std::time::Duration::MAX);
        scene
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
    let scene = Scene::<Postgres>::new(None).await;
    let inbox = scene.inbox().register(charge::handler());
    let _running = inbox
        .circuit_breaker(inbox_runtime::CircuitBreaker::default())
        .start()
        .await;
    scene.expire().await;
    scene
        .deliver((0..60).map(|n| scene.old(&format!("old-{n}"))))
        .await;
    scene.deliver([scene.recent("m-1")]).await;
    assert_eq!(scene.sandbox.dead_letters().await, ["late"; 60]);
    assert_eq!(scene.ledger().await, ["m-1"]);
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
        let scene = Scene::<Postgres>::new(None).await;
        let _running = scene.inbox().register(handler).start().await;
        scene.deliver([scene.old("m-1")]).await;
        scene.age().await;
        scene.sandbox.run(WAIT_BEFORE_INSERT).await;
        let mut lock = scene.sandbox.pool.begin().await.unwrap();
        lock.execute("SELECT pg_advisory_xact_lock(7)")
            .await
            .unwrap();

        scene.sandbox.publish(scene.old("m-1"));
        Postgres::until_one_waits(&scene.sandbox.pool).await;
        scene.purge().await;
        assert_eq!(scene.sandbox.claims_total().await, 0);
        lock.rollback().await.unwrap();
        scene.until_idle().await;
        assert_eq!(scene.ledger().await, ["m-1"]);
    }
}
