//! A transform runs on every path to a handler, only the original is stored, and its failures lose nothing.

use std::future::pending;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzEncoder;
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::config::CircuitBreaker;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::testing::{self, TestInbox};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Outcome, Place, SourceConfig, Tx,
    inbox_handler,
};
use sqlx::Sqlite;

/// Encrypts or decrypts, so a second application makes a message unreadable again.
fn flip(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| !byte).collect()
}

/// Returns an order whose id, type and key are encrypted. The id selects how the transform fails.
fn sealed(id: &str) -> Envelope {
    let order = format!(r#"{{"id":"{id}","type":"OrderPlaced","account":"acc-1","amount":100}}"#);
    // The source would prefer this id to the transform's.
    Envelope::new(flip(order.as_bytes()))
        .header("ce-source", "/vault")
        .header("ce-id", "outer")
}

#[derive(Clone, Default)]
struct Vault {
    is_fixed: Arc<AtomicBool>,
}

impl Vault {
    fn fix(&self) {
        self.is_fixed.store(true, SeqCst);
    }

    fn reading(&self, source: SourceConfig) -> SourceConfig {
        let vault = self.clone();
        source
            .transform(move |envelope| vault.clone().open(envelope))
            .id([Place::IdProperty])
            .message_type([Place::payload("/type")])
            .key([Place::payload("/account")])
    }

    async fn open(self, envelope: Envelope) -> Result<Envelope, HandlerError> {
        let body = flip(&envelope.payload);
        let envelope = envelope.with_body(body);
        let id = envelope.text_at("/id").unwrap();
        match id.as_str() {
            _ if self.is_fixed.load(SeqCst) => {}
            "never" => return Err(HandlerError::reject("unknown key")),
            "panics" => panic!("a bug"),
            "hangs" => pending().await,
            id if id.starts_with("later") => return Err(HandlerError::new("the vault is down")),
            _ => {}
        }
        Ok(envelope.id(id))
    }
}

/// Publishes these messages, and returns a builder that reads them.
fn receiving<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    configure: impl FnOnce(SourceConfig) -> SourceConfig,
    ids: &[&str],
) -> InboxBuilder<Db> {
    let builder = sandbox.builder().fast_polls().source(
        "orders",
        configure(SourceConfig::new(sandbox.broker.queue("orders"))),
    );
    for id in ids {
        sandbox.publish(sealed(id));
    }
    builder
}

async fn alerted(monitor: &Monitor, text: &str) {
    eventually(text, || async {
        monitor.health().alerts.text().contains(text)
    })
    .await;
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn inline(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    if id.as_str() == "unwanted" {
        return Err(HandlerError::reject("unwanted"));
    }
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", mode = "stored", order_by = "key")]
async fn ordered(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    inline(order, tx, id).await
}

on_each_database!(
    #[inbox_handler(consumer = "billing", mode = "stored")]
    pub(super) async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_original_is_stored_and_only_a_worker_with_the_transform_runs_it() {
        let (sandbox, vault) = (Db::fresh(10).await, Vault::default());
        let receiver = receiving(&sandbox, |it| vault.reading(it), &["m-1", "m-1"]);
        let running = receiver.register(stored::handler()).start().await;
        sandbox.until_acked().await;
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
        let rows = "SELECT payload FROM inbox_messages WHERE message_type = 'OrderPlaced' AND ordering_key = 'acc-1'";
        assert_eq!(
            Db::bytes(&sandbox.pool, rows).await,
            [sealed("m-1").payload]
        );

        let worker = |source| {
            sandbox
                .builder()
                .fast_polls()
                .source("orders", source)
                .register(stored::handler())
        };
        let without = worker(SourceConfig::without_broker())
            .build()
            .await
            .unwrap();
        let with = worker(vault.reading(SourceConfig::without_broker()));
        let (with, filter) = (
            with.build().await.unwrap(),
            Filter::new().consumer("billing"),
        );
        let request = inbox_runtime::admin::RerunRequest::new("again", "a test");
        let admin = with.admin().as_operator("ada");
        admin
            .messages()
            .rerun(&filter, request, |_| {})
            .await
            .unwrap();

        let (monitor, running) = (without.monitor(), Running::start(without));
        alerted(&monitor, "this process lacks").await;
        running.stop().await;
        admin.messages().retry_now(&filter, |_| {}).await.unwrap();
        let running = Running::start(with);
        sandbox.until_count(2, "ledger").await;
        running.stop().await;
        assert!(sandbox.dead_letters().await.is_empty());
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_transform_makes_way_and_its_message_is_retried_or_replayed() {
    let (sandbox, vault) = (Sqlite::fresh(6).await, Vault::default());
    let format = |it| {
        vault
            .reading(it)
            .unordered()
            .transform_timeout(Duration::from_millis(20))
    };
    let ids = ["never", "panics", "later", "hangs", "m-1", "unwanted"];
    let builder = receiving(&sandbox, format, &ids);
    let inbox = builder
        .register(inline::handler().max_attempts(1))
        .build()
        .await
        .unwrap();
    let (admin, monitor, running) = (
        inbox.admin().as_operator("ada"),
        inbox.monitor(),
        Running::start(inbox),
    );
    sandbox.until_acked().await;
    alerted(&monitor, "the transform of source `orders`").await;
    assert_eq!(sandbox.ledger_total().await, 1);
    assert_eq!(sandbox.dead_letters().await, ["rejected"; 3]);
    let typed = "SELECT payload FROM inbox_dead_letters WHERE message_type = 'OrderPlaced'";
    assert_eq!(
        Sqlite::bytes(&sandbox.pool, typed).await,
        [sealed("unwanted").payload]
    );

    vault.fix();
    let all = Filter::new().all_consumers();
    admin.messages().retry_now(&all, |_| {}).await.unwrap();
    admin.dead_letters().replay_all(&all, |_| {}).await.unwrap();
    sandbox.until_count(5, "ledger").await;
    running.stop().await;
    for id in &ids[..5] {
        sandbox.assert_stored_once(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_the_transform_opens_the_breaker_until_it_is_over() {
    let (sandbox, vault) = (Sqlite::fresh(6).await, Vault::default());
    let builder = receiving(
        &sandbox,
        |it| vault.reading(it).unordered(),
        &["later-1", "later-2", "later-3"],
    );
    let builder = builder.circuit_breaker(CircuitBreaker::default().failure_threshold(2));
    let running = builder.register(inline::handler()).start().await;
    let monitor = running.monitor();
    let is_open = || monitor.health().alerts.text().contains("circuit breaker");
    eventually("the breaker opens", || async { is_open() }).await;
    vault.fix();
    sandbox.until_count(3, "ledger").await;
    assert!(!is_open());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_messages_keep_their_order_while_a_transform_waits() {
    let (sandbox, vault) = (Sqlite::fresh(6).await, Vault::default());
    let ids = ["later-1", "m-2", "later-3", "m-4"];
    let builder = receiving(&sandbox, |it| vault.reading(it), &ids);
    let running = builder.register(ordered::handler()).start().await;
    let monitor = running.monitor();
    alerted(&monitor, "the vault is down").await;
    vault.fix();
    sandbox.until_count(4, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ids);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_the_source_nor_the_shutdown_waits_forever_for_a_transform() {
    let sandbox = Sqlite::fresh(6).await;
    let format = |it| {
        Vault::default()
            .reading(it)
            .max_hold(Duration::from_millis(20))
            .transform_timeout(Duration::MAX)
    };
    let builder = receiving(&sandbox, format, &["later", "m-1", "hangs"]);
    let running = builder.register(ordered::handler()).start().await;
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
    assert!(sandbox.dead_letter_texts().await[0].contains("max_hold"));

    let vault = Vault::default();
    vault.fix();
    let next = sandbox.builder().fast_polls().source(
        "orders",
        vault.reading(SourceConfig::new(sandbox.broker.queue("orders"))),
    );
    let running = next.register(ordered::handler()).start().await;
    sandbox.until_count(2, "ledger").await;
    running.stop().await;
    sandbox.assert_stored_once("hangs").await;
}

/// This needs PostgreSQL, because with SQLite's one worker, a process starts with a single lease.
#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_transform_of_a_parked_message_holds_up_no_other() {
    use sqlx::Postgres;

    #[inbox_handler(consumer = "billing")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
        Postgres::bill(tx, &order, id.as_str()).await
    }

    let (sandbox, vault) = (Postgres::fresh(10).await, Vault::default());
    let format = |it| {
        vault
            .reading(it)
            .unordered()
            .transform_timeout(Duration::from_millis(20))
    };
    let first = receiving(&sandbox, format, &["hangs", "later"]);
    let running = first.register(charge::handler()).start().await;
    sandbox.until_acked().await;
    running.stop().await;

    vault.fix();
    let format = |it: SourceConfig| {
        it.id([Place::IdProperty])
            .message_type([Place::payload("/type")])
            .transform_timeout(Duration::MAX)
            .transform(move |envelope| {
                let hangs = envelope.payload == sealed("hangs").payload;
                if hangs {
                    Vault::default()
                } else {
                    vault.clone()
                }
                .open(envelope)
            })
    };
    let inbox = receiving(&sandbox, format, &[])
        .register(charge::handler())
        .build()
        .await
        .unwrap();
    inbox
        .admin()
        .as_operator("ada")
        .messages()
        .retry_now(&Filter::new().all_consumers(), |_| {})
        .await
        .unwrap();
    let running = Running::start(inbox);
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
}

#[tokio::test]
async fn process_applies_the_format_and_its_id_rule_is_recorded() {
    let (sandbox, format) = (
        Sqlite::fresh(6).await,
        Vault::default().reading(SourceConfig::without_broker()),
    );
    let with = |source: SourceConfig| {
        sandbox
            .builder()
            .fast_polls()
            .register(inline::handler())
            .source("direct", source.id_scope("eu"))
    };
    let inbox = with(format.clone()).build().await.unwrap();
    for (id, expected) in [
        ("m-1", Outcome::Processed),
        ("m-1", Outcome::Duplicate),
        ("never", Outcome::DeadLettered),
        ("later", Outcome::Retry(Duration::from_secs(1))),
    ] {
        assert_eq!(inbox.process(sealed(id)).await, Ok(expected));
    }
    sandbox.assert_stored_exactly(["eu/m-1".to_owned()]).await;
    for changed in [
        SourceConfig::without_broker(),
        format.id([Place::payload("/account")]),
    ] {
        let error = with(changed).build().await.unwrap_err().to_string();
        assert!(
            error.contains("accept-ids") && error.contains("transform=true"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn the_test_kit_retries_a_transform_when_its_clock_advances() {
    let (sandbox, vault) = (Sqlite::fresh(6).await, Vault::default());
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        builder
            .register(ordered::handler())
            .source("orders", vault.reading(SourceConfig::without_broker()))
    })
    .await;
    assert_eq!(
        inbox.deliver(sealed("later")).await,
        testing::TestOutcome::Failed("the vault is down".to_owned())
    );
    inbox.advance(Duration::from_secs(3)).await;
    vault.fix();
    inbox.advance(Duration::from_mins(1)).await;
    assert_eq!(sandbox.ledger_rows("later").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_decompresses_too_far_is_replayed_after_its_source_raises_the_limit() {
    let sandbox = Sqlite::fresh(10).await;
    let order = r#"{"account":"acc-1","amount":100}"#.to_owned() + &" ".repeat(2 << 20);
    let mut payload = Vec::new();
    let mut encoder = GzEncoder::new(order.as_bytes(), Compression::fast());
    encoder.read_to_end(&mut payload).unwrap();
    let message = Envelope::new(payload).header("content-encoding", "gzip");
    let start = |configure: fn(SourceConfig) -> SourceConfig| {
        let orders = configure(SourceConfig::new(sandbox.broker.queue("orders")));
        let inbox = sandbox.builder().source("orders", orders).fast_polls();
        inbox.register(sqlite::stored::handler()).start()
    };

    let running = start(|source| source).await;
    sandbox.publish(message.clone().id("m-1"));
    sandbox.until_count(1, "inbox_dead_letters").await;
    running.stop().await;
    let failure = sandbox.dead_letter_texts().await.concat();
    assert!(failure.contains("`max_decompressed_size`"), "{failure}");

    let running = start(|source| source.max_decompressed_size(3 << 20)).await;
    let (letters, all) = (sandbox.admin().await.dead_letters(), Filter::new());
    let all = all.all_consumers();
    letters.replay_all(&all, drop).await.unwrap();
    sandbox.publish(message.id("m-2"));
    sandbox.until_count(2, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.balance("acc-1").await, 200);
}
