//! The purge keeps each schedule's last tick, so a missed one raises an alert however rare the ticks are.

use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::subscribers::let_days_pass;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database,
};
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::config::Retention;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, SourceConfig, Tx, inbox_handler};

use super::{DAY, claimed, days_ago, purge};

fn fee() -> OrderPlaced {
    OrderPlaced {
        account: "acc-1".into(),
        amount: 1,
    }
}

/// Starts an inbox whose source `clock` has missed a tick, follows the alert's advice, and waits for that tick.
async fn assert_missed<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    inbox: impl Fn(u32) -> InboxBuilder<Db>,
    catch_up_days: u32,
) {
    let running = inbox(0).start().await;
    until_listed(sandbox, 1, AlertKind::MessagesMissed).await;
    running.stop().await;
    let alerts = until_listed(sandbox, 1, AlertKind::MessagesMissed).await;
    assert_eq!(alerts.subjects(AlertKind::MessagesMissed), ["clock"]);
    let running = inbox(catch_up_days).start().await;
    eventually("the tick has run", || async {
        sandbox.count("ledger").await > 0
    })
    .await;
    running.stop().await;
}

fn schedule(name: &str, expression: &str, catch_up_days: u32) -> Cron {
    let second = std::time::Duration::from_secs(1);
    Cron::new(name, expression).catch_up(second.max(catch_up_days * DAY))
}

on_each_database!(
    #[inbox_handler(consumer = "settlement")]
    async fn settle(_tick: Tick, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, fee(), id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missed_tick_raises_an_alert_although_the_one_before_has_expired() {
        let sandbox = Db::fresh(8).await;
        let inbox = |catch_up_days| {
            let yearly = schedule("settle", "@yearly", catch_up_days);
            let other = SourceConfig::new(schedule("report", "@yearly", 0)).id_scope("eu");
            sandbox
                .builder()
                .source("clock", SourceConfig::new(yearly).id_scope("us"))
                .source("other", other)
                .register(settle::handler())
                .retention(Retention::from(400 * DAY).purge(None))
        };
        let first = inbox(0).start().await;
        first.until_ready().await;
        first.stop().await;
        let_days_pass(&sandbox, 1000).await;
        for (id, days) in [
            ("us/settle@2019-01-01T00:00Z", 900),
            ("us/settle@2020-01-01T00:00Z", 800),
            ("us/settle@2020-01-01T00:00:30Z", 800),
            ("us/settle@x", 700),
        ] {
            let insert = format!(
                "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) \
                 VALUES ('{id}', 'settlement', {})",
                days_ago::<Db>(days)
            );
            sandbox.run(&insert).await;
        }
        purge(&sandbox).await;
        assert_eq!(
            claimed(&sandbox, "settlement").await,
            ["us/settle@2020-01-01T00:00:30Z"]
        );
        let admin = sandbox.admin().await;
        let expired = admin
            .count_expired(&inbox_runtime::admin::Filter::new())
            .await;
        assert_eq!(expired.unwrap().rows, 0);

        // The kept claim says nothing about the other schedule.
        assert_missed(&sandbox, inbox, 366).await;
        purge(&sandbox).await;
        assert_eq!(
            claimed(&sandbox, "settlement").await,
            sandbox.ledger().await
        );
    }
);

mod partitioned {
    use inbox_runtime::config::Partitions;
    use sqlx::Postgres;

    use super::*;

    #[inbox_handler(consumer = "settlement", created_at = "payload:/at")]
    async fn settle(_tick: Tick, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Postgres, fee(), id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missed_tick_raises_an_alert_before_and_after_a_drop() {
        for is_dropped in [false, true] {
            let sandbox = Postgres::fresh(8).await;
            let retention = Retention::from(6 * DAY).purge(None);
            let inbox = |catch_up_days| {
                sandbox
                    .builder()
                    .source("clock", schedule("settle", "@daily", catch_up_days))
                    .register(settle::handler())
                    .retention(retention.partitioned(Partitions::Daily))
            };
            inbox(0).build().await.unwrap();
            let insert = format!(
                "INSERT INTO inbox_partitioned_claims (message_id, consumer_name, created_at, received_at) \
                 VALUES ('settle@2020-01-01T00:00Z', 'settlement', {0}, {0})",
                days_ago::<Postgres>(5)
            );
            sandbox.run(&insert).await;
            if is_dropped {
                let shorten = "UPDATE inbox_consumers SET processed_retention_secs = 3 * 86400";
                sandbox.run(shorten).await;
                purge(&sandbox).await;
                purge(&sandbox).await;
                assert_eq!(sandbox.count("inbox_partitioned_claims").await, 0);
            }
            assert_missed(&sandbox, inbox, 1).await;
        }
    }
}
