//! No alert hides another, and each tells when its problem began.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::monitor::{Alert, AlertKind};
use inbox_runtime::{Envelope, HandlerError, MessageId, Tx, inbox_handler};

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
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_alert_from_the_tables_starts_at_the_time_that_they_record() {
        const LONG_AGO: &str = "'2020-01-01 00:00:00'";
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
                AlertKind::MessageOverdue,
                "inbox_messages SET status = 'pending', next_attempt_at",
            ),
            (
                AlertKind::MessageDelayed,
                &format!("inbox_messages SET next_attempt_at = {later}, delayed_since"),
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
);
