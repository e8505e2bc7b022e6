//! An alert appears with its cause, tells where and since when, and clears. A healthy service has none.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_listed, until_raised};
use inbox_guarantees::script::{Script, Step, run};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, from_orders,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::{Filter, ProcessState};
use inbox_runtime::config::{PurgePolicy, Retention, RetryPolicy};
use inbox_runtime::extract::{ExtractError, FromDelivery, Incoming};
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::monitor::{Alert, AlertKind, Monitor};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Outcome, Place, SourceConfig, State, Tx,
    inbox_handler,
};
use sqlx::Postgres;

const LONG_AGO: &str = "'2020-01-01 00:00:00'";
const CONFLICT: &str = "DO $$ BEGIN RAISE serialization_failure; END $$";
const MINUTE: Duration = Duration::from_mins(1);

/// Advances the clock of a single-threaded runtime.
pub(crate) async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Returns the alerts that are left in a minute unless their cause recurs. Reads them by another runtime's clock.
pub(crate) fn in_a_minute(monitor: &Monitor) -> Vec<Alert> {
    #[tokio::main(flavor = "current_thread")]
    async fn read(monitor: &Monitor) -> Vec<Alert> {
        skip(MINUTE).await;
        monitor.health().alerts
    }
    std::thread::scope(|scope| scope.spawn(|| read(monitor)).join().unwrap())
}

fn service<Db: TestDatabase>(sandbox: &Sandbox<Db>, script: Script) -> InboxBuilder<Db> {
    sandbox
        .inbox_on(sandbox.lazy_pool(10))
        .state(script)
        .fast_polls()
        .report_interval(Duration::from_millis(100))
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        sqlx::query("DELETE FROM drafts").execute(&mut *tx).await?;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "mail", mode = "stored")]
    async fn notify(_: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        sqlx::query("DELETE FROM letters").execute(&mut *tx).await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_faults_of_two_handlers_are_both_reported() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox
            .inbox()
            .register(charge::handler())
            .register(notify::handler())
            .fast_polls()
            .report_interval(Duration::from_millis(200));
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;

        let admin = sandbox.admin().await;
        eventually("both faults are reported", || async {
            let alerts = admin.status().await.unwrap().alerts;
            alerts.subjects(AlertKind::SchemaMismatch) == ["billing", "mail"]
        })
        .await;
        let fault = |alerts: Vec<Alert>| {
            let mut alerts = alerts.into_iter();
            alerts
                .find(|it| it.kind == AlertKind::SchemaMismatch)
                .unwrap()
        };
        let reported = fault(admin.status().await.unwrap().alerts);
        assert_eq!(reported.processes.len(), 1, "{reported:?}");
        assert_eq!(
            reported.since,
            fault(running.monitor().health().alerts).since
        );

        sandbox.run("CREATE TABLE drafts (id INTEGER)").await;
        sandbox.until_count(1, "ledger").await;
        let monitor = running.monitor();
        running.stop().await;
        assert_eq!(in_a_minute(&monitor), []);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_alert_from_the_tables_starts_at_the_time_that_they_record() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox.inbox().register(charge::handler()).start().await;
        sandbox.deliver(Envelope::new("{").id("m-1")).await;
        sandbox.until_count(1, "inbox_dead_letters").await;
        running.stop().await;

        let admin = sandbox.admin().await;
        let later = Db::in_seconds(600);
        for (kind, update) in [
            (
                AlertKind::DeadLetters,
                "inbox_dead_letters SET last_failed_at",
            ),
            (
                AlertKind::BlockedKeys,
                "inbox_messages SET status = 'stopped', ordering_key = 'a', next_attempt_at",
            ),
            (
                AlertKind::Overdue,
                "inbox_messages SET status = 'pending', stored_at",
            ),
            (
                AlertKind::Overdue,
                &format!("inbox_messages SET stored_at = {later}, delayed_since"),
            ),
        ] {
            sandbox.run(&format!("UPDATE {update} = {LONG_AGO}")).await;
            let alerts = admin.status().await.unwrap().alerts;
            let since = alerts
                .iter()
                .find(|it| it.kind == kind)
                .and_then(|it| it.since);
            let long_ago = UNIX_EPOCH + Duration::from_secs(1_577_836_800);
            assert_eq!(since, Some(long_ago), "{kind:?}: {alerts:?}");
        }
    }

    #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
    pub(super) async fn book(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        script.play(&id, tx).await?;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn dead_letters_and_blocked_keys_are_counted_by_consumer_until_they_are_discarded() {
        let sandbox = Db::fresh(4).await;
        let inbox = service(&sandbox, Script::default()).circuit_breaker(None);
        let running = inbox.register(book::handler()).start().await;
        for n in 0..10 {
            sandbox.publish(Envelope::new("{").id(format!("m-{n}")).key(n.to_string()));
        }
        until_raised(&running.monitor(), AlertKind::DeadLetters).await;
        for kind in [AlertKind::DeadLetters, AlertKind::BlockedKeys] {
            eventually("all ten are counted", || async {
                let alerts = until_listed(&sandbox, 1, kind).await;
                alerts.subjects(kind) == ["books"] && alerts.text().contains("has 10 ")
            })
            .await;
        }

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        admin.dead_letters().discard_all(&all, drop).await.unwrap();
        until_cleared(&running.monitor(), AlertKind::DeadLetters).await;
        let alerts = admin.status().await.unwrap().alerts;
        assert!(
            alerts.iter().all(|it| it.kind == AlertKind::Failing),
            "{alerts:?}"
        );
        assert_eq!(in_a_minute(&running.monitor()), []);
        running.stop().await;
    }
);

#[inbox_handler(consumer = "billing", isolation = "serializable")]
async fn pay(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Result<(), HandlerError> {
    script.play(&id, tx).await?;
    bill!(Postgres, order, id, tx);
    tx.publish("receipts", &order).key(&order.account).await?;
    tx.publish("reminders", &order).delay(120 * MINUTE).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_busy_service_raises_no_alert_through_a_rolling_restart() {
    const WAVE: i64 = 15;
    #[inbox_handler(
        consumer = "mail",
        mode = "stored",
        order_by = "key",
        not_before = "header:due"
    )]
    async fn mail(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        Ok(())
    }
    let sandbox = Postgres::fresh(4).await;
    let ids = || (0..3 * WAVE).map(|n| format!("m-{n}"));
    // All messages also update the same row.
    let script = ids()
        .enumerate()
        .fold(Script::default(), |script, (n, id)| match n % 8 {
            0 => script.once(&id, [Step::Fail("the bank is busy")]),
            _ => script.once(&id, [run(CONFLICT)]),
        });
    let start = || {
        let retry = RetryPolicy::default()
            .first_delay(Duration::from_millis(20))
            .max_conflict_runs(2);
        let purge = PurgePolicy::default().interval(Duration::from_secs(1));
        service(&sandbox, script.clone())
            .concurrency(2)
            .register(pay::handler())
            .register(mail::handler())
            .relay(sandbox.broker.clone())
            .retry(retry)
            .retention(Retention::default().purge(purge))
            .start()
    };
    let admin = sandbox.admin().await;
    let mut instances = vec![start().await, start().await];
    let monitors = RefCell::new(Vec::from_iter(instances.iter().map(Running::monitor)));
    let both_report = || async {
        let mut processes = admin.status().await.unwrap().processes;
        processes.retain(|it| it.state == ProcessState::Running);
        processes.len() == 2
    };
    eventually("both report", both_report).await;

    let working = Box::pin(async {
        for (n, id) in (0..).zip(ids()) {
            if n > 0 && n % WAVE == 0 {
                instances.remove(0).stop().await;
                instances.push(start().await);
                monitors.borrow_mut().push(instances[1].monitor());
                eventually("both report", both_report).await;
            }
            let message = match n % 5 {
                0 => order(&id).key(&id).header("due", "2062-01-01T00:00:00Z"),
                key => order(&id).key(key.to_string()),
            };
            sandbox.broker.publish_copies("orders", message, 2);
        }
        sandbox
            .until_count(3 * WAVE, "inbox_outbox WHERE status = 'sent'")
            .await;
    });
    let watching_processes = async {
        loop {
            for monitor in monitors.borrow().iter() {
                assert_eq!(monitor.health().alerts, []);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let watching_status = Box::pin(async {
        loop {
            assert_eq!(admin.status().await.unwrap().alerts, []);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    tokio::select! {
        () = working => {}
        () = watching_processes => {}
        () = watching_status => {}
    }
    for instance in instances {
        instance.stop().await;
    }
    assert_eq!(sandbox.ledger_total().await, 3 * WAVE);
}

#[tokio::test]
async fn conflicts_raise_an_alert_only_after_a_minute_without_a_success() {
    let sandbox = Postgres::fresh(4).await;
    let inbox = service(&sandbox, Script::default().always("m-1", [run(CONFLICT)]))
        .register(pay::handler())
        .retry(RetryPolicy::default().max_conflict_runs(1))
        .build()
        .await
        .unwrap();
    let monitor = inbox.monitor();
    let is_failing_after = async |id| {
        for _ in 0..10 {
            let outcome = Box::pin(inbox.process(from_orders(order(id))))
                .await
                .unwrap();
            assert_eq!(matches!(outcome, Outcome::Retry(_)), id == "m-1");
        }
        monitor.health().alerts.has(AlertKind::Failing)
    };
    assert!(!is_failing_after("m-1").await);
    assert_eq!(monitor.total().infrastructure, 0);
    skip(MINUTE).await;
    assert!(is_failing_after("m-1").await);
    assert!(!is_failing_after("m-2").await);
    assert_eq!(sandbox.ledger().await, ["m-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_backlog_is_overdue_unless_its_consumer_is_paused() {
    let (sandbox, may_finish) = (Postgres::fresh(4).await, Arc::<AtomicBool>::default());
    let ids = || (0..20).map(|n| format!("m-{n}"));
    let script = ids().fold(Script::default(), |script, id| {
        script.always(&id, [Step::Until(Arc::clone(&may_finish))])
    });
    let inbox = service(&sandbox, script)
        .concurrency(1)
        .register(postgres::book::handler())
        .build()
        .await
        .unwrap();
    let admin = inbox.admin().as_operator("ada");
    admin.pause("books").await.unwrap();
    until_listed(&sandbox, 1, AlertKind::NotReporting).await;
    let running = Running::start(inbox);
    until_raised(&running.monitor(), AlertKind::Paused).await;
    until_listed(&sandbox, 0, AlertKind::NotReporting).await;
    ids().for_each(|id| sandbox.publish(order(&id).key(id)));
    sandbox.until_acked().await;
    let overdue = format!("UPDATE inbox_messages SET stored_at = {LONG_AGO}");
    sandbox.run(&overdue).await;
    eventually("the age is counted", || async {
        admin.status().await.unwrap().consumers["books"].oldest > Some(600 * MINUTE)
    })
    .await;
    let alerts = admin.status().await.unwrap().alerts;
    assert!(
        alerts.has(AlertKind::Paused) && !alerts.has(AlertKind::Overdue),
        "{alerts:?}"
    );

    admin.resume("books").await.unwrap();
    assert!(!admin.status().await.unwrap().alerts.has(AlertKind::Paused));
    until_listed(&sandbox, 1, AlertKind::Overdue).await;
    may_finish.store(true, SeqCst);
    sandbox.until_count(20, "ledger").await;
    until_listed(&sandbox, 0, AlertKind::Overdue).await;
    running.stop().await;
    let earlier = "UPDATE inbox_reports SET written_at = written_at - interval '6 minutes'";
    sandbox.run(earlier).await;
    let stopped = until_listed(&sandbox, 1, AlertKind::NotRunning).await;
    assert_eq!(stopped.subjects(AlertKind::NotRunning), ["books"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_the_gap_in_a_deploy_nor_a_daily_purge_raises_an_alert() {
    let sandbox = Postgres::fresh(4).await;
    let daily = PurgePolicy::default().interval(Duration::from_hours(24));
    let inbox = service(&sandbox, Script::default())
        .report_interval(MINUTE)
        .retention(Retention::default().purge(daily))
        .register(pay::handler());
    let running = inbox.start().await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    let expired =
        "UPDATE inbox_processed_messages SET received_at = now() - interval '15 days 20 hours'";
    sandbox.run(expired).await;
    let status = sandbox.admin().await.status().await.unwrap();
    assert!(
        status.tables[0].purge_lag > Some(120 * MINUTE),
        "{status:?}"
    );
    assert_eq!(status.alerts, []);
    // A process that reports more often need not wait for this one's interval.
    let turn = "inbox_reports WHERE kind = 'checkpoint' AND expires_at <= now()";
    assert_eq!(sandbox.count(turn).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_rows_raise_an_alert_until_they_are_purged() {
    let sandbox = Postgres::fresh(4).await;
    let inbox = service(&sandbox, Script::default())
        .report_interval(None)
        .register(pay::handler());
    let running = inbox.start().await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    let expired = format!("UPDATE inbox_processed_messages SET received_at = {LONG_AGO}");
    sandbox.run(&expired).await;
    until_listed(&sandbox, 1, AlertKind::PurgeBehind).await;
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    assert_eq!(admin.purge(&all, drop).await.unwrap(), 1);
    until_listed(&sandbox, 0, AlertKind::PurgeBehind).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_table_that_rejects_a_message_on_its_way_raises_an_alert_that_expires() {
    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn forward(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Postgres, order, id, tx);
        tx.publish("receipts", &order).await?;
        Ok(())
    }
    let sandbox = Postgres::fresh(4).await;
    let running = service(&sandbox, Script::default())
        .register(forward::handler())
        .relay(sandbox.broker.clone())
        .start()
        .await;
    let faults = [
        (AlertKind::NotStored, "messages", "false"),
        (AlertKind::LeasingFailed, "messages", "status = 'pending'"),
        (AlertKind::ClaimFailed, "processed_messages", "false"),
        (AlertKind::HandlerFault, "outbox", "false"),
        (AlertKind::RelayFailed, "outbox", "status <> 'sent'"),
    ];
    for (kind, table, check) in faults {
        let fault = format!("ALTER TABLE inbox_{table} ADD CONSTRAINT {kind:?} CHECK ({check})");
        sandbox.run(&fault).await;
    }
    sandbox.publish(order("m-1"));
    for (kind, table, _) in faults {
        until_raised(&running.monitor(), kind).await;
        let remedy = format!("ALTER TABLE inbox_{table} DROP CONSTRAINT {kind:?}");
        sandbox.run(&remedy).await;
    }
    sandbox
        .until_count(1, "inbox_outbox WHERE status = 'sent'")
        .await;
    assert_eq!(in_a_minute(&running.monitor()), []);
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_in_the_applications_code_raises_an_alert_that_expires() {
    struct Region;
    impl FromDelivery for Region {
        fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
            match incoming.envelope().id.as_deref() {
                Some("argument") => Err(ExtractError::misconfigured("no region is set")),
                _ => Ok(Self),
            }
        }
    }
    #[inbox_handler(consumer = "billing")]
    async fn refuse(
        _: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        _region: Region,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "connection" {
            let stale = sqlx::query("DO $$ BEGIN RAISE USING ERRCODE = '26000'; END $$");
            stale.execute(&mut *tx).await?;
        }
        Err(HandlerError::reject("the account is closed"))
    }
    async fn hook(_: FailedMessage<'_>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        sqlx::query("DELETE FROM nowhere").execute(tx).await?;
        Ok(())
    }
    let sandbox = Postgres::fresh(10).await;
    let orders = SourceConfig::new(sandbox.broker.queue("orders"))
        .id([Place::IdProperty])
        .unordered()
        .transform(|envelope| async {
            match envelope.id.as_deref() {
                Some("transform") => Err(HandlerError::retry_after(MINUTE, "the vault is down")),
                _ => Ok(envelope),
            }
        });
    let running = sandbox
        .builder()
        .source("orders", orders)
        .register(refuse::handler().dead_letter_hook(hook))
        .circuit_breaker(None)
        .start()
        .await;
    let monitor = running.monitor();
    for (id, kind, detail) in [
        (
            "connection",
            AlertKind::HandlerFault,
            "losing its connection",
        ),
        ("hook", AlertKind::HandlerFault, "dead-letter hook"),
        ("transform", AlertKind::TransformFailed, "the vault is down"),
        ("argument", AlertKind::HandlerFault, "no region is set"),
    ] {
        sandbox.publish(order(id));
        eventually(detail, || async {
            let alerts = monitor.health().alerts;
            alerts
                .iter()
                .any(|it| it.kind == kind && it.detail.to_string().contains(detail))
        })
        .await;
    }
    running.stop().await;
    assert_eq!(in_a_minute(&monitor), []);
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_process_has_alerts_while_the_records_contradict_its_configuration() {
        let sandbox = Postgres::fresh(10).await;
        let inbox = sandbox.inbox().state(Script::default());
        let running = inbox.register(pay::handler()).start().await;
        for (is_raised, partitioned_from) in [(true, "now()"), (false, "NULL")] {
            let record =
                format!("UPDATE inbox_consumers SET partitioned_from = {partitioned_from}");
            sandbox.run(&record).await;
            // The process reads the records once a minute. `eventually` would count the skipped time.
            for seconds in 0.. {
                let alerts = running.monitor().health().alerts;
                if alerts.has(AlertKind::CreatedAtMissing) == is_raised {
                    break;
                }
                assert!(seconds < 3000, "{alerts:?}");
                skip(Duration::from_secs(1)).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        running.stop().await;
    }
}
