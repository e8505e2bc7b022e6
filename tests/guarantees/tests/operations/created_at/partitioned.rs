//! Deduplication stays exact while PostgreSQL partitions are created, missing, detached and dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::http::Client;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase as _, accept_ids, environment, eventually,
    from_orders,
};
use inbox_runtime::admin::{Filter, Partition, ReplayRequest};
use inbox_runtime::brokers::webhooks::{Webhook, serve};
use inbox_runtime::{
    Attempt, HandlerError, Outcome, Partitions, PurgePolicy, Response, State, Steps, Tx,
    inbox_handler,
};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Executor as _, PgPool, Postgres};
use tokio::net::TcpListener;

use super::late::{audit, charge, stored, untimed};
use super::scene::{DAY, HOUR, Scene, created, seconds, with_other_payload};

impl Scene<Postgres> {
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
    let scene = Scene::daily().await;
    let inbox = || {
        scene
            .inbox()
            .register(charge::handler())
            .register(ship::handler())
            .register(audit::handler())
    };
    let millis = seconds(scene.now - 3 * DAY).parse::<u64>().unwrap() * 1000;
    let uuid = format!(
        "{:08x}-{:04x}-7000-8000-000000000000",
        millis >> 16,
        millis & 0xffff
    );
    let running = inbox().start().await;
    scene.deliver(vec![scene.old(&uuid); 3]).await;
    assert_eq!(scene.claims().await, (2, 1));
    scene.expire().await;
    assert_eq!(scene.claims().await, (1, 1));
    running.stop().await;

    // The restart raises the retention again.
    let _running = inbox().start().await;
    scene.admin.create_partitions(DAY, "ada").await.unwrap();
    assert!(scene.old_partition().await.is_none());
    scene.deliver([scene.old(&uuid)]).await;
    assert_eq!(scene.ledger().await, [&*uuid, "audited", "shipped"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collision_is_detected_and_a_forced_replay_runs_it_even_during_a_drop() {
    let scene = Scene::daily().await;
    let _running = scene
        .inbox()
        .register(charge::handler())
        .dead_letter_collisions()
        .start()
        .await;
    let messages = [scene.recent("m-1"), scene.old("m-2")];
    scene.deliver(messages.clone()).await;
    scene.deliver(messages.map(with_other_payload)).await;
    assert_eq!(scene.sandbox.dead_letters().await, ["collision"; 2]);

    let letters = scene.admin.dead_letters();
    let force = async |id| letters.force_replay(scene.letter(id).await, "ada").await;
    force("m-1").await.unwrap();
    scene.detach().await;
    // The replay may be refused, but must not be accepted and then skipped as a duplicate.
    let during = force("m-2").await;
    scene.purge().await;
    if during.is_err() {
        force("m-2").await.unwrap();
    }
    scene.until_idle().await;
    assert_eq!(scene.ledger().await, ["m-1", "m-1", "m-2", "m-2"]);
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
    let (scene, calls) = (Scene::daily().await, Arc::<AtomicU32>::default());
    let inbox = scene
        .inbox()
        .register(call_and_fail_once::handler())
        .state(Arc::clone(&calls));
    let _running = inbox.fast_retries().start().await;
    scene.deliver([scene.old("m-1")]).await;
    scene.sandbox.run("DELETE FROM inbox_steps").await;
    scene.deliver([scene.old("m-1")]).await;
    assert_eq!(scene.claims().await, (1, 0));
    scene.expire().await;
    scene.deliver([scene.old("m-1")]).await;
    assert_eq!(
        (calls.load(SeqCst), scene.sandbox.ledger_total().await),
        (1, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_message_runs_again_on_request_but_not_for_a_copy() {
    let scene = Scene::daily().await;
    let _running = scene.inbox().register(stored::handler()).start().await;
    scene.deliver([scene.old("m-1")]).await;
    let request = ReplayRequest {
        id: "ticket-7",
        by: "ada",
        reason: "the VAT was wrong",
    };
    scene
        .admin
        .messages()
        .replay(&Filter::new().all_consumers(), request, drop)
        .await
        .unwrap();
    scene.until_idle().await;

    scene.sandbox.run("DELETE FROM inbox_messages").await;
    scene.deliver([scene.old("m-1")]).await;
    assert_eq!(scene.ledger().await, ["m-1"; 2]);
    assert_eq!(scene.sandbox.count("inbox_messages").await, 0);
    assert_eq!(scene.claims().await, (1, 0));
}

#[inbox_handler(consumer = "billing", created_at = "payload:/at")]
async fn pay(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<Response, HandlerError> {
    Postgres::bill(tx, &order, "paid").await?;
    Ok(Response::new(201).body(fastrand::u64(..).to_string()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_request_gets_the_first_response_until_it_is_refused_as_late() {
    let scene = Scene::daily().await;
    let endpoint = Webhook::idempotent("/payments", |_| Some("ada".to_owned()))
        .deadline(Duration::from_mins(5));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/payments", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, endpoint.router(), std::future::pending()));
    let inbox = scene
        .sandbox
        .builder()
        .source("api", endpoint)
        .register(pay::handler());
    let running = inbox.retention(scene.retention).start().await;
    let monitor = running.monitor();
    eventually("the source is open", || async {
        monitor.health().is_ready()
    })
    .await;
    let post = async |at: &str| {
        let body = format!(r#"{{"account":"acc-1","amount":100,"at":{at}}}"#);
        let response = Client::default()
            .post(&url, &[("idempotency-key", "k-1")], body)
            .await;
        (response.status, response.body)
    };

    let at = seconds(scene.now - 3 * DAY);
    let first = post(&at).await;
    assert_eq!((first.0, scene.claims().await), (201, (1, 0)));
    assert_eq!(post(&at).await, first);
    scene.expire().await;
    assert_eq!([post(&at).await.0, post("null").await.0], [400; 2]);
    assert_eq!(scene.ledger().await, ["paid"]);
    assert_eq!(scene.sandbox.count("inbox_dead_letters").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_proceed_while_a_drop_waits_for_a_handler() {
    let scene = Scene::daily().await;
    let inbox = scene
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let process = async |message| inbox.process(from_orders(message)).await.unwrap();
    let meanwhile = async {
        Postgres::until_one_waits(&scene.sandbox.pool).await;
        assert_eq!(process(scene.recent("m-1")).await, Outcome::Processed);
        assert_eq!(process(scene.recent("m-1")).await, Outcome::Duplicate);
        assert!(scene.old_partition().await.is_some());
        scene.billing.barrier.wait().await;
    };
    let (held, _) = tokio::join!(process(scene.old("held")), async {
        scene.billing.barrier.wait().await;
        tokio::join!(scene.expire(), meanwhile)
    });
    assert_eq!(held, Outcome::Processed);
    scene.billing.fix();
    assert_eq!(process(scene.old("held")).await, Outcome::DeadLettered);
    assert_eq!(scene.ledger().await, ["held", "m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_waits_for_a_backup_and_is_finished_after_an_interruption() {
    let scene = Scene::daily().await;
    let _running = scene.inbox().register(charge::handler()).start().await;
    scene.deliver([scene.old("m-1")]).await;
    scene.age().await;
    let mut reader = scene.sandbox.pool.begin().await.unwrap();
    reader
        .execute("SELECT FROM inbox_partitioned_claims")
        .await
        .unwrap();
    // A backup can read for hours, so the purge does not even begin.
    scene
        .admin
        .purge(&Filter::new().all_consumers(), "ada", drop)
        .await
        .unwrap();
    scene.deliver([scene.old("m-1")]).await;
    assert!(scene.old_partition().await.is_some());

    let like_a_handler = "LOCK TABLE ONLY inbox_partitioned_claims IN ROW EXCLUSIVE MODE";
    reader.execute(like_a_handler).await.unwrap();
    let kill = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let all = Filter::new().all_consumers();
    let (interrupted, ()) = tokio::join!(scene.admin.purge(&all, "ada", drop), async {
        Postgres::until_one_waits(&scene.sandbox.pool).await;
        scene.sandbox.run(kill).await;
    });
    interrupted.unwrap_err();
    reader.rollback().await.unwrap();
    assert_eq!(
        scene
            .sandbox
            .count("pg_inherits WHERE inhdetachpending")
            .await,
        1
    );

    scene.deliver([scene.recent("m-2")]).await;
    scene.purge().await;
    scene.deliver([scene.old("m-1")]).await;
    assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_waits_while_its_claim_is_in_a_detached_partition() {
    let scene = Scene::daily().await;
    let build = || scene.inbox().register(charge::handler()).build();
    let (inbox, message) = (build().await.unwrap(), || scene.old("rejected"));
    assert_eq!(
        inbox.process(from_orders(message())).await.unwrap(),
        Outcome::DeadLettered
    );
    scene.billing.fix();
    let running = Running::start(inbox);
    scene.retry_all().await;
    running.stop().await;

    scene.detach().await;
    let inbox = build().await.unwrap();
    let outcome = inbox.process(from_orders(message())).await.unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    scene.purge().await;
    assert_eq!(
        inbox.process(from_orders(message())).await.unwrap(),
        Outcome::Duplicate
    );
    scene.sandbox.assert_stored_once("rejected").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_partition_raises_an_alert_and_costs_no_attempt() {
    let scene = Scene::daily().await;
    let role = scene.sandbox.role().await;
    scene
        .sandbox
        .run(&format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
        ))
        .await;
    let options = PgConnectOptions::clone(&scene.sandbox.pool.connect_options());
    let without_ddl = PgPool::connect_lazy_with(options.options([("role", &role)]));
    let inbox = scene
        .inbox_on(&without_ddl)
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let outcome = inbox
        .process(from_orders(scene.recent("m-1")))
        .await
        .unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");

    let (monitor, _running) = (inbox.monitor(), Running::start(inbox));
    let has_alert = || monitor.health().alerts.text().contains("partition");
    scene
        .sandbox
        .broker
        .publish_copies("orders", scene.recent("m-1"), 2);
    eventually("an alert is raised", || async { has_alert() }).await;
    assert_eq!(scene.sandbox.attempts("m-1").await, 0);
    scene.admin.create_partitions(7 * DAY, "ada").await.unwrap();
    scene.until_idle().await;
    assert_eq!(scene.ledger().await, ["m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_is_raised_before_the_partitions_run_out_and_for_a_detached_one() {
    let scene = Scene::<Postgres>::new(Some(Partitions::Hourly)).await;
    let inbox = scene
        .inbox()
        .retention(scene.retention.processed(2 * HOUR).stored(HOUR));
    inbox.register(charge::handler()).build().await.unwrap();
    assert!(!scene.alerts().await.contains("partition"));
    scene.undo_partitions().await;
    scene.admin.create_partitions(HOUR, "ada").await.unwrap();
    assert!(scene.alerts().await.contains("inbox partitions create"));

    let name = &scene.admin.partitions().await.unwrap()[1].name;
    scene
        .sandbox
        .run(&format!(
            "ALTER TABLE inbox_partitioned_claims DETACH PARTITION {name}"
        ))
        .await;
    assert!(scene.alerts().await.contains(name));
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_wait_for_lost_partitions_and_are_late_once_the_loss_is_accepted() {
    let scene = Scene::daily().await;
    let build = || scene.inbox().register(charge::handler()).build();
    let messages = [scene.old("m-1"), created("m-2", scene.now + HOUR / 2)];
    build()
        .await
        .unwrap()
        .run_until(scene.deliver(messages.clone()))
        .await;
    scene.drop_all_partitions().await;

    let inbox = build().await.unwrap();
    scene.admin.create_partitions(DAY, "ada").await.unwrap();
    let alerts = [inbox.monitor().health().alerts.text(), scene.alerts().await];
    for message in messages.clone() {
        let outcome = inbox.process(from_orders(message)).await.unwrap();
        assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
        assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    }
    assert!(
        alerts.iter().all(|it| it.contains("accept-loss billing")),
        "{alerts:?}"
    );

    let accept = || scene.admin.accept_lost_partitions("billing", None, "ada");
    assert!(accept().await.unwrap());
    assert!(!accept().await.unwrap());
    inbox.run_until(scene.deliver(messages)).await;
    assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_was_stored_while_its_partition_was_lost_does_not_run() {
    let scene = Scene::daily().await;
    let _running = scene.inbox().register(stored::handler()).start().await;
    scene
        .deliver([scene.old("m-1"), scene.old("rejected")])
        .await;
    scene
        .sandbox
        .run("DELETE FROM inbox_messages WHERE status = 'done'")
        .await;
    scene.drop_all_partitions().await;
    scene.sandbox.publish(scene.old("m-1"));
    scene.sandbox.publish(scene.recent("m-2"));
    scene.sandbox.until_acked().await;
    // The copy must keep waiting even after its period has expired.
    scene.expire().await;

    let lost_at = Some(scene.now - HOUR / 2);
    scene
        .admin
        .accept_lost_partitions("billing", lost_at, "ada")
        .await
        .unwrap();
    scene.purge().await;
    scene.until_idle().await;
    assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_partition_is_refused() {
    let scene = Scene::daily().await;
    scene
        .sandbox
        .run("CREATE TABLE leftovers PARTITION OF inbox_partitioned_claims DEFAULT")
        .await;
    let built = scene.inbox().register(charge::handler()).build().await;
    let error = built.unwrap_err().to_string();
    assert!(error.contains("default partition leftovers"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn accepting_the_loss_of_one_partition_keeps_the_claims_in_the_others() {
    let scene = Scene::daily().await;
    let _running = scene.inbox().register(charge::handler()).start().await;
    let (older, lost) = (created("m-1", scene.now - 4 * DAY), scene.old("m-2"));
    scene.deliver([older.clone(), lost.clone()]).await;
    let name = scene.old_partition().await.unwrap().name;
    scene.sandbox.run(&format!("DROP TABLE {name}")).await;
    scene
        .admin
        .accept_lost_partitions("billing", None, "ada")
        .await
        .unwrap();
    scene.purge().await;
    scene.deliver([older, lost, scene.recent("m-3")]).await;
    assert_eq!(scene.ledger().await, ["m-1", "m-2", "m-3"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_from_a_downtime_longer_than_the_retention_does_not_wait_for_a_partition() {
    let scene = Scene::daily().await;
    scene
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    scene.undo_partitions().await;
    scene
        .sandbox
        .run(
            "UPDATE inbox_consumers SET partitioned_from = partitioned_from - interval '240 hours'",
        )
        .await;

    let inbox = scene
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    scene.purge().await;
    let outcome = inbox
        .process(from_orders(created("m-1", scene.now - 10 * DAY)))
        .await;
    assert_eq!(outcome.unwrap(), Outcome::DeadLettered);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbox_creates_and_drops_partitions_behind_a_transaction_pooler() {
    let scene = Scene::daily().await;
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pooler = pooler.database(scene.sandbox.pool.connect_options().get_database().unwrap());
    let pool = PgPool::connect_lazy_with(pooler.statement_cache_capacity(0));
    let purge = PurgePolicy::default().interval(Duration::from_secs(1));
    let inbox = scene
        .inbox_on(&pool)
        .register(charge::handler())
        .behind_transaction_pooler();
    let _running = inbox.retention(scene.retention.purge(purge)).start().await;
    let messages = [scene.old("m-1"), scene.recent("m-2")];
    scene.deliver(messages.clone()).await;
    assert_eq!(scene.claims().await, (2, 0));

    scene.age().await;
    eventually("the partition is dropped", || async {
        scene.old_partition().await.is_none()
    })
    .await;
    scene.deliver(messages).await;
    assert_eq!(scene.ledger().await, ["m-1", "m-2"]);
    assert_eq!(scene.sandbox.dead_letters().await, ["late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_consumer_moves_to_partitions_without_a_duplicate() {
    let scene = Scene::<Postgres>::new(None).await;
    let build_old = || scene.inbox().register(untimed::handler()).build();
    let retention = scene.retention.partitioned(Partitions::Hourly);
    let build_new = || {
        scene
            .inbox()
            .register(charge::handler())
            .retention(retention)
            .build()
    };
    let old = build_old().await.unwrap();
    accept_ids(&scene.admin, &build_new().await.unwrap_err()).await;
    let new = build_new().await.unwrap();
    for (id, instances) in [("m-1", [&old, &new]), ("m-2", [&new, &old])] {
        for (instance, outcome) in instances
            .into_iter()
            .zip([Outcome::Processed, Outcome::Duplicate])
        {
            assert_eq!(
                instance.process(from_orders(scene.old(id))).await.unwrap(),
                outcome
            );
        }
    }

    // This instance has no `partitioned` setting, and follows the consumer's record.
    let other = scene
        .inbox()
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    let from = scene
        .admin
        .start_partitioning("billing", "ada")
        .await
        .unwrap();
    assert!(
        from > scene.now + HOUR,
        "a claimed message can be an hour ahead"
    );
    let refused = build_old().await.unwrap_err();
    assert!(refused.to_string().contains("partition"), "{refused}");

    // Five hours pass.
    scene.undo_partitions().await;
    scene
        .sandbox
        .run("UPDATE inbox_consumers SET partitioned_from = partitioned_from - interval '5 hours'")
        .await;
    scene.admin.create_partitions(HOUR, "ada").await.unwrap();
    let from = from - 5 * HOUR;
    for (instance, outcome) in [(&new, Outcome::Processed), (&other, Outcome::Duplicate)] {
        assert_eq!(
            instance
                .process(from_orders(scene.old("m-1")))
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
    assert_eq!(scene.ledger().await, ["m-1", "m-2", "m-3", "m-4"]);
    assert_eq!(scene.claims().await, (1, 3));
}

#[inbox_handler(consumer = "ordering", created_at = "header:created-at")]
async fn forward(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    tx.publish("orders", &order).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restore_the_next_service_books_a_message_once() {
    let (first, next) = (Scene::<Postgres>::new(None).await, Scene::daily().await);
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
        let scene = Scene::daily().await;
        let _running = scene.inbox().register(charge::handler()).start().await;
        scene.deliver([scene.old("m-1")]).await;
        scene.age().await;
        let lose_once = "CREATE SEQUENCE tries;
            CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF nextval('tries') = 1 THEN RAISE deadlock_detected; END IF; RETURN NULL; END $$;
            CREATE TRIGGER lose AFTER UPDATE OF partitioned_from ON inbox_consumers EXECUTE FUNCTION lose()";
        scene.sandbox.run(lose_once).await;
        scene.purge().await;
        assert_eq!(scene.sandbox.count("tries WHERE last_value > 1").await, 1);
        assert!(scene.old_partition().await.is_none());
        scene.deliver([scene.old("m-1")]).await;
        assert_eq!(scene.ledger().await, ["m-1"]);
    }
}
