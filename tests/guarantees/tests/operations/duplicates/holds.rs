//! Claims outlast a pause or a long stop, until the duplicates that have waited at the broker are gone.

use std::time::{Duration, SystemTime};

use inbox_guarantees::alerts::until_raised;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};
use serde_json::Value;
use tokio::sync::watch;

use super::{DAY, claimed, days_ago, purge};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);

const HOLDS: &str = "inbox_reports WHERE kind = 'holds'";

/// Handlers wait while this is `false`.
type Gate = watch::Receiver<bool>;

fn inbox<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    let inbox = sandbox.inbox().fast_polls();
    inbox
        .report_interval(REPORT_INTERVAL)
        .retention(Retention::default().purge(None))
}

async fn age_claim<Db: TestDatabase>(sandbox: &Sandbox<Db>, id: &str, days: i64) {
    let then = days_ago::<Db>(days);
    let update = format!(
        "UPDATE inbox_processed_messages SET received_at = {then} WHERE message_id = '{id}'"
    );
    sandbox.run(&update).await;
}

async fn age_pause<Db: TestDatabase>(sandbox: &Sandbox<Db>, days: i64) {
    let then = days_ago::<Db>(days);
    let update =
        format!("UPDATE inbox_consumers SET paused_at = {then} WHERE paused_at IS NOT NULL");
    sandbox.run(&update).await;
}

/// Moves every time in the holds into the past.
async fn age_holds<Db: TestDatabase>(sandbox: &Sandbox<Db>, days: u64) {
    fn age(value: &mut Value, seconds: u64) {
        for (name, field) in value.as_object_mut().into_iter().flatten() {
            match field.as_u64().filter(|_| name == "secs_since_epoch") {
                Some(time) => *field = (time - seconds).into(),
                None => age(field, seconds),
            }
        }
    }
    let texts = sandbox.texts(&format!("SELECT report FROM {HOLDS}")).await;
    let mut holds: Value = serde_json::from_str(&texts[0]).unwrap();
    age(&mut holds, days * DAY.as_secs());
    let now = Db::in_seconds(0);
    let update = format!(
        "UPDATE inbox_reports SET report = '{holds}', written_at = {now} WHERE kind = 'holds'"
    );
    sandbox.run(&update).await;
}

async fn until_seen<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str) {
    let rows = format!("{HOLDS} AND report LIKE '%{consumer}%'");
    sandbox.until_count(1, &rows).await;
}

async fn held_since<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str) -> Option<SystemTime> {
    let mut records = sandbox.admin().await.consumers().await.unwrap().into_iter();
    records
        .find(|it| it.name == consumer)
        .unwrap()
        .claims_held_since
}

async fn until_caught_up<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str) {
    let has_ended = || async { held_since(sandbox, consumer).await.is_none() };
    eventually("the hold has ended", has_ended).await;
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "audit")]
    async fn audit(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    /// It waits outside a transaction, so that SQLite can write reports meanwhile.
    #[inbox_handler(consumer = "billing", timeout = "2m")]
    async fn gated(
        order: OrderPlaced,
        steps: inbox_runtime::Steps<Db>,
        id: MessageId,
        State(gate): State<Gate>,
    ) -> Result<(), HandlerError> {
        gate.clone().wait_for(|is_open| *is_open).await.unwrap();
        bill!(Db, order, id, steps.begin().await);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_holds_the_claims_without_reports() {
        let sandbox = Db::fresh(8).await;
        let inbox = || {
            inbox(&sandbox)
                .report_interval(None)
                .register(charge::handler())
        };
        let running = inbox().start().await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(held_since(&sandbox, "billing").await, None);
        age_claim(&sandbox, "m-1", 400).await;
        age_holds(&sandbox, 400).await;

        sandbox.publish(order("m-1"));
        purge(&sandbox).await;
        let running = inbox().start().await;
        sandbox.until_acked().await;
        running.stop().await;
        purge(&sandbox).await;
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn holds_that_cannot_be_read_stop_the_purge() {
        let sandbox = Db::fresh(8).await;
        let running = inbox(&sandbox).register(charge::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        until_seen(&sandbox, "billing").await;
        running.stop().await;
        age_claim(&sandbox, "m-1", 400).await;
        sandbox
            .run("UPDATE inbox_reports SET report = '[' WHERE kind = 'holds'")
            .await;

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        let error = format!("{:?}", admin.purge(&all, drop).await.unwrap_err());
        assert_eq!(claimed(&sandbox, "billing").await, ["m-1"]);
        sandbox
            .run(
                error
                    .split_once("run: ")
                    .expect(&error)
                    .1
                    .split(';')
                    .next()
                    .unwrap(),
            )
            .await;
        purge(&sandbox).await;
        assert_eq!(sandbox.claims_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_duplicate_that_waits_through_a_long_pause_is_not_applied() {
        let sandbox = Db::fresh(8).await;
        let admin = sandbox.admin().await;
        // Without reports, only the pause itself can hold the claims.
        let running = inbox(&sandbox)
            .report_interval(None)
            .register(charge::handler())
            .start()
            .await;
        sandbox.deliver(order("expired")).await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        admin.pause("billing").await.unwrap();
        sandbox.publish(order("m-1"));
        age_pause(&sandbox, 16).await;
        age_claim(&sandbox, "expired", 32).await;
        age_claim(&sandbox, "m-1", 30).await;

        assert_eq!(admin.count_expired(&Filter::new()).await.unwrap().rows, 1);
        let eager =
            Retention::default().purge(PurgePolicy::default().interval(Duration::from_secs(1)));
        let purging = inbox(&sandbox)
            .retention(eager)
            .register(charge::handler())
            .start()
            .await;
        sandbox
            .until_count(0, "inbox_processed_messages WHERE message_id = 'expired'")
            .await;
        purging.stop().await;
        admin.resume("billing").await.unwrap();
        purge(&sandbox).await;
        let record = admin.consumers().await.unwrap().remove(0);

        let running = inbox(&sandbox).register(charge::handler()).start().await;
        sandbox.until_acked().await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        assert!(record.claims_held_since.unwrap() < SystemTime::now() - 15 * DAY);
        assert!(record.watermark.unwrap() < SystemTime::now() - 30 * DAY);
        until_caught_up(&sandbox, "billing").await;
        purge(&sandbox).await;
        assert_eq!(sandbox.claims_total().await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_duplicate_at_the_end_of_a_backlog_is_not_applied_after_a_long_stop() {
        let sandbox = Db::fresh(12).await;
        let (open, gate) = watch::channel(true);
        let start = || {
            let orders = inbox_runtime::SourceConfig::new(sandbox.broker.queue("orders"));
            let inbox = sandbox
                .builder()
                .source("orders", orders.prefetch(2))
                .fast_polls();
            let inbox = inbox
                .report_interval(REPORT_INTERVAL)
                .state::<Gate>(gate.clone());
            inbox
                .retention(Retention::default().purge(None))
                .register(gated::handler())
                .start()
        };
        let running = start().await;
        sandbox.deliver(order("m-1")).await;
        until_seen(&sandbox, "billing").await;
        assert_eq!(held_since(&sandbox, "billing").await, None);
        running.stop().await;
        for number in 0..40 {
            sandbox.publish(order(&format!("new-{number}")));
        }
        sandbox.publish(order("m-1"));
        age_holds(&sandbox, 16).await;
        age_claim(&sandbox, "m-1", 17).await;
        purge(&sandbox).await;

        open.send_replace(false);
        let running = start().await;
        tokio::time::sleep(30 * REPORT_INTERVAL).await;
        purge(&sandbox).await;
        open.send_replace(true);
        sandbox.until_acked().await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        until_caught_up(&sandbox, "billing").await;
        purge(&sandbox).await;
        assert_eq!(sandbox.claims("m-1").await, 0);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pause_also_holds_the_claims_of_the_consumers_that_it_stops() {
        let sandbox = Db::fresh(8).await;
        let admin = sandbox.admin().await;
        let both = inbox(&sandbox)
            .register(charge::handler())
            .register(audit::handler());
        let running = both.start().await;
        sandbox.deliver(order("m-1")).await;
        until_seen(&sandbox, "billing").await;
        admin.pause("audit").await.unwrap();
        until_raised(&running.monitor(), AlertKind::Paused).await;
        tokio::time::sleep(10 * REPORT_INTERVAL).await;
        sandbox.publish(order("m-1"));
        age_holds(&sandbox, 16).await;
        age_claim(&sandbox, "m-1", 17).await;
        tokio::time::sleep(30 * REPORT_INTERVAL).await;
        purge(&sandbox).await;

        admin.resume("audit").await.unwrap();
        sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn payloads_expire_during_a_hold_and_an_operator_can_end_it() {
        let sandbox = Db::fresh(8).await;
        let admin = sandbox.admin().await;
        let running = inbox(&sandbox).register(stored::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        sandbox
            .until_count(1, "inbox_messages WHERE status = 'done'")
            .await;
        until_seen(&sandbox, "billing").await;
        running.stop().await;
        assert!(!admin.release_claims("billing").await.unwrap());
        admin.pause("billing").await.unwrap();
        age_pause(&sandbox, 10).await;
        age_holds(&sandbox, 16).await;
        age_claim(&sandbox, "m-1", 30).await;
        sandbox
            .run(&format!(
                "UPDATE inbox_messages SET done_at = {}",
                days_ago::<Db>(17)
            ))
            .await;
        purge(&sandbox).await;
        assert_eq!(claimed(&sandbox, "billing").await, ["m-1"]);
        assert_eq!(sandbox.count("inbox_messages").await, 0);

        assert!(admin.release_claims("billing").await.unwrap());
        assert_eq!(held_since(&sandbox, "billing").await, None);
        purge(&sandbox).await;
        assert_eq!(sandbox.claims_total().await, 0);
        admin.resume("billing").await.unwrap();
        assert_eq!(held_since(&sandbox, "billing").await, None);
        admin.pause("billing").await.unwrap();
        assert!(held_since(&sandbox, "billing").await.is_some());
    }
);

mod partitioned {
    use std::time::UNIX_EPOCH;

    use inbox_runtime::config::Partitions;
    use sqlx::Postgres;

    use super::*;

    #[inbox_handler(consumer = "billing", created_at = "header:created-at")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Postgres, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hold_keeps_partitions_and_creates_those_of_the_messages_that_have_waited() {
        let sandbox = Postgres::fresh(8).await;
        let (admin, now) = (sandbox.admin().await, SystemTime::now());
        let message = |id, days: u32| {
            let time = (now - days * DAY).duration_since(UNIX_EPOCH).unwrap();
            order(id).header("created-at", time.as_secs().to_string())
        };
        let start = |days: u32| {
            let retention = Retention::from(days * DAY).purge(None);
            let inbox = inbox(&sandbox).retention(retention.partitioned(Partitions::Daily));
            inbox.register(charge::handler()).start()
        };
        let running = start(12).await;
        sandbox.deliver(message("m-1", 9)).await;
        running.stop().await;

        // With a retention of two days, it was paused eight days ago, and had partitions for two more.
        admin.pause("billing").await.unwrap();
        age_pause(&sandbox, 8).await;
        for partition in admin.partitions().await.unwrap() {
            if partition.start > now - 6 * DAY {
                sandbox.run(&format!("DROP TABLE {}", partition.name)).await;
            }
        }
        let shorten = "UPDATE inbox_consumers SET processed_retention_secs = 2 * 86400, partition_ranges = NULL";
        sandbox.run(shorten).await;
        sandbox.publish(message("m-1", 9));
        sandbox.publish(message("m-2", 4));
        purge(&sandbox).await;
        let partitions = admin.partitions().await.unwrap();
        admin.resume("billing").await.unwrap();

        let running = start(2).await;
        sandbox.until_acked().await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        sandbox.until_count(2, "ledger").await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
        assert!(
            partitions.iter().all(|it| it.expires_at.is_none()),
            "{partitions:?}"
        );
        until_caught_up(&sandbox, "billing").await;
        purge(&sandbox).await;
        assert_eq!(sandbox.count("inbox_partitioned_claims").await, 0);
        running.stop().await;
    }
}
