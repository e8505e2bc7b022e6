//! Deduplication stays exact while PostgreSQL partitions are created, missing, detached and dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_listed, until_raised};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase as _, environment, eventually, from_orders,
};
use inbox_runtime::admin::{Filter, Partition, RerunRequest};
use inbox_runtime::config::{Partitions, PurgePolicy};
use inbox_runtime::extract::Attempt;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Outcome, State, Steps, Tx, inbox_handler};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Executor as _, PgPool, Postgres};

use super::late::{audit, charge, stored, untimed};
use super::timeline::{DAY, HOUR, Timeline, created, seconds, with_other_payload};
use crate::alerts::in_a_minute;

impl Timeline<Postgres> {
    async fn daily() -> Self {
        Self::new(Some(Partitions::Daily)).await
    }

    /// Counts the partitioned and the unpartitioned claims.
    async fn claims(&self) -> (i64, i64) {
        (
            self.sandbox.count("inbox_partitioned_claims").await,
            self.sandbox.claims_total().await,
        )
    }

    /// Returns the partition of `billing` for old messages.
    async fn old_partition(&self) -> Option<Partition> {
        let mut all = self.admin.partitions().await.unwrap().into_iter();
        all.find(|it| {
            it.consumer == "billing" && (it.start..it.end).contains(&(self.now - 3 * DAY))
        })
    }

    /// Leaves the partition for old messages as a purge does that is killed after detaching it.
    async fn detach(&self) {
        let end = self.old_partition().await.unwrap().end;
        self.sandbox
            .run("UPDATE inbox_consumers SET watermark = now() - interval '1 hour'")
            .await;
        let all = self.admin.partitions().await.unwrap();
        for Partition { name, .. } in all.iter().filter(|it| it.end <= end) {
            self.sandbox
                .run(&format!(
                    "ALTER TABLE inbox_partitioned_claims DETACH PARTITION {name}"
                ))
                .await;
        }
    }

    async fn alerts(&self) -> String {
        self.admin.status().await.unwrap().alerts.text()
    }

    /// Leaves the consumer as if it had never had a partition.
    async fn undo_partitions(&self) {
        self.drop_all_partitions().await;
        self.sandbox
            .run("UPDATE inbox_consumers SET partition_ranges = NULL")
            .await;
    }

    async fn drop_all_partitions(&self) {
        for partition in self.admin.partitions().await.unwrap() {
            self.sandbox
                .run(&format!("DROP TABLE {}", partition.name))
                .await;
        }
    }
}

#[inbox_handler(consumer = "shipping", created_at = "id")]
async fn ship(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, "shipped").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_affects_no_other_consumer_and_is_never_undone() {
    let timeline = Timeline::daily().await;
    let inbox = || {
        timeline
            .inbox()
            .register(charge::handler())
            .register(ship::handler())
            .register(audit::handler())
    };
    let millis = seconds(timeline.now - 3 * DAY).parse::<u64>().unwrap() * 1000;
    let uuid = format!(
        "{:08x}-{:04x}-7000-8000-000000000000",
        millis >> 16,
        millis & 0xffff
    );
    let running = inbox().start().await;
    timeline.deliver(vec![timeline.old(&uuid); 3]).await;
    assert_eq!(timeline.claims().await, (2, 1));
    timeline.expire().await;
    assert_eq!(timeline.claims().await, (1, 1));
    running.stop().await;

    // The restart raises the retention again.
    let _running = inbox().start().await;
    timeline.admin.create_partitions(DAY).await.unwrap();
    assert!(timeline.old_partition().await.is_none());
    timeline.deliver([timeline.old(&uuid)]).await;
    assert_eq!(
        timeline.sorted_ledger().await,
        [&*uuid, "audited", "shipped"]
    );
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collision_is_detected_and_a_forced_replay_runs_it_even_during_a_drop() {
    let timeline = Timeline::daily().await;
    let _running = timeline.inbox().register(charge::handler()).start().await;
    let messages = [timeline.recent("m-1"), timeline.old("m-2")];
    timeline.deliver(messages.clone()).await;
    timeline.deliver(messages.map(with_other_payload)).await;
    assert_eq!(timeline.sandbox.dead_letters().await, ["collision"; 2]);

    let letters = timeline.admin.dead_letters();
    let force = async |id| letters.force_replay(timeline.letter(id).await).await;
    force("m-1").await.unwrap();
    timeline.detach().await;
    // The replay may be refused, but must not be accepted and then skipped as a duplicate.
    let during = force("m-2").await;
    timeline.purge().await;
    if during.is_err() {
        force("m-2").await.unwrap();
    }
    timeline.until_idle().await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-1", "m-2", "m-2"]);
}

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn call_and_fail_once(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    State(calls): State<Arc<AtomicU32>>,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    let call = |_| async { Ok::<_, String>(calls.fetch_add(1, SeqCst)) };
    steps.run("call", call).await?;
    let mut tx = steps.begin().await;
    Postgres::bill(&mut tx, &order, "called").await?;
    match attempt.0 {
        1 => Err("not yet".into()),
        _ => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_is_not_repeated_for_a_retry_a_duplicate_or_a_late_copy() {
    let (timeline, calls) = (Timeline::daily().await, Arc::<AtomicU32>::default());
    let inbox = timeline
        .inbox()
        .register(call_and_fail_once::handler())
        .state(Arc::clone(&calls));
    let _running = inbox.fast_retries().start().await;
    timeline.deliver([timeline.old("m-1")]).await;
    timeline.sandbox.run("DELETE FROM inbox_steps").await;
    timeline.deliver([timeline.old("m-1")]).await;
    assert_eq!(timeline.claims().await, (1, 0));
    timeline.expire().await;
    timeline.deliver([timeline.old("m-1")]).await;
    assert_eq!(
        (calls.load(SeqCst), timeline.sandbox.ledger_total().await),
        (1, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_message_runs_again_on_request_but_not_for_a_copy() {
    let timeline = Timeline::daily().await;
    let _running = timeline.inbox().register(stored::handler()).start().await;
    timeline.deliver([timeline.old("m-1")]).await;
    let request = RerunRequest::new("ticket-7", "the VAT was wrong");
    timeline
        .admin
        .messages()
        .rerun(&Filter::new().all_consumers(), request, drop)
        .await
        .unwrap();
    timeline.until_idle().await;

    timeline.sandbox.run("DELETE FROM inbox_messages").await;
    timeline.deliver([timeline.old("m-1")]).await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1"; 2]);
    assert_eq!(timeline.sandbox.count("inbox_messages").await, 0);
    assert_eq!(timeline.claims().await, (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_proceed_while_a_drop_waits_for_a_handler() {
    let timeline = Timeline::daily().await;
    let inbox = timeline
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let process = async |message| inbox.process(from_orders(message)).await.unwrap();
    let meanwhile = async {
        Postgres::until_one_waits(&timeline.sandbox.pool).await;
        assert_eq!(process(timeline.recent("m-1")).await, Outcome::Processed);
        assert_eq!(process(timeline.recent("m-1")).await, Outcome::Duplicate);
        assert!(timeline.old_partition().await.is_some());
        timeline.billing.barrier.wait().await;
    };
    let (held, _) = tokio::join!(process(timeline.old("held")), async {
        timeline.billing.barrier.wait().await;
        tokio::join!(timeline.expire(), meanwhile)
    });
    assert_eq!(held, Outcome::Processed);
    timeline.billing.fix();
    assert_eq!(process(timeline.old("held")).await, Outcome::DeadLettered);
    assert_eq!(timeline.sorted_ledger().await, ["held", "m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_waits_for_a_backup_and_is_finished_after_an_interruption() {
    let timeline = Timeline::daily().await;
    let _running = timeline.inbox().register(charge::handler()).start().await;
    timeline.deliver([timeline.old("m-1")]).await;
    timeline.age().await;
    let mut reader = timeline.sandbox.pool.begin().await.unwrap();
    reader
        .execute("SELECT FROM inbox_partitioned_claims")
        .await
        .unwrap();
    // A backup can read for hours, so the purge does not even begin.
    timeline
        .admin
        .purge(&Filter::new().all_consumers(), drop)
        .await
        .unwrap();
    timeline.deliver([timeline.old("m-1")]).await;
    assert!(timeline.old_partition().await.is_some());

    let like_a_handler = "LOCK TABLE ONLY inbox_partitioned_claims IN ROW EXCLUSIVE MODE";
    reader.execute(like_a_handler).await.unwrap();
    let kill = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let all = Filter::new().all_consumers();
    let (interrupted, ()) = tokio::join!(timeline.admin.purge(&all, drop), async {
        Postgres::until_one_waits(&timeline.sandbox.pool).await;
        timeline.sandbox.run(kill).await;
    });
    interrupted.unwrap_err();
    reader.rollback().await.unwrap();
    assert_eq!(
        timeline
            .sandbox
            .count("pg_inherits WHERE inhdetachpending")
            .await,
        1
    );

    timeline.deliver([timeline.recent("m-2")]).await;
    timeline.purge().await;
    timeline.deliver([timeline.old("m-1")]).await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_waits_while_its_claim_is_in_a_detached_partition() {
    let timeline = Timeline::daily().await;
    let build = || timeline.inbox().register(charge::handler()).build();
    let (inbox, message) = (build().await.unwrap(), || timeline.old("rejected"));
    assert_eq!(
        inbox.process(from_orders(message())).await.unwrap(),
        Outcome::DeadLettered
    );
    timeline.billing.fix();
    let running = Running::start(inbox);
    timeline.retry_all().await;
    running.stop().await;

    timeline.detach().await;
    let inbox = build().await.unwrap();
    let outcome = inbox.process(from_orders(message())).await.unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    timeline.purge().await;
    assert_eq!(
        inbox.process(from_orders(message())).await.unwrap(),
        Outcome::Duplicate
    );
    timeline.sandbox.assert_stored_once("rejected").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_partition_raises_an_alert_and_costs_no_attempt() {
    let timeline = Timeline::daily().await;
    let role = timeline.sandbox.role().await;
    timeline
        .sandbox
        .run(&format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
        ))
        .await;
    let options = PgConnectOptions::clone(&timeline.sandbox.pool.connect_options());
    let without_ddl = PgPool::connect_lazy_with(options.options([("role", &role)]));
    let inbox = timeline
        .inbox_on(&without_ddl)
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let outcome = inbox
        .process(from_orders(timeline.recent("m-1")))
        .await
        .unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");

    let (monitor, _running) = (inbox.monitor(), Running::start(inbox));
    timeline
        .sandbox
        .broker
        .publish_copies("orders", timeline.recent("m-1"), 2);
    until_raised(&monitor, AlertKind::ClaimWithoutPartition).await;
    assert_eq!(timeline.sandbox.attempts("m-1").await, 0);
    timeline.admin.create_partitions(7 * DAY).await.unwrap();
    timeline.until_idle().await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1"]);
    assert!(!in_a_minute(&monitor).has(AlertKind::ClaimWithoutPartition));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_is_raised_before_the_partitions_run_out_and_for_a_detached_one() {
    let timeline = Timeline::<Postgres>::new(Some(Partitions::Hourly)).await;
    let inbox = timeline
        .inbox()
        .retention(timeline.retention.processed(2 * HOUR).stored(HOUR));
    inbox.register(charge::handler()).build().await.unwrap();
    assert!(!timeline.alerts().await.contains("partition"));
    timeline.undo_partitions().await;
    timeline.admin.create_partitions(HOUR).await.unwrap();
    assert!(timeline.alerts().await.contains("inbox partitions create"));
    until_listed(&timeline.sandbox, 1, AlertKind::PartitionsRunningOut).await;
    timeline
        .admin
        .create_partitions(DAY + 2 * HOUR)
        .await
        .unwrap();
    until_listed(&timeline.sandbox, 0, AlertKind::PartitionsRunningOut).await;

    let name = &timeline.admin.partitions().await.unwrap()[1].name;
    timeline
        .sandbox
        .run(&format!(
            "ALTER TABLE inbox_partitioned_claims DETACH PARTITION {name}"
        ))
        .await;
    assert!(timeline.alerts().await.contains(name));
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_wait_for_lost_partitions_and_are_late_once_the_loss_is_accepted() {
    let timeline = Timeline::daily().await;
    let build = || timeline.inbox().register(charge::handler()).build();
    let messages = [timeline.old("m-1"), created("m-2", timeline.now + HOUR / 2)];
    build()
        .await
        .unwrap()
        .run_until(timeline.deliver(messages.clone()))
        .await;
    timeline.drop_all_partitions().await;

    let inbox = build().await.unwrap();
    timeline.admin.create_partitions(DAY).await.unwrap();
    let alerts = [
        inbox.monitor().health().alerts.text(),
        timeline.alerts().await,
    ];
    for message in messages.clone() {
        let outcome = inbox.process(from_orders(message)).await.unwrap();
        assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
        assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    }
    assert!(
        alerts.iter().all(|it| it.contains("accept-loss billing")),
        "{alerts:?}"
    );

    let accept = || timeline.admin.accept_lost_partitions("billing", None);
    until_listed(&timeline.sandbox, 1, AlertKind::PartitionsMissing).await;
    assert!(accept().await.unwrap());
    until_listed(&timeline.sandbox, 0, AlertKind::PartitionsMissing).await;
    assert!(!accept().await.unwrap());
    inbox.run_until(timeline.deliver(messages)).await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_was_stored_while_its_partition_was_lost_does_not_run() {
    let timeline = Timeline::daily().await;
    let _running = timeline.inbox().register(stored::handler()).start().await;
    timeline
        .deliver([timeline.old("m-1"), timeline.old("rejected")])
        .await;
    timeline
        .sandbox
        .run("DELETE FROM inbox_messages WHERE status = 'done'")
        .await;
    timeline.drop_all_partitions().await;
    timeline.sandbox.publish(timeline.old("m-1"));
    timeline.sandbox.publish(timeline.recent("m-2"));
    timeline.sandbox.until_acked().await;
    // The copy must keep waiting even after its period has expired.
    timeline.expire().await;

    let lost_at = Some(timeline.now - HOUR / 2);
    timeline
        .admin
        .accept_lost_partitions("billing", lost_at)
        .await
        .unwrap();
    timeline.purge().await;
    timeline.until_idle().await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_is_accepted_although_a_killed_process_holds_a_lease() {
    let timeline = Timeline::daily().await;
    let running = timeline.inbox().register(stored::handler()).start().await;
    timeline.deliver([timeline.old("m-1")]).await;
    running.stop().await;
    let lease = "UPDATE inbox_messages SET status = 'processing', done_at = NULL, claimed_at = now(), \
        claim_token = 'killed', next_attempt_at = now() + interval '1 hour'";
    timeline.sandbox.run(lease).await;
    timeline.drop_all_partitions().await;

    let accepting = timeline.admin.accept_lost_partitions("billing", None);
    assert!(accepting.await.unwrap());
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_partition_is_refused() {
    let timeline = Timeline::daily().await;
    timeline
        .sandbox
        .run("CREATE TABLE leftovers PARTITION OF inbox_partitioned_claims DEFAULT")
        .await;
    let built = timeline.inbox().register(charge::handler()).build().await;
    let error = built.unwrap_err().to_string();
    assert!(error.contains("default partition leftovers"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn accepting_the_loss_of_one_partition_keeps_the_claims_in_the_others() {
    let timeline = Timeline::daily().await;
    let _running = timeline.inbox().register(charge::handler()).start().await;
    let (older, lost) = (created("m-1", timeline.now - 4 * DAY), timeline.old("m-2"));
    timeline.deliver([older.clone(), lost.clone()]).await;
    let name = timeline.old_partition().await.unwrap().name;
    timeline.sandbox.run(&format!("DROP TABLE {name}")).await;
    timeline
        .admin
        .accept_lost_partitions("billing", None)
        .await
        .unwrap();
    timeline.purge().await;
    timeline
        .deliver([older, lost, timeline.recent("m-3")])
        .await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2", "m-3"]);
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_from_a_downtime_longer_than_the_retention_does_not_wait_for_a_partition() {
    let timeline = Timeline::daily().await;
    timeline
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    timeline.undo_partitions().await;
    timeline
        .sandbox
        .run(
            "UPDATE inbox_consumers SET partitioned_from = partitioned_from - interval '240 hours'",
        )
        .await;

    let inbox = timeline
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    timeline.purge().await;
    let outcome = inbox
        .process(from_orders(created("m-1", timeline.now - 10 * DAY)))
        .await;
    assert_eq!(outcome.unwrap(), Outcome::DeadLettered);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbox_creates_and_drops_partitions_behind_a_transaction_pooler() {
    let timeline = Timeline::daily().await;
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pooler = pooler.database(
        timeline
            .sandbox
            .pool
            .connect_options()
            .get_database()
            .unwrap(),
    );
    let pool = PgPool::connect_lazy_with(pooler);
    let purge = PurgePolicy::default().interval(Duration::from_secs(1));
    let inbox = timeline
        .inbox_on(&pool)
        .register(charge::handler())
        .behind_transaction_pooler();
    let _running = inbox
        .retention(timeline.retention.purge(purge))
        .start()
        .await;
    let messages = [timeline.old("m-1"), timeline.recent("m-2")];
    timeline.deliver(messages.clone()).await;
    assert_eq!(timeline.claims().await, (2, 0));

    timeline.age().await;
    eventually("the partition is dropped", || async {
        timeline.old_partition().await.is_none()
    })
    .await;
    timeline.deliver(messages).await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2"]);
    assert_eq!(timeline.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_consumer_moves_to_partitions_without_a_duplicate() {
    let timeline = Timeline::<Postgres>::new(None).await;
    let build_old = || timeline.inbox().register(untimed::handler()).build();
    let retention = timeline.retention.partitioned(Partitions::Hourly);
    let build_new = || {
        timeline
            .inbox()
            .register(charge::handler())
            .retention(retention)
            .build()
    };
    let old = build_old().await.unwrap();
    // The old rules are unused, so they are replaced. The old instance is not seen, and must still find every claim.
    let new = build_new().await.unwrap();
    for (id, instances) in [("m-1", [&old, &new]), ("m-2", [&new, &old])] {
        for (instance, outcome) in instances
            .into_iter()
            .zip([Outcome::Processed, Outcome::Duplicate])
        {
            assert_eq!(
                instance
                    .process(from_orders(timeline.old(id)))
                    .await
                    .unwrap(),
                outcome
            );
        }
    }

    // This instance has no `partitioned` setting, and follows the consumer's record.
    let other = timeline
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let from = timeline.admin.start_partitioning("billing").await.unwrap();
    assert!(
        from > timeline.now + HOUR,
        "a claimed message can be an hour ahead"
    );
    let refused = build_old().await.unwrap_err();
    assert!(refused.to_string().contains("partition"), "{refused}");

    // Five hours pass.
    timeline.undo_partitions().await;
    timeline
        .sandbox
        .run("UPDATE inbox_consumers SET partitioned_from = partitioned_from - interval '5 hours'")
        .await;
    timeline.admin.create_partitions(HOUR).await.unwrap();
    let from = from - 5 * HOUR;
    for (instance, outcome) in [(&new, Outcome::Processed), (&other, Outcome::Duplicate)] {
        assert_eq!(
            instance
                .process(from_orders(timeline.old("m-1")))
                .await
                .unwrap(),
            Outcome::Duplicate
        );
        for message in [
            created("m-3", from - Duration::from_secs(1)),
            created("m-4", from),
        ] {
            assert_eq!(
                instance.process(from_orders(message)).await.unwrap(),
                outcome
            );
        }
    }
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2", "m-3", "m-4"]);
    assert_eq!(timeline.claims().await, (1, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_session_notices_that_its_claims_have_moved_to_the_other_table() {
    let timeline = Timeline::daily().await;
    let running = timeline
        .inbox()
        .register(charge::handler())
        .concurrency(1)
        .start()
        .await;
    timeline
        .deliver([timeline.old("m-1"), timeline.old("m-2")])
        .await;
    assert_eq!(timeline.claims().await, (2, 0));

    // The session sees a consumer without partitions. Then it gets a copy of a message that is claimed in one.
    let set = "UPDATE inbox_consumers SET partitioned_from =";
    timeline.sandbox.run(&format!("{set} NULL")).await;
    timeline
        .deliver([timeline.old("m-3"), timeline.old("m-4")])
        .await;
    timeline
        .sandbox
        .run(&format!("{set} now() - interval '4 days'"))
        .await;
    timeline
        .deliver([timeline.old("m-1"), timeline.old("m-2")])
        .await;
    running.stop().await;
    assert_eq!(timeline.sorted_ledger().await, ["m-1", "m-2", "m-3", "m-4"]);
    assert_eq!(timeline.claims().await, (2, 2));
}

#[inbox_handler(consumer = "ordering", created_at = "header:created-at")]
async fn forward(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    tx.publish("orders", &order).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restore_the_next_service_books_a_message_once() {
    let (first, next) = (
        Timeline::<Postgres>::new(None).await,
        Timeline::daily().await,
    );
    let _running = next.inbox().register(charge::handler()).start().await;
    for _ in 0..2 {
        // Restores a backup that is older than the service's first start.
        first
            .sandbox
            .run("TRUNCATE inbox_processed_messages, inbox_outbox, inbox_consumers, inbox_relay")
            .await;
        let running = first
            .inbox()
            .register(forward::handler())
            .relay(next.sandbox.broker.clone())
            .start()
            .await;
        first.deliver([first.old("m-1")]).await;
        first
            .sandbox
            .until_count(1, "inbox_outbox WHERE status = 'sent'")
            .await;
        running.stop().await;
        next.until_idle().await;
    }
    assert_eq!(
        (next.sandbox.ledger_total().await, next.claims().await),
        (1, (1, 0))
    );
    assert_eq!(next.sandbox.count("inbox_dead_letters").await, 0);
}

mod slow {
    use super::*;

    /// A trigger raises the error, because the victim of a real deadlock depends on timing.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_drop_that_loses_a_deadlock_is_repeated() {
        let timeline = Timeline::daily().await;
        let _running = timeline.inbox().register(charge::handler()).start().await;
        timeline.deliver([timeline.old("m-1")]).await;
        timeline.age().await;
        let lose_once = "CREATE SEQUENCE tries;
            CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF nextval('tries') = 1 THEN RAISE deadlock_detected; END IF; RETURN NULL; END $$;
            CREATE TRIGGER lose AFTER UPDATE OF partitioned_from ON inbox_consumers EXECUTE FUNCTION lose()";
        timeline.sandbox.run(lose_once).await;
        timeline.purge().await;
        assert_eq!(
            timeline.sandbox.count("tries WHERE last_value > 1").await,
            1
        );
        assert!(timeline.old_partition().await.is_none());
        timeline.deliver([timeline.old("m-1")]).await;
        assert_eq!(timeline.sorted_ledger().await, ["m-1"]);
    }
}
