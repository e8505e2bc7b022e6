//! The guide's recipes read messages in their producers' documented formats.

use std::sync::atomic::{AtomicU32, Ordering};

use inbox_guarantees::{OrderPlaced, TestDatabase, assert_in_guide, bill, order};
use inbox_runtime::extract::{Protobuf, RawBytes};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    BoxError, Envelope, HandlerError, MessageId, Place, SourceConfig, Tx, inbox_handler,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use sqlx::Sqlite;

// From ../reference/recipes.md:

fn mass_transit(source: SourceConfig) -> SourceConfig {
    source
        .id("payload:/messageId")
        .message_type("payload:/messageType/0")
        .retries_vary(true)
}

fn spring_amqp(source: SourceConfig) -> SourceConfig {
    source.message_type("header:__TypeId__")
}

fn event_bridge(source: SourceConfig) -> SourceConfig {
    source
        .id("payload:/detail/event_id")
        .message_type("(payload:/source|payload:/detail-type)")
        .retries_vary(true)
}

fn s3(source: SourceConfig) -> SourceConfig {
    source
        .transform(|envelope| async move {
            let event: Value =
                serde_json::from_slice(&envelope.payload).map_err(HandlerError::reject)?;
            let mut changes = Vec::new();
            for record in event["Records"].as_array().into_iter().flatten() {
                let object = &record["s3"]["object"];
                let version = object.get("sequencer").unwrap_or(&record["eventTime"]);
                changes.push([&record["eventName"], &object["key"], version]);
            }
            Ok(envelope.header("s3-changes", json!(changes).to_string()))
        })
        .id("(payload:/Records/0/s3/bucket/name|header:s3-changes)")
        .message_type(["payload:/Event", "payload:/Records/0/eventSource"])
}

fn debezium_outbox(source: SourceConfig) -> SourceConfig {
    source
        .transform(|envelope| async move {
            let json = envelope.text_at("/payload").or(envelope.text_at(""));
            let json = json.ok_or_else(|| HandlerError::reject("expected JSON in a string"))?;
            Ok(envelope.with_body(json))
        })
        .id("header:id")
        .message_type("header:eventType")
}

#[rustfmt::skip]
fn debezium_changes(source: SourceConfig, schemas_enable: bool) -> SourceConfig {
    let at = if schemas_enable { "/payload" } else { "" };
    let table = format!("payload:{at}/source/schema|payload:{at}/source/table");
    let id = |position| format!("({table}|key|payload:{at}/source/{position}|payload:{at}/op|header:row)");
    source
        .transform(move |envelope| async move {
            let json: Value = serde_json::from_slice(&envelope.payload).map_err(HandlerError::reject)?;
            let row = ["before", "after"].map(|part| json.pointer(&format!("{at}/{part}")));
            let hash = Sha256::digest(json!(row).to_string());
            Ok(envelope.header("row", hex::encode(&hash[..16])))
        })
        .id([id("lsn"), id("ts_ms")])
        .message_type(format!("({table})"))
        .retries_vary(true)
}

// End of the guide's code.

// From formats.md:

#[rustfmt::skip]
async fn with_body(envelope: Envelope) -> Result<Envelope, HandlerError> {
    let name = envelope.text_at("/object").ok_or_else(|| HandlerError::reject("expected a reference"))?;
    match download(&name).await? {
        Some(body) => Ok(envelope.with_body(body)),
        None => Err(HandlerError::reject(format!("the object {name:?} does not exist"))),
    }
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("recipes.rs"));
}

/// Fails for the first five calls.
async fn download(name: &str) -> Result<Option<Vec<u8>>, BoxError> {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    if CALLS.fetch_add(1, Ordering::SeqCst) < 5 {
        return Err("the store is down".into());
    }
    Ok(Some(json!({ "name": name }).to_string().into()))
}

const ID: &str = "5f0c1b52-7c0e-4d0b-9a57-0d6f3a1e8b24";

#[inbox_handler(consumer = "billing", on = ["com.shop.OrderPlaced", "OrderPlaced"])]
async fn plain(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[derive(serde::Deserialize)]
struct Wrapped {
    #[serde(alias = "detail")]
    message: OrderPlaced,
}

#[inbox_handler(consumer = "billing", on = ["urn:message:Shop:OrderPlaced", "com.shop|Order Placed"])]
async fn wrapped(event: Wrapped, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    plain(event.message, tx, id).await
}

#[derive(serde::Deserialize)]
enum Tagged {
    Placed(OrderPlaced),
}

#[inbox_handler(consumer = "billing", on = "Placed")]
async fn tagged(
    Tagged::Placed(order): Tagged,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    plain(order, tx, id).await
}

#[derive(prost::Message)]
struct ProtoOrder {
    #[prost(string, tag = "1")]
    account: String,
    #[prost(int64, tag = "2")]
    amount: i64,
}

#[inbox_handler(consumer = "billing", on = "proto")]
async fn proto(
    Protobuf(order): Protobuf<ProtoOrder>,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let ProtoOrder { account, amount } = order;
    plain(OrderPlaced { account, amount }, tx, id).await
}

#[inbox_handler(consumer = "billing", on = "raw")]
async fn raw(
    RawBytes(bytes): RawBytes,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let (account, amount) = ("acc-1".to_owned(), bytes.into_iter().map(i64::from).sum());
    plain(OrderPlaced { account, amount }, tx, id).await
}

#[inbox_handler(consumer = "billing", on = "aws:s3")]
async fn uploaded(event: Value, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    let records = event["Records"].as_array().unwrap().len();
    let (account, amount) = ("acc-1".to_owned(), records as i64);
    plain(OrderPlaced { account, amount }, tx, id).await
}

#[inbox_handler(consumer = "billing", on = ["public|accounts", "public|cards"])]
async fn changed(_: Value, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    let account = "acc-1".to_owned();
    plain(OrderPlaced { account, amount: 1 }, tx, id).await
}

/// Delivers each message twice, and returns the balance. A message that is not ignored must be processed once.
async fn balance_after(
    recipe: impl Fn(SourceConfig) -> SourceConfig + Send + Sync,
    messages: &[Envelope],
) -> i64 {
    balance_after_retries(recipe, messages, messages).await
}

/// Like [`balance_after`], for a producer that builds its retries anew.
async fn balance_after_retries(
    recipe: impl Fn(SourceConfig) -> SourceConfig + Send + Sync,
    messages: &[Envelope],
    retries: &[Envelope],
) -> i64 {
    let sandbox = Sqlite::fresh(4).await;
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        builder
            .source("orders", recipe(SourceConfig::without_broker()))
            .ignore(["s3:TestEvent"])
            .register(plain::handler())
            .register(wrapped::handler())
            .register(tagged::handler())
            .register(proto::handler())
            .register(raw::handler())
            .register(uploaded::handler())
            .register(changed::handler())
    })
    .await;
    for (sent, expected) in [
        (messages, TestOutcome::Processed),
        (retries, TestOutcome::Duplicate),
    ] {
        for outcome in inbox.deliver_all(sent.to_vec()).await {
            assert!(
                outcome == expected || outcome == TestOutcome::Ignored,
                "{outcome:?}"
            );
        }
    }
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
    sandbox.balance("acc-1").await
}

fn body() -> Value {
    json!({ "account": "acc-1", "amount": 100 })
}

#[tokio::test]
async fn a_mass_transit_envelope_takes_effect_once() {
    let [sent, retry] = ["b7ad6b7169203331", "00f067aa0ba902b7"].map(|span| {
        let sent = json!({
            "messageId": ID,
            "correlationId": null,
            "destinationAddress": "rabbitmq://localhost/Shop:OrderPlaced",
            "messageType": ["urn:message:Shop:OrderPlaced", "urn:message:Shop:IOrderEvent"],
            "message": body(),
            "sentTime": "2026-03-01T10:00:00.1234567Z",
            "headers": { "MT-Activity-Id": format!("00-0af7651916cd43dd8448eb211c80319c-{span}-01") },
        });
        [Envelope::new(sent.to_string()).content_type("application/vnd.masstransit+json")]
    });
    assert_eq!(
        balance_after_retries(mass_transit, &sent, &retry).await,
        100
    );
}

#[tokio::test]
async fn a_spring_amqp_message_takes_effect_once() {
    let sent = Envelope::json(&body())
        .unwrap()
        .id(ID)
        .header("content-encoding", "UTF-8")
        .header("__TypeId__", "com.shop.OrderPlaced");
    assert_eq!(balance_after(spring_amqp, &[sent]).await, 100);
}

#[tokio::test]
async fn an_event_bridge_event_takes_effect_once() {
    // Each `PutEvents` gets an id and a time from EventBridge.
    let [sent, retry] = [1, 2].map(|put| {
        let sent = json!({
            "version": "0",
            "id": format!("6a7e8feb-b491-4cf7-a9f1-bf370346771{put}"),
            "detail-type": "Order Placed",
            "source": "com.shop",
            "account": "123456789012",
            "time": format!("2026-03-01T10:00:0{put}Z"),
            "region": "eu-west-1",
            "resources": [],
            "detail": { "event_id": ID, "account": "acc-1", "amount": 100 },
        });
        [Envelope::new(sent.to_string())]
    });
    assert_eq!(
        balance_after_retries(event_bridge, &sent, &retry).await,
        100
    );
}

#[tokio::test]
async fn every_record_of_an_s3_event_is_part_of_its_id() {
    let record = |key: &str, sequencer: &str| {
        json!({
            "eventVersion": "2.1",
            "eventSource": "aws:s3",
            "awsRegion": "eu-west-1",
            "eventTime": "2026-03-01T10:00:00.000Z",
            "eventName": "ObjectCreated:Put",
            "s3": {
                "s3SchemaVersion": "1.0",
                "bucket": { "name": "scans", "arn": "arn:aws:s3:::scans" },
                "object": { "key": key, "size": 1024, "sequencer": sequencer },
            },
        })
    };
    let sent = [
        json!({ "Service": "Amazon S3", "Event": "s3:TestEvent", "Bucket": "scans" }),
        json!({ "Records": [record("a.pdf", "0065E1A7A01")] }),
        json!({ "Records": [record("a.pdf", "0065E1A7A02")] }),
        json!({ "Records": [record("a.pdf", "0065E1A7A02"), record(&"b".repeat(1024), "0065E1A7A03")] }),
    ];
    let sent = sent.map(|event| Envelope::new(event.to_string()));
    assert_eq!(balance_after(s3, &sent).await, 4);
}

#[tokio::test]
async fn a_debezium_outbox_record_takes_effect_once_with_or_without_a_schema() {
    let text = json!(body().to_string());
    let schema = json!({ "type": "string", "optional": true, "name": "io.debezium.data.Json", "version": 1 });
    let sent = [
        ("1", json!({ "schema": schema, "payload": text })),
        ("2", text),
    ]
    .map(|(id, value)| {
        Envelope::new(value.to_string())
            .key("acc-1")
            .header("id", id)
            .header("eventType", "OrderPlaced")
    });
    assert_eq!(balance_after(debezium_outbox, &sent).await, 200);
}

/// A table, a row's id, an operation and a position in the log.
type Change = (&'static str, i64, &'static str, i64);

/// Returns the record that Debezium's PostgreSQL connector sends.
fn change_event((table, id, op, lsn): Change, sent_at: i64, schemas_enable: bool) -> Envelope {
    let convert = |payload: Value| {
        // A key's schema precedes its values, and can be longer than an id.
        let schema = json!({ "type": "struct", "name": "bank.".repeat(60) });
        if schemas_enable {
            format!(r#"{{"schema":{schema},"payload":{payload}}}"#)
        } else {
            payload.to_string()
        }
    };
    let (row, is_delete) = (json!({ "id": id }), op == "d");
    let event = json!({
        "before": is_delete.then_some(&row),
        "after": (!is_delete).then_some(&row),
        "source": {
            "connector": "postgresql",
            "name": "bank",
            "snapshot": if op == "r" { "true" } else { "false" },
            "db": "bank",
            "schema": "public",
            "table": table,
            "txId": 771,
            "lsn": lsn,
            "xmin": null,
        },
        "op": op,
        "ts_ms": sent_at,
    });
    Envelope::new(convert(event)).key(convert(row))
}

#[tokio::test]
async fn every_debezium_change_takes_effect_once_even_if_it_shares_its_position() {
    let changes = [
        // A snapshot of two tables, and a change at the position where streaming begins.
        ("accounts", 1, "r", 100),
        ("accounts", 2, "r", 100),
        ("cards", 1, "r", 100),
        ("accounts", 1, "u", 100),
        // COPY
        ("accounts", 3, "c", 200),
        ("accounts", 4, "c", 200),
        ("accounts", 1, "u", 300),
        // A new primary key
        ("accounts", 2, "d", 400),
        ("accounts", 5, "c", 400),
    ];
    for schemas_enable in [true, false] {
        let [sent, retries] = [1_798_761_600_000, 1_798_761_660_000]
            .map(|sent_at| changes.map(|it| change_event(it, sent_at, schemas_enable)));
        let recipe = |source| debezium_changes(source, schemas_enable);
        let applied = balance_after_retries(recipe, &sent, &retries).await;
        assert_eq!(applied, changes.len() as i64);
    }
}

#[tokio::test]
async fn every_row_of_a_debezium_snapshot_takes_effect_without_a_position_or_a_unique_key() {
    let row = |lsn: Option<i64>, read_at: i64, card: i64, sent_at| {
        let sent = change_event(("accounts", 1, "r", 0), sent_at, false);
        let mut event: Value = serde_json::from_slice(&sent.payload).unwrap();
        (event["source"]["lsn"], event["source"]["ts_ms"]) = (lsn.into(), read_at.into());
        event["after"]["card"] = card.into();
        Envelope::new(event.to_string()).key(sent.key.unwrap())
    };
    // The first snapshot and two incremental ones, each of three rows that share their key.
    let snapshots = [(Some(100), 1), (None, 2), (None, 3)];
    let [sent, retries] = [10, 20].map(|sent_at| {
        let rows =
            snapshots.map(|(lsn, read_at)| [1, 2, 3].map(|card| row(lsn, read_at, card, sent_at)));
        rows.concat()
    });
    let recipe = |source| debezium_changes(source, false);
    assert_eq!(balance_after_retries(recipe, &sent, &retries).await, 9);
}

#[tokio::test]
async fn debezium_changes_without_a_key_are_dead_letters_instead_of_duplicates() {
    let sandbox = Sqlite::fresh(4).await;
    let source = debezium_changes(SourceConfig::without_broker(), true);
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        builder
            .source("orders", source.clone())
            .register(changed::handler())
    })
    .await;
    for id in [1, 2] {
        let copied = change_event(("accounts", id, "c", 200), 0, true);
        let outcome = inbox.deliver(Envelope::new(copied.payload)).await;
        assert!(matches!(outcome, TestOutcome::DeadLetter(_)), "{outcome:?}");
    }
    assert_eq!(sandbox.balance("acc-1").await, 0);
}

#[tokio::test]
async fn protobuf_takes_effect_once() {
    let sent = Envelope::new(&b"\x0a\x05acc-1\x10\x64"[..]).id("1");
    assert_eq!(
        balance_after(|it| it, &[sent.message_type("proto")]).await,
        100
    );
}

#[tokio::test]
async fn enum_tags_select_handlers_and_raw_bytes_are_not_decoded() {
    let places = [
        Place::variant(""),
        Place::payload("/type"),
        Place::TypeProperty,
    ];
    let sent = [
        order("1").with_body(json!({ "Placed": body() }).to_string()),
        Envelope::new(r#"{"type":"OrderPlaced","account":"acc-1","amount":100}"#).id("2"),
        Envelope::new(vec![255, 0, 1]).id("3").message_type("raw"),
    ];
    assert_eq!(
        balance_after(|source| source.message_type(places.clone()), &sent).await,
        456
    );
}

#[cfg(feature = "servers")]
mod slow {
    use inbox_guarantees::deployment::Deployment;
    use inbox_runtime::InboxBuilder;
    use sqlx::Postgres;

    use super::*;

    /// A source's name, its recipe, and its producer's message for an event's number and an attempt to send it.
    type Format = (
        &'static str,
        fn(SourceConfig) -> SourceConfig,
        fn(i64, i64) -> Envelope,
    );

    fn sent(body: &Value) -> Envelope {
        Envelope::new(body.to_string())
    }

    const FORMATS: [Format; 7] = [
        ("mass_transit", mass_transit, |n, attempt| {
            let headers = json!({ "MT-Activity-Id": attempt });
            sent(&json!({ "messageId": n, "messageType": ["Order"], "headers": headers }))
        }),
        ("spring", spring_amqp, |n, _| {
            sent(&body())
                .id(n.to_string())
                .header("__TypeId__", "Order")
        }),
        ("event_bridge", event_bridge, |n, attempt| {
            let detail = json!({ "event_id": n });
            sent(
                &json!({ "id": attempt, "source": "shop", "detail-type": "Order", "detail": detail }),
            )
        }),
        ("s3", s3, |n, _| {
            let s3 =
                json!({ "bucket": { "name": "scans" }, "object": { "key": "a", "sequencer": n } });
            sent(&json!({ "Records": [{ "eventSource": "aws:s3", "s3": s3 }] }))
        }),
        ("outbox", debezium_outbox, |n, _| {
            let record = sent(&json!(body().to_string()));
            record
                .header("id", n.to_string())
                .header("eventType", "Order")
        }),
        (
            "changes",
            |source| debezium_changes(source, true),
            |n, attempt| change_event(("accounts", n % 2, "u", n / 2), attempt, true),
        ),
        (
            "reference",
            |source| source.id("property").transform(with_body),
            |n, _| sent(&json!({ "object": n.to_string() })).id(n.to_string()),
        ),
    ];

    #[inbox_handler(consumer = "billing")]
    async fn record(_: Value, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
        let insert = sqlx::query("INSERT INTO events VALUES (split_part($1, '/', 1))");
        insert.bind(id.as_str()).execute(tx).await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backlog_in_each_format_takes_effect_once_through_an_outage() {
        let deployment = Deployment::new("CREATE TABLE events (format text)").await;
        let sandbox = &deployment.sandbox;
        for (name, _, message) in FORMATS {
            for attempt in [1, 2] {
                (0..10).for_each(|n| sandbox.broker.publish(name, message(n, attempt)));
            }
        }
        let replica = |mut inbox: InboxBuilder<Postgres>| {
            for (name, recipe, _) in FORMATS {
                let source = SourceConfig::new(sandbox.broker.queue(name));
                inbox = inbox.source(name, recipe(source).id_scope(name));
            }
            inbox.register(record::handler())
        };
        deployment.run("events", replica).await;

        assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
        let counts = "SELECT count(*)::text FROM events GROUP BY format";
        assert_eq!(sandbox.texts(counts).await, ["10"; FORMATS.len()]);
    }
}
