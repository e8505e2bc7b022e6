//! A destination that rejects everything gets one message at a time, because some of its subscribers may get each copy.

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

use crate::post::Fault;
use crate::producer::Producer;

/// Returns 20 messages without a key, and two for each of ten keys.
fn names() -> Vec<String> {
    let keyed = (0..20).map(|n| format!("k{}-{}", n % 10, n / 10));
    (0..20).map(|n| format!("x{n}")).chain(keyed).collect()
}

/// Waits for three probes after `tried` tries, and asserts that the relay has rested before each.
async fn assert_probed<Db: TestDatabase>(producer: &Producer<Db>, tried: usize, began: Instant) {
    let tries = || {
        names()
            .iter()
            .map(|it| producer.post.tries(it))
            .sum::<usize>()
    };
    eventually("three probes", || async { tries() >= tried + 3 }).await;
    let (probes, rests) = (tries() - tried, began.elapsed().as_secs());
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
        assert_probed(&producer, 30, began).await;
        assert!(names().iter().all(|it| producer.post.tries(it) <= 2));

        producer.post.recover();
        producer.post.expect(&names()).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_message_is_the_next_probe() {
        let producer = Producer::<Db>::new().await;
        producer
            .post
            .fail(|name| name.starts_with('x').then_some(Fault::Refused));
        // Their turns would take longer than a test waits.
        let rejected = Vec::from_iter((0..200).map(|n| format!("x{n}")));
        producer.publish(&rejected).await;
        let running = producer.relay().start().await;
        eventually("the first probe", || async {
            rejected.iter().any(|it| producer.post.tries(it) > 1)
        })
        .await;
        let untried = Vec::from_iter((200..400).map(|n| format!("x{n}")));
        producer.publish(&untried).await;
        producer.until_rows(400, "status = 'waiting'").await;
        producer.publish(&["a-1", "a-2"]).await;
        producer.post.expect(&["a-1", "a-2"]).await;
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
        assert_probed(&producer, 40 + 30, began).await;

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
