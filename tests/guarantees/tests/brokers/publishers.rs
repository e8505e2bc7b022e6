//! A publisher's settings are checked at startup, and one of them lets an exchange have no subscribers.

use std::time::Duration;

use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase as _, environment, sqs, unique};
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::brokers::{Endpoint, PublishError, Publisher, Tls};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{Envelope, Inbox};
use sqlx::Sqlite;

/// Nothing listens on this port.
const NOWHERE: &str = "127.0.0.1:1";

async fn assert_refused(
    sandbox: &Sandbox<Sqlite>,
    publisher: impl Publisher + 'static,
    says: &str,
) {
    let recorded = sandbox.count("inbox_relay").await;
    let refused = Inbox::builder(sandbox.pool.clone())
        .relay(publisher)
        .build()
        .await;
    let refused = refused.expect_err(says);
    let [problem] = refused.problems() else {
        panic!("{refused}")
    };
    assert!(
        problem.contains(says) && !problem.contains("hush"),
        "{problem}"
    );
    assert_eq!(sandbox.count("inbox_relay").await, recorded);
}

async fn assert_starts(publisher: impl Publisher + 'static) {
    let sandbox = Sqlite::fresh(4).await;
    Inbox::builder(sandbox.pool.clone())
        .relay(publisher)
        .build()
        .await
        .unwrap();
}

fn sqs() -> Sqs {
    let config = sqs::config(&format!("http://{NOWHERE}"));
    Sqs::new(aws_sdk_sqs::Client::from_conf(config.build()))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unescaped_password_is_refused_with_a_hint() {
    let sandbox = Sqlite::fresh(4).await;
    for password in [
        "hush#cd", "12#hush", "hush/cd", "hush?cd", "a@b#hush", "/hush", "?hush", "12?hush",
    ] {
        let url = |scheme: &str| format!("{scheme}://guest:{password}@{NOWHERE}");
        assert_refused(&sandbox, RabbitMq::new(url("amqp")).publisher(), "`%23`").await;
        assert_refused(&sandbox, Nats::new(url("nats")).publisher(), "`%23`").await;
        assert_refused(&sandbox, Redis::new(url("redis")).publisher(), "`%23`").await;
    }
    // On RabbitMQ, this would be a port and a virtual host.
    assert_refused(
        &sandbox,
        Nats::new("nats://guest:12/hush@host").publisher(),
        "`%2F`",
    )
    .await;
    assert_refused(
        &sandbox,
        Redis::new("redis://guest:12/hush@host").publisher(),
        "`%2F`",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_setting_is_refused_before_the_broker_is_recorded() {
    let sandbox = Sqlite::fresh(4).await;
    let (kafka, rabbit) = (Kafka::new(NOWHERE), RabbitMq::new("amqp://host"));
    assert_refused(&sandbox, Kafka::new("host").publisher(), "`host:port").await;
    let secured = Kafka::new(
        Endpoint::new(NOWHERE)
            .tls(Tls::new())
            .user("billing", "hush"),
    );
    assert_refused(
        &sandbox,
        secured.publisher().set("sasl.mechanisms", "SCRAM-SHA512"),
        "SCRAM-SHA512",
    )
    .await;
    for (name, value, says) in [
        ("acks", "1", "`acks`"),
        ("enable.idempotence", "false", "`enable.idempotence`"),
        ("transactional.id", "billing", "`transactional.id`"),
        ("compression.type", "brotli", "`compression.type`"),
        ("sasl.pasword", "hush", "`sasl.pasword`"),
        ("retries", "0", "`retries`"),
        ("linger.ms", "60000", "`linger.ms`"),
    ] {
        assert_refused(&sandbox, kafka.publisher().set(name, value), says).await;
    }
    assert_refused(
        &sandbox,
        rabbit.clone().heartbeat(Duration::ZERO).publisher(),
        "heartbeat",
    )
    .await;
    for (exchange, says) in [
        ("", "default"),
        ("amq.default", "default"),
        ("shop/order.viewed", "only the exchange"),
    ] {
        assert_refused(&sandbox, rabbit.publisher().allow_unrouted(exchange), says).await;
    }
    assert_refused(
        &sandbox,
        Nats::new("nats://host").domain("a.b").publisher(),
        "domain",
    )
    .await;
    assert_refused(
        &sandbox,
        Redis::new("redis://a,redis://b").publisher(),
        "several",
    )
    .await;

    let (zero, says) = (Duration::ZERO, "`confirm_timeout`");
    assert_refused(&sandbox, kafka.publisher().confirm_timeout(zero), says).await;
    assert_refused(&sandbox, rabbit.publisher().confirm_timeout(zero), says).await;
    assert_refused(
        &sandbox,
        Nats::new("nats://host").publisher().confirm_timeout(zero),
        says,
    )
    .await;
    assert_refused(
        &sandbox,
        Redis::new("redis://host").publisher().confirm_timeout(zero),
        says,
    )
    .await;
    assert_refused(&sandbox, sqs().publisher().confirm_timeout(zero), says).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_correct_publisher_starts_without_its_broker() {
    assert_starts(RabbitMq::new(format!("amqp://guest:ab%23cd@{NOWHERE}/team@shop")).publisher())
        .await;
    assert_starts(Nats::new(format!("nats://guest:a@b@{NOWHERE}")).publisher()).await;
    assert_starts(Redis::new(format!("redis://{NOWHERE}/1")).publisher()).await;
    let socket = Redis::new("redis+unix:///run/redis@1.sock?pass=a@b");
    assert_starts(socket.publisher().accept_data_loss()).await;
    assert_starts(sqs().publisher()).await;
    let login = Endpoint::new(NOWHERE)
        .tls(Tls::new())
        .user("billing", "hush");
    assert_starts(
        Kafka::new(login)
            .set("sasl.mechanisms", "PLAIN")
            .publisher(),
    )
    .await;
    let token = Endpoint::new(NOWHERE).tls(Tls::new()).token("hush");
    assert_starts(Kafka::new(token).publisher()).await;
    let sealed =
        Kafka::from_provider(|| async { Err::<Endpoint, _>("the vault is sealed".into()) });
    let sealed = sealed
        .set("security.protocol", "sasl_ssl")
        .set("sasl.mechanisms", "SCRAM-SHA-512");
    assert_starts(sealed.set("session.timeout.ms", "10000").publisher()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_without_subscribers_holds_up_nothing_if_its_exchange_allows_that() {
    let (sandbox, queue) = (
        Sqlite::fresh(4).await,
        TestQueue::new(QueueKind::Classic).await,
    );
    let (name, topics) = (queue.name.as_str(), "amq.topic");
    let binding = queue.channel.queue_bind(
        name.into(),
        topics.into(),
        name.into(),
        <_>::default(),
        <_>::default(),
    );
    binding.await.unwrap();
    let mut tx = sandbox.pool.begin().await.unwrap();
    for order in 0..5 {
        for routing_key in [&unique("viewed"), name] {
            let destination = format!("{topics}/{routing_key}");
            tx.publish(&destination, &order)
                .key(order.to_string())
                .await
                .unwrap();
        }
    }
    tx.commit().await.unwrap();

    let (broker, missing) = (RabbitMq::new(environment("AMQP_URL")), unique("missing"));
    let publisher = broker
        .publisher()
        .allow_unrouted(topics)
        .allow_unrouted(&missing);
    let running = Inbox::builder(sandbox.pool.clone())
        .relay(publisher.clone())
        .start()
        .await;
    sandbox
        .until_count(10, "inbox_outbox WHERE status = 'sent'")
        .await;
    running.stop().await;
    assert_eq!(queue.left().await, 5);

    // Without an inbox, nothing refuses the default exchange.
    let publisher = publisher.allow_unrouted("");
    for (destination, says) in [
        (format!("amq.direct/{missing}"), "`allow_unrouted`"),
        (
            format!("{missing}/order.viewed"),
            "the exchange does not exist",
        ),
        (missing, "the queue does not exist"),
    ] {
        let error = publisher
            .publish(&destination, &Envelope::new("{}"))
            .await
            .unwrap_err();
        assert!(
            matches!(&error, PublishError::Unroutable { reason, .. } if reason.contains(says)),
            "{error}"
        );
    }
}
