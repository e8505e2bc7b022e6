//! Sending sent messages again.

use std::collections::HashSet;
use std::sync::Arc;

use inbox_guarantees::alerts::until_listed;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, on_each_database_tiered};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Retention;
use inbox_runtime::extract::Tenant;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::outbox::Publish as _;
use tokio::sync::Notify;

use crate::post::Fault;
use crate::producer::{HOUR, Producer};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_deduplication_id_changes_and_once_per_resend() {
        let producer = Producer::<Db>::new().await;
        let (outbox, post) = (producer.outbox().await, &producer.post);
        let running = producer.relay().start().await;
        producer.publish(&["x"]).await;
        producer.until_rows(1, "status = 'sent'").await;

        post.fail_these(&["x"], Fault::Unconfirmed);
        outbox.resend(&Filter::new(), drop).await.unwrap();
        producer.until_rows(1, "attempts > 1").await;
        // The next attempt is confirmed after another resend, and must not finish that one.
        let hangs = Arc::new(Notify::new());
        let notifier = Arc::clone(&hangs);
        post.fail(move |_| {
            notifier.notify_one();
            Some(Fault::Hanging)
        });
        hangs.notified().await;
        outbox.resend(&Filter::new(), drop).await.unwrap();
        post.recover();
        producer.until_rows(1, "status = 'sent'").await;
        running.stop().await;

        let (mut copies, mut ids) = (post.arrived(), HashSet::new());
        for (_, copy) in &mut copies {
            ids.insert(copy.deduplication_id.take());
            copy.published_at = None;
        }
        assert_eq!(ids.len(), 3);
        assert!(copies.iter().all(|copy| *copy == copies[0]), "{copies:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_resend_keeps_its_order_and_holds_up_no_other_message() {
        let producer = Producer::<Db>::new().await;
        let (outbox, post) = (producer.outbox().await, &producer.post);
        producer.publish(&["a-1", "a-2"]).await;
        // These fill more than a round.
        let double = "INSERT INTO inbox_outbox (message_id, destination, headers, payload, status) \
                      SELECT message_id, 'gone', headers, 'gone', status FROM inbox_outbox";
        for _ in 0..9 {
            producer.sandbox.run(double).await;
        }
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        tx.publish("others", "x").await.unwrap();
        tx.commit().await.unwrap();
        let long_ago = Db::in_seconds(-7200);
        let sent = format!(
            "UPDATE inbox_outbox SET status = 'sent', created_at = {long_ago}, sent_at = {long_ago}"
        );
        producer.sandbox.run(&sent).await;

        outbox.resend(&Filter::new(), drop).await.unwrap();
        let began = format!("UPDATE inbox_outbox SET resent_at = {long_ago}");
        producer.sandbox.run(&began).await;
        // No relay is running, but a resend lags only once it fails.
        until_listed(&producer.sandbox, 1, AlertKind::OutboxBehind).await;
        let size = outbox.size().await.unwrap();
        assert!(size.resending == 1025 && size.lag < HOUR, "{size:?}");
        post.fail_these(&["a-1", "gone"], Fault::Down);
        let running = producer.relay().start().await;
        post.expect(&["x"]).await;
        producer.publish(&["a-3"]).await;
        post.expect(&["x", "a-3"]).await;
        assert!(outbox.size().await.unwrap().lag > HOUR);
        post.fail_these(&["gone"], Fault::Down);
        post.expect(&["x", "a-3", "a-1", "a-2"]).await;
        assert_eq!(outbox.cancel_resend(Some("none")).await.unwrap(), 0);
        assert_eq!(outbox.cancel_resend(Some("gone")).await.unwrap(), 1022);
        producer.until_rows(1026, "status = 'sent'").await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_period_stays_resendable_and_reports_what_was_purged_or_erased() {
        let producer = Producer::<Db>::new().await;
        let (sandbox, outbox) = (&producer.sandbox, producer.outbox().await);
        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        for (name, hours) in [("purged", 30), ("kept", 30), ("erased", 2), ("recent", 0)] {
            let mut tx = sandbox.pool.begin().await.unwrap();
            let tenant = Tenant::new(name).unwrap();
            tx.publish(name, name)
                .id(name)
                .tenant(&tenant)
                .await
                .unwrap();
            tx.commit().await.unwrap();
            let time = Db::in_seconds(-3600 * hours);
            let sent = format!(
                "UPDATE inbox_outbox SET status = 'sent', sent_at = {time} WHERE sent_at IS NULL"
            );
            sandbox.run(&sent).await;
        }
        let resend = async |filter: &Filter| {
            let report = outbox.resend(filter, drop).await.unwrap();
            (
                report.messages,
                report.erased,
                report.purged_before.is_some(),
            )
        };
        assert_eq!(resend(&Filter::new().tenant("kept")).await, (1, 0, false));
        assert_eq!(
            resend(&Filter::new().destination("kept")).await,
            (1, 0, false)
        );

        producer.post.fail_these(&["kept"], Fault::Invalid);
        let relay = producer.relay().retention(Retention::default().purge(None));
        let running = relay.start().await;
        Box::pin(admin.purge(&all, drop)).await.unwrap();
        Box::pin(admin.erase(&all.clone().tenant("erased")))
            .await
            .unwrap();
        producer.until_rows(1, "status = 'dead'").await;
        assert_eq!(outbox.retry_all(&Filter::new()).await.unwrap(), 1);
        producer
            .until_rows(1, "status = 'dead' AND attempts = 2")
            .await;
        let dead = sandbox.number("SELECT id FROM inbox_outbox WHERE status = 'dead'");
        outbox.discard(dead.await).await.unwrap();
        producer.post.recover();

        let an_hour_ago = admin.now().await.unwrap() - HOUR;
        for _ in 0..2 {
            assert_eq!(
                resend(&Filter::new().until(an_hour_ago)).await,
                (1, 1, true)
            );
            producer.until_rows(3, "status = 'sent'").await;
        }
        assert_eq!(
            resend(&Filter::new().since(an_hour_ago)).await,
            (2, 0, false)
        );
        producer.post.expect(&["kept", "recent"]).await;

        // Resends do not extend the retention, or a message could outlive its receivers' claims.
        producer.until_rows(3, "status = 'sent'").await;
        Box::pin(admin.purge(&all, drop)).await.unwrap();
        assert_eq!(resend(&Filter::new().tenant("kept")).await, (0, 0, true));
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_overtakes_a_slow_resend() {
    let producer = Producer::<sqlx::Postgres>::new().await;
    let (outbox, post) = (producer.outbox().await, &producer.post);
    producer.publish(&["x"]).await;
    // These make eight slow calls, which is too few to carry the key's messages one by one.
    let sent = "INSERT INTO inbox_outbox (message_id, destination, headers, payload, status, sent_at) \
                SELECT message_id, destination, headers, CASE n % 40 WHEN 0 THEN 'slow' ELSE payload END, 'sent', now() \
                FROM inbox_outbox, generate_series(1, 4096) AS n";
    producer.sandbox.run(sent).await;
    post.fail_these(&["slow"], Fault::Slow);
    outbox.resend(&Filter::new(), drop).await.unwrap();
    let names = Vec::from_iter((1..=30).map(|n| format!("a-{n}")));
    let running = producer.relay().start().await;
    producer.until_rows(1, "id = 2 AND status = 'sent'").await;
    producer.publish(&names).await;
    post.until_tried("a-30", 1).await;
    assert!(outbox.size().await.unwrap().resending > 0);
    running.stop().await;
}
