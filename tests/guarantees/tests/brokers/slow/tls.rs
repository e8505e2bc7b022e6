//! Each broker over TLS, with the certificates of `tests/servers/certificates`.

use std::num::NonZeroUsize;
use std::time::Duration;

use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use futures_util::future::join_all;
use inbox_core::adapter::{Publisher, Source};
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, environment, eventually, order, sqs};
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::brokers::{Endpoint, Tls};
use nkeys::KeyPair;
use serde_json::{Value, json};
use sqlx::Sqlite;

use crate::support::{billing, until_billed};

/// What rustls says about a server's certificate from another CA, and about one for another host.
const RUSTLS: [&str; 2] = ["UnknownIssuer", "not valid for"];

fn path(file: &str) -> String {
    format!("{}/{file}", environment("TLS_CERTIFICATES"))
}

fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap()
}

fn tls(ca: &str, client: &str) -> Tls {
    let [chain, key] = ["pem", "key"].map(|kind| read(&format!("{client}.{kind}")));
    Tls::new()
        .ca(read(&format!("{ca}.pem")))
        .client_certificate(chain, key)
}

async fn delivers((source, publisher): (impl Source, impl Publisher), destination: &str) {
    let sandbox = Sqlite::fresh(3).await;
    let running = billing(&sandbox, source).start().await;
    // The payload spans many TLS records.
    let mut message = order("m-1");
    message.payload = [&message.payload[..], &vec![b' '; 200_000]].concat().into();
    eventually("it is published", || async {
        publisher.publish(destination, &message).await.is_ok()
    })
    .await;
    until_billed(&sandbox, "m-1").await;
    running.stop().await;
}

async fn refuses(
    (source, publisher): (impl Source, impl Publisher),
    destination: &str,
    reason: &str,
) {
    let message = order("refused");
    let (opened, published) = tokio::join!(
        source.open(NonZeroUsize::MIN),
        publisher.publish(destination, &message)
    );
    for error in [
        with_causes(&opened.unwrap_err()),
        with_causes(&published.unwrap_err()),
    ] {
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

fn with_causes(error: &dyn std::error::Error) -> String {
    format!(
        "{error}: {}",
        error.source().map(with_causes).unwrap_or_default()
    )
}

async fn verifies_both_sides<S: Source, P: Publisher>(
    address: &str,
    destination: &str,
    [wrong_ca, wrong_host]: [&str; 2],
    adapter: impl Fn(Endpoint) -> (S, P),
) {
    let connect = |address, tls| adapter(Endpoint::new(address).tls(tls));
    delivers(connect(address, tls("ca", "client")), destination).await;
    let other_host = address.replace("127.0.0.1", "localhost");
    let wrong = [
        (connect(address, Tls::new()), wrong_ca),
        (connect(address, tls("other-ca", "client")), wrong_ca),
        (connect(&other_host, tls("ca", "client")), wrong_host),
        (connect(address, tls("ca", "other-client")), "certificate"),
    ];
    join_all(wrong.map(|(adapter, reason)| refuses(adapter, destination, reason))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_delivers_only_with_the_right_certificates() {
    let queue = TestQueue::new(QueueKind::Classic).await;
    let adapter = |endpoint| {
        let broker = RabbitMq::new(endpoint);
        (broker.queue(&queue.name), broker.publisher())
    };
    verifies_both_sides(&environment("AMQP_TLS_URL"), &queue.name, RUSTLS, adapter).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_delivers_only_with_the_right_certificates() {
    let server = OwnServer::start_with("redis", "SERVICES_TLS", "1");
    let adapter = |endpoint| {
        let broker = Redis::new(endpoint);
        (broker.stream("orders", "billing"), broker.publisher())
    };
    let url = server.url("REDIS_URL");
    verifies_both_sides(&url, "orders", RUSTLS, adapter).await;
    let by_scheme = Endpoint::new(url.replace("redis:", "rediss:"));
    refuses(adapter(by_scheme), "orders", "UnknownIssuer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_with_sentinel_delivers_only_with_the_right_certificates() {
    let servers = OwnServer::start_with("sentinel", "SERVICES_TLS", "1");
    let sentinels = servers.url("REDIS_SENTINELS");
    let adapter = |ca| {
        let endpoint = Endpoint::new(&sentinels).tls(tls(ca, "client"));
        let broker = Redis::new(endpoint).sentinel("inbox");
        (broker.stream("orders", "billing"), broker.publisher())
    };
    delivers(adapter("ca"), "orders").await;
    refuses(adapter("other-ca"), "orders", "UnknownIssuer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_with_sasl_delivers_only_with_the_right_certificates() {
    let topic = TestTopic::new(1).await;
    let adapter = |endpoint: Endpoint| {
        let cluster =
            Kafka::new(endpoint.user("inbox", "inbox")).set("sasl.mechanisms", "SCRAM-SHA-512");
        let publisher = cluster.publisher().confirm_timeout(Duration::from_secs(10));
        (cluster.topic(&topic.name).group(&topic.name), publisher)
    };
    let reasons = ["certificate verify failed"; 2];
    verifies_both_sides(
        &environment("KAFKA_TLS_BROKERS"),
        &topic.name,
        reasons,
        adapter,
    )
    .await;
}

/// Signs a NATS JWT, as `nsc` does.
fn jwt(issuer: &KeyPair, subject: &KeyPair, mut claims: Value) -> String {
    claims["version"] = 2.into();
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let body = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "nats": claims });
    let signed = [header, body]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".");
    let signature = BASE64.encode(issuer.sign(signed.as_bytes()).unwrap());
    format!("{signed}.{signature}")
}

/// Returns the `.creds` file of a new user of `account`, without its final newline.
fn nats_credentials(account: &KeyPair) -> String {
    let user = KeyPair::new_user();
    let claims = json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 });
    let (jwt, seed) = (jwt(account, &user, claims), user.seed().unwrap());
    format!(
        "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------"
    )
}

/// Starts a server that requires a client certificate, and credentials that `account` has signed.
fn nats_server(account: &KeyPair) -> OwnServer {
    let (operator, system) = (KeyPair::new_operator(), KeyPair::new_account());
    let limits = json!({ "conn": -1, "subs": -1, "data": -1, "payload": -1, "disk_storage": -1 });
    let accounts = json!({
        system.public_key(): jwt(&operator, &system, json!({ "type": "account" })),
        account.public_key(): jwt(&operator, account, json!({ "type": "account", "limits": limits })),
    });
    let [ca, chain, key] = ["ca.pem", "server.pem", "server.key"].map(path);
    let settings = format!(
        "tls {{ ca_file: {ca:?}, cert_file: {chain:?}, key_file: {key:?}, verify: true, timeout: 30 }}
         authorization {{ timeout: 30 }}
         operator: {}
         system_account: {}
         resolver: MEMORY
         resolver_preload: {accounts}",
        jwt(&operator, &operator, json!({ "type": "operator" })),
        system.public_key(),
    );
    OwnServer::start_with("nats", "NATS_EXTRA_CONF", settings.leak())
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_delivers_only_with_the_right_certificates_and_credentials() {
    let account = KeyPair::new_account();
    let (server, credentials) = (nats_server(&account), nats_credentials(&account));
    let url = server.url("NATS_URL").replace("nats:", "tls:");
    let client = async_nats::ConnectOptions::with_credentials(&format!("{credentials}\n"))
        .unwrap()
        .add_root_certificates(path("ca.pem").into())
        .add_client_certificate(path("client.pem").into(), path("client.key").into())
        .connect(&url)
        .await
        .unwrap();
    let stream = r#"{ "name": "orders", "retention": "workqueue" }"#;
    client
        .request("$JS.API.STREAM.CREATE.orders", stream.into())
        .await
        .unwrap();

    let adapter = |endpoint| {
        let broker = Nats::new(endpoint);
        let source = broker.consumer("orders", "billing");
        (
            source.declare(ConsumerDeclaration::new()),
            broker.publisher(),
        )
    };
    let as_user = |endpoint: Endpoint| adapter(endpoint.nats_credentials(&credentials));
    verifies_both_sides(&url, "orders", RUSTLS, as_user).await;

    let stranger = Endpoint::new(&url)
        .tls(tls("ca", "client"))
        .nats_credentials(nats_credentials(&KeyPair::new_account()));
    refuses(adapter(stranger), "orders", "the credentials").await;
    // NATS negotiates TLS, so a server could decline it.
    let unencrypted = Endpoint::new(environment("NATS_URL")).tls(tls("ca", "client"));
    refuses(adapter(unencrypted), "orders", "accepts TLS").await;
}

/// Follows the recipe in the guide.
#[tokio::test(flavor = "multi_thread")]
async fn sqs_delivers_only_with_the_right_ca() {
    let server = OwnServer::start_with("sqs", "SERVICES_TLS", "1");
    let endpoint = server.url("SQS_ENDPOINT").replace("http:", "https:");
    let client = |ca| {
        let trusted = TrustStore::empty().with_pem_certificate(read(ca));
        let http = aws_smithy_http_client::Builder::new()
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .tls_context(
                TlsContext::builder()
                    .with_trust_store(trusted)
                    .build()
                    .unwrap(),
            )
            .build_https();
        aws_sdk_sqs::Client::from_conf(sqs::config(&endpoint).http_client(http).build())
    };
    let create = client("ca.pem").create_queue().queue_name("orders");
    let queue = create.send().await.unwrap().queue_url.unwrap();
    let adapter = |ca| {
        let sqs = Sqs::new(client(ca));
        (
            sqs.queue(&queue).wait_time(Duration::from_secs(1)),
            sqs.publisher(),
        )
    };
    delivers(adapter("ca.pem"), &queue).await;
    refuses(adapter("other-ca.pem"), &queue, "UnknownIssuer").await;
}

#[tokio::test]
async fn malformed_certificates_are_reported_together_without_the_key() {
    let (chain, key) = (read("client.pem"), read("other-client.key"));
    let client = |chain: &str, key: &str| Tls::new().client_certificate(chain, key);
    let a_path = Endpoint::new("amqps://h").tls(Tls::new().ca("ca.pem"));
    let one_line = Endpoint::new("rediss://h").tls(client(&chain, &key.replace('\n', " ")));
    let mismatched = Endpoint::new("h:1").tls(client(&chain, &key));
    let no_jwt = Endpoint::new("tls://h").nats_credentials(&key);
    let debug = format!("{mismatched:?} {no_jwt:?}");

    let sandbox = Sqlite::fresh(3).await;
    let builder = billing(&sandbox, RabbitMq::new(a_path).queue("q"))
        .source("redis", Redis::new(one_line).stream("s", "g"))
        .source("kafka", Kafka::new(mismatched).topic("t").group("g"))
        .source("nats", Nats::new(no_jwt).consumer("S", "c"));
    let shown = format!("{} {debug}", builder.build().await.unwrap_err());
    for problem in [
        "`Tls::ca` has no valid certificate",
        "no valid key",
        "KeyMismatch",
        "no valid JWT",
    ] {
        assert!(shown.contains(problem), "{problem}: {shown}");
    }
    let secret = key.lines().nth(2).unwrap();
    let as_bytes = format!("{:?}", secret.as_bytes());
    for secret in [secret, as_bytes.trim_matches(['[', ']'])] {
        assert!(!shown.contains(secret), "{shown}");
    }
}
