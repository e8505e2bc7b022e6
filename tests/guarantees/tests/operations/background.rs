//! Work that is the same for every process is done by one, and a task that keeps failing raises an alert.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared};
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, TestDatabase as _, eventually, on_each_database_tiered,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use sqlx::Postgres;

use crate::alerts::skip;

const MINUTE: Duration = Duration::from_mins(1);
/// Skipping time before this event would make that report time out.
pub(crate) const STARTED: &str = "reported the startup";

const HOUR: Duration = Duration::from_hours(1);

/// Waits until the log has `count` lines with one of these texts.
pub(crate) async fn until_logged(log: &EventLog, count: usize, texts: &[&str]) {
    let found = || {
        texts
            .iter()
            .map(|it| log.text().matches(it).count())
            .sum::<usize>()
    };
    eventually(&format!("{count} of {texts:?}"), || async {
        found() >= count
    })
    .await;
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn idle(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test]
    async fn one_process_purges_for_all_and_an_operator_needs_no_turn() {
        let ((log, _guard), sandbox) = (EventLog::of_thread(), Db::fresh(4).await);
        let (mut all, hourly) = (Vec::new(), Some(PurgePolicy::default().interval(HOUR)));
        for policy in [None, hourly, hourly, hourly] {
            let inbox = sandbox
                .inbox_on(sandbox.lazy_pool(8))
                .register(idle::handler());
            let inbox = inbox.poll_interval(HOUR).report_interval(None);
            let running = inbox
                .retention(Retention::default().purge(policy))
                .start()
                .await;
            running.until_ready().await;
            all.push(running);
        }
        let expire = async |id: &str| {
            let (table, then) = ("inbox_processed_messages", Db::in_seconds(-5_000_000));
            let values = format!("VALUES ('{id}', 'billing', {then})");
            sandbox
                .run(&format!(
                    "INSERT INTO {table} (message_id, consumer_name, received_at) {values}"
                ))
                .await;
        };
        expire("m-1").await;
        skip(HOUR / 4).await;
        until_logged(&log, 3, &["the purge has finished", "the purge is skipped"]).await;
        assert_eq!(log.text().matches("the purge has finished").count(), 1);
        assert_eq!(sandbox.claims_total().await, 0);

        expire("m-2").await;
        let (admin, filter) = (sandbox.admin().await, Filter::new().all_consumers());
        assert_eq!(admin.purge(&filter, drop).await.unwrap(), 1);
        for running in all {
            running.stop().await;
        }
    }

    #[tokio::test]
    async fn readers_use_the_reported_counts_until_an_action_or_a_shutdown() {
        let ((log, _guard), sandbox) = (EventLog::of_thread(), Db::fresh(4).await);
        let inbox = || {
            let inbox = sandbox
                .inbox_on(sandbox.lazy_pool(8))
                .register(idle::handler());
            inbox
                .poll_interval(HOUR)
                .retention(Retention::default().purge(None))
        };
        let add_dead = || {
            let insert = "INSERT INTO inbox_outbox (message_id, destination, payload, status)
                VALUES ('m', 'x', '', 'dead')";
            sandbox.run(insert)
        };
        add_dead().await;
        let reporting = inbox().report_interval(MINUTE).start().await;
        until_logged(&log, 1, &[STARTED]).await;
        reporting.until_ready().await;
        skip(MINUTE).await;
        until_logged(&log, 1, &["counted the unfinished rows"]).await;
        add_dead().await;

        let admin = sandbox.admin().await;
        let status = admin.status().await.unwrap();
        assert_eq!(status.unfinished.outbox.dead, 1);
        let relay = inbox()
            .relay(sandbox.broker.clone())
            .report_interval(None)
            .start()
            .await;
        let measured = || relay.monitor().relay().unwrap();
        eventually("the relay's gauges", || async {
            measured().counted_at.is_some()
        })
        .await;
        assert_eq!(
            (measured().outbox.dead, measured().counted_at),
            (1, Some(status.counted_at))
        );
        relay.stop().await;

        let reports = || sandbox.texts("SELECT report FROM inbox_reports ORDER BY kind, name");
        let before = reports().await;
        admin.resume("billing").await.unwrap();
        assert_eq!(admin.status().await.unwrap().unfinished.outbox.dead, 2);
        assert_eq!(reports().await, before, "a reader wrote a report");

        sandbox.run("DELETE FROM inbox_audit").await;
        let dead = async || {
            sandbox
                .admin()
                .await
                .status()
                .await
                .unwrap()
                .unfinished
                .outbox
                .dead
        };
        assert_eq!(dead().await, 1);
        reporting.stop().await;
        assert_eq!(dead().await, 2);
    }
);

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_failing_task_has_an_alert_that_only_its_own_success_clears() {
        let sandbox = Postgres::fresh(4).await;
        let inbox = sandbox
            .inbox_on(sandbox.lazy_pool(10))
            .register(postgres::idle::handler());
        let inbox = inbox.relay(sandbox.broker.clone()).fast_polls();
        let running = inbox
            .report_interval(Duration::from_millis(100))
            .start()
            .await;
        running.until_ready().await;
        let rename = async |table: &str, from: &str, to: &str| {
            sandbox
                .run(&format!("ALTER TABLE inbox_{table} RENAME {from} TO {to}"))
                .await;
        };
        // The first column is read by the poll, and the second by the counts. The relay needs neither.
        rename("messages", "recipients", "one").await;
        rename("dead_letters", "cause", "other").await;
        let failing = || {
            let alerts = running.monitor().health().alerts.into_iter();
            Vec::from_iter(alerts.map(|it| (it.kind, it.subject.task.unwrap_or_default())))
        };
        let expected = |tasks: &[&str]| {
            Vec::from_iter(
                tasks
                    .iter()
                    .map(|it| (AlertKind::TaskFailing, it.to_string())),
            )
        };
        eventually("two tasks fail", || async {
            failing() == expected(&["counts", "poll"])
        })
        .await;

        rename("dead_letters", "other", "cause").await;
        eventually("one task fails", || async {
            failing() == expected(&["poll"])
        })
        .await;
        let alerts = running.monitor().health().alerts.text();
        assert!(
            alerts.contains("`poll`") && alerts.contains(r#""recipients" does not exist"#),
            "{alerts}"
        );

        rename("messages", "one", "recipients").await;
        until_cleared(&running.monitor(), AlertKind::TaskFailing).await;
        running.stop().await;
    }
}
