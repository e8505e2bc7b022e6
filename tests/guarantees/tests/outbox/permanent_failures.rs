//! A message that can never be sent stays in the outbox with its reason, and blocks at most its own key. An outage is
//! never mistaken for such a failure.

use inbox_guarantees::alerts::{until_cleared, until_raised};
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, on_each_database_tiered};
use inbox_runtime::admin::{AdminError, Filter, OutboxState};
use inbox_runtime::monitor::{AlertKind, Condition};
use inbox_runtime::outbox::{AfterDeadLetter, RelayPolicy};
use sqlx::Sqlite;

use crate::post::Fault;
use crate::producer::{HOUR, Producer, several_polls};

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_waits_for_its_dead_letter_until_that_is_retried_or_discarded() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["a-1", "b-1"], Fault::Invalid);
        producer
            .publish(&["a-1", "a-2", "b-1", "b-2", "c-1", "x"])
            .await;
        let running = producer.relay().start().await;
        let monitor = running.monitor();
        producer.post.expect(&["c-1", "x"]).await;
        producer.until_rows(2, "status = 'waiting'").await;
        until_raised(&monitor, AlertKind::OutboxDeadLetters).await;
        assert_eq!(monitor.relay().unwrap().broker, Condition::Up);

        let outbox = producer.outbox().await;
        let dead = outbox
            .list(OutboxState::Dead, &Filter::new())
            .await
            .unwrap()
            .entries;
        let [a, b] = &dead[..] else {
            panic!("{dead:?}")
        };
        assert_eq!((a.blocked_key.as_deref(), a.attempts), (Some("a"), 1));
        assert!(
            a.failure
                .as_ref()
                .unwrap()
                .ends_with("cannot be published: not this one"),
            "{a:?}"
        );
        assert_eq!(outbox.get(b.id).await.unwrap().unwrap().payload, r#""b-1""#);
        assert_eq!(
            outbox
                .list(OutboxState::Dead, &Filter::new().after(a.id))
                .await
                .unwrap()
                .entries,
            dead[1..]
        );

        producer.post.recover();
        several_polls().await;
        assert_eq!(producer.post.names().len(), 2);
        outbox.retry(a.id).await.unwrap();
        outbox.discard(b.id).await.unwrap();
        producer
            .post
            .expect(&["a-1", "a-2", "b-2", "c-1", "x"])
            .await;
        producer.until_rows(0, "status <> 'sent'").await;
        until_cleared(&monitor, AlertKind::OutboxDeadLetters).await;
        for again in [
            outbox.retry(a.id).await,
            outbox.discard(a.id).await,
            outbox.discard(b.id).await,
        ] {
            assert!(
                matches!(again, Err(AdminError::NotInOutbox { .. })),
                "{again:?}"
            );
        }
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_redirect_moves_only_messages_for_the_wrong_destination_and_keeps_their_order() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["a-2"], Fault::Invalid);
        producer.publish(&["a-1", "a-2", "a-3", "a-4"]).await;
        let running = producer.relay().start().await;
        producer.until_rows(1, "status = 'dead'").await;
        running.stop().await;
        producer.publish(&["a-5", "x"]).await;
        let next_week = Db::in_seconds(7 * 86_400);
        let sql = format!(
            "UPDATE inbox_outbox SET status = 'waiting', next_attempt_at = {next_week} WHERE ordering_key IS NULL"
        );
        producer.sandbox.run(&sql).await;
        producer
            .sandbox
            .run("UPDATE inbox_outbox SET destination = 'Events' WHERE id = 4")
            .await;

        producer.post.recover();
        let outbox = producer.outbox().await;
        assert!(matches!(
            outbox.redirect("events", " ").await,
            Err(AdminError::InvalidText { .. })
        ));
        assert_eq!(outbox.redirect("events", "right").await.unwrap(), 4);
        let running = producer.relay().start().await;
        producer
            .post
            .expect(&["a-1", "a-2", "a-3", "a-4", "a-5", "x"])
            .await;
        running.stop().await;
        let with_key = producer
            .post
            .arrived()
            .into_iter()
            .filter(|(_, envelope)| envelope.key.is_some());
        let destinations = Vec::from_iter(with_key.map(|(destination, _)| destination));
        assert_eq!(
            destinations,
            ["events", "right", "right", "Events", "right"]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unroutable_message_is_dead_lettered_after_its_timeout_which_an_outage_restarts() {
        let producer = Producer::<Db>::new().await;
        producer.post.fail_these(&["a-1"], Fault::Unroutable);
        producer.publish(&["a-1", "a-2"]).await;
        let long_ago = format!(
            "UPDATE inbox_outbox SET unroutable_since = {} WHERE attempts > 0",
            Db::in_seconds(-7200)
        );
        let policy = RelayPolicy::default()
            .unroutable_for(HOUR)
            .after_dead_letter(AfterDeadLetter::Continue);
        let running = producer.relay().relay_policy(policy).start().await;
        producer.until_rows(1, "unroutable_since IS NOT NULL").await;
        running.stop().await;

        producer.sandbox.run(&long_ago).await;
        producer.post.fail_these(&["a-1"], Fault::Down);
        let running = producer.relay().relay_policy(policy).start().await;
        producer.until_rows(0, "unroutable_since IS NOT NULL").await;
        assert_eq!(
            producer
                .sandbox
                .count("inbox_outbox WHERE status = 'dead'")
                .await,
            0
        );
        producer.post.fail_these(&["a-1"], Fault::Unroutable);
        producer.until_rows(1, "unroutable_since IS NOT NULL").await;
        producer.sandbox.run(&long_ago).await;
        producer.post.expect(&["a-2"]).await;
        producer
            .until_rows(1, "status = 'dead' AND failure LIKE '%cannot route%'")
            .await;

        producer.post.recover();
        assert_eq!(
            producer
                .outbox()
                .await
                .retry_all(&Filter::new())
                .await
                .unwrap(),
            1
        );
        producer.post.expect(&["a-2", "a-1"]).await;
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_row_is_dead_lettered_with_a_reason_without_blocking_others() {
    let producer = Producer::<Sqlite>::new().await;
    producer.publish(&["corrupt", "x"]).await;
    producer
        .sandbox
        .run("UPDATE inbox_outbox SET headers = 'oops' WHERE id = 1")
        .await;
    let running = producer.relay().start().await;
    producer.post.expect(&["x"]).await;
    producer
        .until_rows(1, "status = 'dead' AND failure LIKE '%stored headers%'")
        .await;
    running.stop().await;
}
