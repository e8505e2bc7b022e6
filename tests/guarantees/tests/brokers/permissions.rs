//! Users who may consume and publish, but cannot read the broker's settings.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use inbox_core::adapter::{Publisher as _, Source};
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::sqs::{Call, Meddler, TestQueue};
use inbox_guarantees::{
    BuilderExt as _, Running, Sandbox, TestDatabase as _, environment, eventually, nats, order,
    redis, unique,
};
use inbox_runtime::adapter::ConsumerLimits;
use inbox_runtime::brokers::Endpoint;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::redis::Redis;
use serde_json::json;
use sqlx::Sqlite;
use tokio::sync::watch;

use super::support::{billing, until_billed};

async fn until_not_checked(source: &impl Source, why: &str) {
    let limits = ConsumerLimits::new(std::num::NonZeroUsize::MIN, Duration::ZERO, 1);
    let says_so = |text: &String| text.starts_with("not checked") && text.contains(why);
    // Kafka applies new ACLs asynchronously.
    eventually("the settings are reported as not checked", || async {
        let info = source.inspect(&limits).await;
        info.is_ok_and(|info| info.warnings.iter().any(says_so))
    })
    .await;
}

/// Asserts that the inbox starts only with a declared window, and then bills the waiting message `m-1`.
async fn needs_a_window(source: impl Source + Clone, why: &str) -> (Sandbox<Sqlite>, Running) {
    until_not_checked(&source, why).await;
    let sandbox = Sqlite::fresh(3).await;
    let built = Box::pin(billing(&sandbox, source.clone()).build()).await;
    let error = built.unwrap_err().to_string();
    assert!(error.contains(why), "{error}");
    assert!(error.contains("SourceConfig::redelivery_window"), "{error}");

    let window = json!({ "sources": { "orders": { "redelivery_window": "7d" } } });
    let builder = billing(&sandbox, source).settings(serde_json::from_value(window).unwrap());
    let running = builder.start().await;
    until_billed(&sandbox, "m-1").await;
    (sandbox, running)
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_without_describe_configs_needs_a_declared_window() {
    let topic = TestTopic::on(&environment("KAFKA_BROKERS"), 1, &[("retention.ms", "-1")]).await;
    topic.restrict().await;
    topic.publish(order("m-1")).await;
    // librdkafka creates this token itself, so the admin client can log in, as it would with a password.
    let cluster = Kafka::new(environment("KAFKA_OAUTH_BROKERS"))
        .set("security.protocol", "sasl_plaintext")
        .set("sasl.mechanisms", "OAUTHBEARER")
        .set("enable.sasl.oauthbearer.unsecure.jwt", "true")
        .set("sasl.oauthbearer.config", "principal=billing");
    let source = cluster.topic(&topic.name).group(&topic.name);
    let (sandbox, running) = needs_a_window(source, "DESCRIBE_CONFIGS").await;
    running.stop().await;

    // The client returns no settings for a missing topic either, but that topic may still be created.
    let missing = cluster.topic(unique("missing")).group(&topic.name);
    billing(&sandbox, missing).build().await.unwrap();
}

fn unsigned_jwt(lifetime: Duration) -> String {
    let expiry = UNIX_EPOCH.elapsed().unwrap() + lifetime;
    let claims = json!({ "sub": "billing", "exp": expiry.as_secs_f64() });
    let parts = [json!({ "alg": "none" }), claims];
    parts
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()) + ".")
        .concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_clients_outlive_their_first_tokens() {
    const LIFETIME: Duration = Duration::from_secs(4);
    let topic = TestTopic::new(1).await;
    let (vault, current) = watch::channel((environment("KAFKA_OAUTH_BROKERS"), LIFETIME));
    let cluster = Kafka::from_provider(move || {
        let (brokers, lifetime) = current.borrow().clone();
        let endpoint = Endpoint::new(brokers).token(unsigned_jwt(lifetime));
        // The early expiry leaves a margin for a busy machine.
        std::future::ready(Ok(
            endpoint.token_expires_at(SystemTime::now() + lifetime / 2)
        ))
    })
    .set("security.protocol", "sasl_plaintext");
    let publisher = cluster.publisher();
    publisher.publish(&topic.name, &order("m-1")).await.unwrap();
    let source = cluster.topic(&topic.name).group(&topic.name);
    let (sandbox, running) = needs_a_window(source, "cannot use a token").await;

    // A new client would find no broker, so only a refresh can keep the messages flowing.
    vault.send_replace(("127.0.0.1:1".to_owned(), Duration::from_hours(1)));
    tokio::time::sleep(LIFETIME).await;
    publisher.publish(&topic.name, &order("m-2")).await.unwrap();
    until_billed(&sandbox, "m-2").await;
    topic.until_committed().await;
    running.stop().await;
}

#[tokio::test]
async fn nats_without_stream_info_needs_a_declared_window() {
    let stream = nats::TestStream::new(json!({})).await;
    stream.publish(order("m-1")).await;
    let broker = Nats::new(Endpoint::new(environment("NATS_URL")).user("reader", "reader"));
    let source = broker.consumer(&stream.name, nats::CONSUMER);
    let (_sandbox, running) = needs_a_window(source, "STREAM.INFO").await;
    running.stop().await;
}

#[tokio::test]
async fn sqs_without_queue_attributes_needs_a_declared_window() {
    let queue = TestQueue::new(&[]).await;
    queue.publish(&[order("m-1")]).await;
    // The emulator does not enforce policies.
    let denying = Meddler::start(async |call: Call| match &*call.action {
        "GetQueueAttributes" => json!({ "__type": "AccessDeniedException" }),
        _ => call.forward().await,
    })
    .await;
    let source = queue.source_with(denying.config());
    assert!(
        source.queue_depth().await.is_err(),
        "a denied count is known"
    );
    let (_sandbox, running) = needs_a_window(source, "sqs:GetQueueAttributes").await;
    running.stop().await;
}

#[tokio::test]
async fn redis_without_info_is_not_checked_and_starts() {
    let (stream, user) = (redis::TestStream::new().await, unique("user"));
    let rules = "on >secret ~$key +@stream -xinfo|stream +eval";
    stream.run(&format!("ACL SETUSER {user} {rules}")).await;
    stream.publish(&["m-1"]).await;
    let broker = Redis::new(Endpoint::new(&stream.url).user(user, "secret"));
    let source = broker.stream(&stream.key, redis::GROUP);
    until_not_checked(&source, "version 7").await;
    until_not_checked(&source, "maxmemory-policy").await;
    let sandbox = Sqlite::fresh(3).await;
    let running = billing(&sandbox, source.clone()).start().await;
    until_billed(&sandbox, "m-1").await;
    assert!(source.gap().await.is_err(), "a denied check passed");
    running.stop().await;
}

#[tokio::test]
async fn redis_waits_on_an_empty_stream_with_only_the_documented_permissions() {
    let (stream, user) = (redis::TestStream::new().await, unique("user"));
    let rules = "on >secret ~$key +@stream +eval";
    stream.run(&format!("ACL SETUSER {user} {rules}")).await;
    let broker = Redis::new(Endpoint::new(&stream.url).user(user, "secret"));
    let source = broker.stream(&stream.key, redis::GROUP);
    let mut assignment = source.open(std::num::NonZeroUsize::MIN).await.unwrap();
    let idle = tokio::time::timeout(Duration::from_secs(1), assignment.deliveries.next()).await;
    assert!(idle.is_err(), "{idle:?}");
    stream.publish(&["m-1"]).await;
    let delivery = assignment.deliveries.next().await.unwrap().unwrap();
    assert_eq!(delivery.envelope.id.as_deref(), Some("m-1"));
}

mod slow {
    use inbox_guarantees::servers::OwnServer;

    use super::*;

    #[tokio::test]
    async fn nats_consumes_and_publishes_with_only_a_private_reply_prefix() {
        let server = OwnServer::start("nats");
        let url = server.url("NATS_URL");
        let stream = nats::TestStream::on(&url, json!({}), json!({})).await;
        let broker = Nats::new(Endpoint::new(url).user("billing", "billing"));
        let denied = broker.publisher().confirm_timeout(Duration::from_secs(1));
        eventually("the error names the option", || async {
            let published = denied.publish(&stream.subject(), &order("m-1")).await;
            format!("{published:?}").contains("Nats::reply_prefix")
        })
        .await;

        let broker = broker.reply_prefix("_INBOX_billing");
        broker
            .publisher()
            .publish(&stream.subject(), &order("m-1"))
            .await
            .unwrap();
        let sandbox = Sqlite::fresh(3).await;
        let source = broker.consumer(&stream.name, nats::CONSUMER);
        let running = billing(&sandbox, source).start().await;
        until_billed(&sandbox, "m-1").await;
        stream.until_all_acked().await;
        running.stop().await;
    }
}
