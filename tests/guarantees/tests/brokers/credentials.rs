//! Passwords that change while an inbox runs.

use std::future::{Ready, ready};
use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_core::BoxError;
use inbox_core::adapter::{Publisher, Source};
use inbox_guarantees::nats::{CONSUMER, TestStream};
use inbox_guarantees::proxy::FaultProxy;
use inbox_guarantees::rabbitmq::{TestQueue, put_user};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, redis};
use inbox_guarantees::{
    EventLog, OrderPlaced, TestDatabase, environment, eventually, mysql_pool, order, unique,
};
use inbox_runtime::adapter::ConsumerLimits;
use inbox_runtime::brokers::Endpoint;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use serde_json::json;
use sqlx::{MySql, Sqlite};
use tokio::sync::watch;
use tokio::task::block_in_place;

use super::support::{billing, until_billed, until_reported};

type Vault = watch::Sender<Endpoint>;

fn provider(vault: &Vault) -> impl Fn() -> Ready<Result<Endpoint, BoxError>> + use<> {
    let vault = vault.subscribe();
    move || ready(Ok(vault.borrow().clone()))
}

/// `rotate` breaks the connections, invalidates the vault's endpoint, and returns the new endpoint.
async fn survives_a_rotation(
    vault: &Vault,
    source: impl Source,
    (publisher, destination): (impl Publisher, &str),
    rotate: impl Future<Output = Endpoint>,
) {
    let publish = async |id| {
        let publishing = eventually("it is published", || async {
            publisher.publish(destination, &order(id)).await.is_ok()
        });
        // A failed try can take 30 seconds, and `eventually` would count only a fraction of that.
        tokio::time::timeout(Duration::from_secs(120), publishing)
            .await
            .expect("not published");
    };
    let sandbox = Sqlite::fresh(3).await;
    publish("before").await;
    let running = billing(&sandbox, source).start().await;
    let monitor = running.monitor();
    until_billed(&sandbox, "before").await;

    let endpoint = rotate.await;
    let told = until_reported(&monitor, &["user and password"]).await;
    assert!(!told.contains("hunter"), "{told}");
    vault.send_replace(endpoint);
    publish("after").await;
    until_billed(&sandbox, "after").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_reconnects_with_a_new_password() {
    let queue = TestQueue::new(QueueKind::Classic).await;
    let proxy = FaultProxy::to(queue.server()).await;
    let user = unique("user");
    let set_password = async |password| {
        put_user(&user, password, ".*").await;
        proxy.cut();
        Endpoint::new(format!("amqp://{}", proxy.address())).user(&user, password)
    };
    let vault = Vault::new(set_password("hunter2").await);
    let broker = RabbitMq::from_provider(provider(&vault));
    let publisher = (broker.publisher(), queue.name.as_str());
    survives_a_rotation(
        &vault,
        broker.queue(&queue.name),
        publisher,
        set_password("hunter3@/%"),
    )
    .await;
}

#[tokio::test]
async fn nats_reconnects_with_a_new_address_and_logs_no_password() {
    let (log, _guard) = EventLog::of_thread();
    let stream = TestStream::new(json!({})).await;
    let proxy = FaultProxy::to(stream.server()).await;
    let vault = Vault::new(Endpoint::new(proxy.address().to_string()).user("inbox", "inbox"));
    let broker = Nats::from_provider(provider(&vault));
    let rotate = async {
        vault.send_replace(Endpoint::new(format!(
            "nats://inbox:hunter2@{}",
            stream.server()
        )));
        proxy.refuse();
        Endpoint::new(environment("NATS_URL"))
    };
    let source = broker.consumer(&stream.name, CONSUMER);
    survives_a_rotation(
        &vault,
        source,
        (broker.publisher(), &stream.subject()),
        rotate,
    )
    .await;
    assert!(!log.text().contains("hunter"), "{}", log.text());
}

#[tokio::test]
async fn redis_reconnects_with_a_new_password_and_does_not_log_it() {
    let (log, _guard) = EventLog::of_thread();
    let (stream, user) = (redis::TestStream::new().await, unique("user"));
    let set_password = async |password| {
        let rules = format!("reset on >{password} ~$key +@stream +eval");
        stream.run(&format!("ACL SETUSER {user} {rules}")).await;
        stream.run(&format!("CLIENT KILL USER {user}")).await;
        Endpoint::new(&stream.url).user(&user, password)
    };
    let vault = Vault::new(set_password("hunter2").await);
    let broker = Redis::from_provider(provider(&vault));
    let source = broker.stream(&stream.key, redis::GROUP);
    let publisher = (broker.publisher(), stream.key.as_str());
    survives_a_rotation(&vault, source, publisher, set_password("hunter3@/%")).await;
    let log = log.text();
    assert!(
        log.contains("not checked") && !log.contains("hunter"),
        "{log}"
    );
}

/// Returns the settings of a Kafka broker that requires this password for the user `inbox`.
fn wanting(password: &str) -> &'static str {
    format!(
        "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,TLS:SASL_SSL,OAUTH:SASL_PLAINTEXT,\
         CONTROLLER:PLAINTEXT\n\
         sasl.enabled.mechanisms=PLAIN\n\
         sasl.mechanism.inter.broker.protocol=PLAIN\n\
         listener.name.plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
         username=\"broker\" password=\"between-brokers\" user_broker=\"between-brokers\" user_inbox=\"{password}\";"
    )
    .leak()
}

#[inbox_handler(consumer = "billing", timeout = "10m")]
async fn wait_for_row(_: OrderPlaced, tx: &mut Tx<MySql>) -> Result<(), HandlerError> {
    // Unlike `SLEEP`, this does not notice that its client is gone.
    sqlx::raw_sql("SET innodb_lock_wait_timeout = 600; UPDATE accounts SET balance = 1")
        .execute(&mut *tx)
        .await?;
    Ok(())
}

/// The connection that kills another session's statement is the only one that does not come from the pool.
#[tokio::test(flavor = "multi_thread")]
async fn mysql_ends_a_statement_with_the_pools_new_password() {
    let sandbox = MySql::fresh(3).await;
    let name = unique("u");
    let user = format!("{name}@'%'");
    sandbox
        .run(&format!(
            "CREATE USER {user} IDENTIFIED BY 'old'; GRANT ALL ON * TO {user}"
        ))
        .await;
    let options = (*sandbox.pool.connect_options()).clone().username(&name);
    let pool = mysql_pool(options.clone().password("old"), 4).await;
    let inbox = sandbox
        .inbox_on(pool.clone())
        .register(wait_for_row::handler())
        .concurrency(1)
        .shutdown_timeout(Duration::ZERO);
    let running = inbox.start().await;
    let mut holder = sandbox.pool.begin().await.unwrap();
    sqlx::raw_sql("UPDATE accounts SET balance = 2")
        .execute(&mut *holder)
        .await
        .unwrap();
    Publisher::publish(&sandbox.broker, "orders", &order("m-1"))
        .await
        .unwrap();
    let waiting = format!(
        "SELECT count(*) FROM information_schema.PROCESSLIST WHERE USER = '{name}' AND INFO LIKE '%UPDATE accounts%'"
    );
    let waiting = async || sandbox.number(&waiting).await;
    eventually("the handler waits", || async { waiting().await == 1 }).await;

    sandbox
        .run(&format!("ALTER USER {user} IDENTIFIED BY 'new'"))
        .await;
    pool.set_connect_options(options.password("new"));
    running.stop().await;
    eventually("its statement is ended", || async { waiting().await == 0 }).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn kafka_reports_a_wrong_password_and_reconnects_with_a_new_one() {
        let mut server = OwnServer::start_with("kafka", "KAFKA_EXTRA_CONF", wanting("hunter2"));
        let brokers = server.url("KAFKA_BROKERS");
        let vault = Vault::new(Endpoint::new(&brokers).user("inbox", "hunter2"));
        let cluster = Kafka::from_provider(provider(&vault)).set("sasl.mechanisms", "PLAIN");
        // A setting on the source must also reach the client that reads the topic's configuration.
        let source = cluster
            .topic("orders")
            .group("billing")
            .set("security.protocol", "sasl_plaintext")
            .set("reconnect.backoff.max.ms", "500")
            .set("session.timeout.ms", "6000");
        let publisher = cluster
            .publisher()
            .set("security.protocol", "sasl_plaintext")
            // The fixture cannot log in to create the topic.
            .set("allow.auto.create.topics", "true");
        let rotate = async {
            block_in_place(|| server.restart_with("KAFKA_EXTRA_CONF", wanting("hunter3")));
            // The client alone cannot distinguish a wrong password from an unreachable broker.
            let needs = ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_secs(30), 5);
            let (asked, opened) =
                tokio::join!(source.inspect(&needs), source.open(NonZeroUsize::MIN));
            for told in [
                asked.unwrap_err().to_string(),
                opened.unwrap_err().to_string(),
            ] {
                assert!(
                    told.contains("rejected the credentials") && !told.contains("hunter"),
                    "{told}"
                );
            }
            Endpoint::new(&brokers).user("inbox", "hunter3")
        };
        survives_a_rotation(&vault, source.clone(), (publisher, "orders"), rotate).await;
    }
}
