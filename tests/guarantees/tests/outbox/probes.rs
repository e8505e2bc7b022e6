//! A destination that rejects everything gets one retry at a time, because some of its subscribers may get each copy.
//! First attempts do not wait.

use std::ops::Range;
use std::time::Instant;

use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{
    BuilderExt as _, TestDatabase, environment, eventually, on_each_database_tiered,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::outbox::Publish as _;
use lapin::options::QueueBindOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::post::{Fault, Post};
use crate::producer::{Producer, SECOND};

/// Returns 20 messages without a key, and two for each of ten keys.
fn names() -> Vec<String> {
    let keyed = (0..20).map(|n| format!("k{}-{}", n % 10, n / 10));
    (0..20).map(|n| format!("x{n}")).chain(keyed).collect()
}

/// Returns messages without a key.
fn numbered(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|n| format!("x{n}")).collect()
}

fn tries(post: &Post, names: &[String]) -> usize {
    names.iter().map(|it| post.tries(it)).sum()
}

/// Waits for three probes after `tried` tries, and asserts that the relay has rested before each.
async fn assert_probed(post: &Post, names: &[String], tried: usize, began: Instant) {
    eventually("three probes", || async { tries(post, names) >= tried + 3 }).await;
    let (probes, rests) = (tries(post, names) - tried, began.elapsed().as_secs());
    assert!(
        probes as u64 <= rests,
        "{probes} copies after {rests} rests"
    );
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn rejected_messages_take_turns_as_probes_until_one_is_confirmed() {
        let (producer, began) = (Producer::<Db>::new().await, Instant::now());
        producer.post.fail(|_| Some(Fault::Refused));
        producer.publish(&names()).await;
        let running = producer.relay().start().await;
        assert_probed(&producer.post, &names(), 30, began).await;
        assert!(names().iter().all(|it| producer.post.tries(it) <= 2));

        producer.post.recover();
        producer.post.expect(&names()).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_acceptable_message_among_rejected_ones_is_sent() {
        let producer = Producer::<Db>::new().await;
        let post = &producer.post;
        post.fail(|name| name.starts_with('x').then_some(Fault::Refused));
        producer.publish(&numbered(0..3)).await;
        let running = producer.relay().start().await;
        producer.until_rows(3, "attempts > 0").await;

        // As probes, those on either side would take longer than a test waits.
        let acceptable = vec!["a-1".to_owned(), "a-2".to_owned()];
        let all = [numbered(3..100), acceptable.clone(), numbered(100..200)];
        producer.publish(&all.concat()).await;
        post.expect(&acceptable).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_scheduled_and_resent_messages_get_one_attempt_without_a_probe() {
        let producer = Producer::<Db>::new().await;
        let (post, outbox) = (&producer.post, producer.outbox().await);
        producer.publish(&numbered(0..100)).await;
        let running = producer.relay().start().await;
        producer.until_rows(100, "status = 'sent'").await;
        post.fail(|_| Some(Fault::Refused));
        let began = Instant::now();
        producer.publish(&numbered(100..103)).await;
        producer.until_rows(3, "attempts > 0").await;

        producer.publish(&numbered(103..200)).await;
        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        for name in numbered(200..300) {
            let scheduled = tx.publish("events", &name).delay(SECOND / 10);
            scheduled.await.unwrap();
        }
        tx.commit().await.unwrap();
        outbox.resend(&Filter::new(), drop).await.unwrap();
        producer.until_rows(300, "attempts > 0").await;
        assert_probed(post, &numbered(0..300), 100 + 300, began).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_of_rejected_messages_does_not_put_off_the_probe() {
        let producer = Producer::<Db>::new().await;
        let post = &producer.post;
        post.fail(|name| name.starts_with('x').then_some(Fault::Refused));
        post.fail_first_tries(|_| Some(Fault::Refused));
        producer.publish(&["a", "b", "c"]).await;
        let running = producer.relay().start().await;
        eventually("a retry is confirmed", || async {
            producer.publish(&["x"]).await;
            !post.names().is_empty()
        })
        .await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_resend_is_probed_too() {
        let producer = Producer::<Db>::new().await;
        producer.publish(&names()).await;
        let running = producer.relay().start().await;
        producer.until_rows(40, "status = 'sent'").await;
        producer.post.fail(|_| Some(Fault::Refused));
        let (outbox, began) = (producer.outbox().await, Instant::now());
        outbox.resend(&Filter::new(), drop).await.unwrap();
        assert_probed(&producer.post, &names(), 40 + 30, began).await;

        producer.post.recover();
        producer.until_rows(40, "status = 'sent'").await;
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_does_not_flood_the_other_subscribers_on_rabbitmq() {
    let (sandbox, url) = (sqlx::Postgres::fresh(4).await, environment("AMQP_URL"));
    let limit = [
        ("x-max-length", AMQPValue::LongInt(0)),
        ("x-overflow", AMQPValue::LongString("reject-publish".into())),
    ];
    let full = TestQueue::on(&url, QueueKind::Classic, &limit).await;
    let other = TestQueue::new(QueueKind::Classic).await;
    for queue in [&full, &other] {
        let (name, key) = (queue.name.as_str().into(), full.name.as_str().into());
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let binding = queue
            .channel
            .queue_bind(name, "amq.direct".into(), key, options, arguments);
        binding.await.unwrap();
    }
    let (mut tx, destination) = (
        sandbox.pool.begin().await.unwrap(),
        format!("amq.direct/{}", full.name),
    );
    for n in 0..100 {
        tx.publish(&destination, &n).await.unwrap();
    }
    tx.commit().await.unwrap();

    let (relay, began) = (
        sandbox.builder().relay(RabbitMq::new(url).publisher()),
        Instant::now(),
    );
    let running = relay.start().await;
    eventually("two probes", || async { other.seen().await.ready >= 102 }).await;
    running.stop().await;
    let (probes, rests) = (other.seen().await.ready - 100, began.elapsed().as_secs());
    assert!(
        u64::from(probes) <= rests,
        "{probes} copies after {rests} rests"
    );
}
