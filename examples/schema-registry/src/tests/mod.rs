//! Runs the example on Kafka and PostgreSQL. The tests spell out all bytes, so that they do not share the client's view.

#![allow(clippy::unwrap_used)] // Any error should fail the test.

mod registry;

use std::num::NonZeroUsize;

use apache_avro::types::Value;
use axum::http::StatusCode;
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::{BuilderExt as _, Running, Sandbox, TestDatabase as _, eventually};
use inbox_runtime::Envelope;
use inbox_runtime::adapter::Source as _;
use serde_json::json;

use self::registry::Registry;
use super::*;

const FEE: &str = include_str!("../../schemas/fee.avsc");

/// The fields of the payment `p1`, for 30 cents.
const FIELDS: &[u8] = b"\x0a\x02p1\x10\x1e";

/// The positions of two types in `payments.proto`.
const CAPTURED: &[u8] = &[0];
const REFUNDED: &[u8] = &[2, 2];

/// A fee of 12.34 for `p1`.
const FEE_FIELDS: &[u8] = b"\x04p1\x04\x04\xd2";

fn framed(schema: u8, parts: &[&[u8]]) -> Vec<u8> {
    [&[0, 0, 0, 0, schema], &parts.concat()[..]].concat()
}

fn record(id: &str, payload: Vec<u8>) -> Envelope {
    Envelope::new(payload).id(id).key("p1")
}

struct Shop {
    sandbox: Sandbox<Postgres>,
    registry: Registry,
    payments: TestTopic,
    fees: TestTopic,
    entries: TestTopic,
    receipts: TestTopic,
}

impl Shop {
    async fn new() -> Self {
        let shop = Self {
            sandbox: Postgres::fresh(4).await,
            registry: Registry::start().await,
            payments: TestTopic::new(2).await,
            fees: TestTopic::new(1).await,
            entries: TestTopic::new(1).await,
            receipts: TestTopic::new(1).await,
        };
        shop.sandbox.run(TABLES).await;
        shop
    }

    async fn replica(&self) -> Running {
        let topics = Topics {
            payments: self.payments.name.clone(),
            fees: self.fees.name.clone(),
            entries: self.entries.name.clone(),
            receipts: self.receipts.name.clone(),
        };
        let pool = self.sandbox.another_pool(8).await;
        let kafka = Kafka::new(&self.payments.brokers);
        let inbox = configure(pool, &kafka, &self.registry.url, &topics).unwrap();
        inbox.fast_polls().start().await
    }

    async fn amounts(&self) -> Vec<String> {
        let select = "SELECT amount::text FROM bookings ORDER BY id";
        self.sandbox.texts(select).await
    }

    async fn until_sent(&self, count: i64) {
        let sent = "inbox_outbox WHERE status = 'sent'";
        self.sandbox.until_count(count, sent).await;
    }
}

/// Returns the first records of a topic.
async fn read_back(topic: &TestTopic, count: usize) -> Vec<Envelope> {
    let prefetch = NonZeroUsize::new(count).unwrap();
    let mut assignment = topic.source().open(prefetch).await.unwrap();
    let mut records = Vec::new();
    while records.len() < count {
        let delivery = assignment.deliveries.next().await.unwrap();
        records.push(delivery.unwrap().envelope);
    }
    records
}

#[tokio::test(flavor = "multi_thread")]
async fn each_type_reaches_its_handler_once_and_is_answered_with_a_schema_id() {
    let shop = Shop::new().await;
    let (proto, avro) = shop
        .registry
        .with(|it| (it.add("PROTOBUF", PAYMENTS), it.add("AVRO", FEE)));
    let replicas = [shop.replica().await, shop.replica().await];
    for (id, kind) in [("1", CAPTURED), ("2", REFUNDED), ("1", CAPTURED)] {
        let payment = record(id, framed(proto, &[kind, FIELDS]));
        shop.payments.publish(payment).await;
    }
    shop.until_sent(3).await;
    let fee = record("1", framed(avro, &[FEE_FIELDS]));
    shop.fees.publish(fee).await;
    shop.sandbox.until_count(3, "bookings").await;
    for replica in replicas {
        replica.stop().await;
    }

    assert_eq!(shop.amounts().await, ["0.30", "-0.30", "-12.34"]);
    assert_eq!(shop.sandbox.dead_letters().await, [""; 0]);
    let entries = read_back(&shop.entries, 2).await;
    let booked = |cents: u8| framed(proto, &[&[2, 4], b"\x0a\x02p1\x10", &[cents]]);
    assert_eq!(entries[0].payload, booked(60));
    assert_eq!(entries[1].payload, booked(59));
    assert_eq!(entries[0].headers.get(PROTOBUF_SCHEMA), None);
    let receipt = shop.registry.with(|it| it.add("AVRO", RECEIPT));
    let receipts = read_back(&shop.receipts, 1).await;
    assert_eq!(receipts[0].payload, framed(receipt, &[b"\x04p1\x3c"]));
    let subjects = shop.registry.with(|it| it.subjects.clone());
    assert!(subjects.contains(&format!("{}-value", shop.receipts.name)));
}

#[tokio::test(flavor = "multi_thread")]
async fn references_unions_a_nan_and_an_id_in_a_header_are_read() {
    let shop = Shop::new().await;
    let record_of = |name, fields: &[(&str, &str)]| {
        let fields = fields
            .iter()
            .map(|(name, kind)| json!({ "name": name, "type": kind }));
        json!({ "type": "record", "name": name, "fields": Vec::from_iter(fields) })
    };
    let [proto, plain, rich, union] = shop.registry.with(|it| {
        let address = it.add_with(&record_of("common.Address", &[("city", "string")]), &[]);
        let party = record_of("common.Party", &[("address", "common.Address")]);
        let party = it.add_with(&party, &[("common.Address", address)]);
        let fields = [
            ("payment", "string"),
            ("amount", "string"),
            ("payer", "common.Party"),
            ("score", "double"),
        ];
        let rich = it.add_with(&record_of("shop.Fee", &fields), &[("common.Party", party)]);
        let waiver = it.add_with(
            &record_of("shop.Waiver", &[("of", "common.Party")]),
            &[("common.Party", party)],
        );
        let union = it.add_with(
            &json!(["shop.Waiver", "shop.Fee"]),
            &[("shop.Waiver", waiver), ("shop.Fee", rich)],
        );
        [
            it.add("PROTOBUF", PAYMENTS),
            it.add("AVRO", FEE),
            rich,
            union,
        ]
    });
    let guid = |id: u8, rest: &[u8]| [&[1; 16], &[id][..], rest].concat();
    let fee = |amount: u8| {
        [
            &b"\x04p1\x02"[..],
            &[amount],
            b"\x02X",
            &f64::NAN.to_le_bytes(),
        ]
        .concat()
    };
    let replica = shop.replica().await;
    for fee in [
        record("1", framed(rich, &[&fee(b'1')])),
        record("2", framed(union, &[&[2], &fee(b'2')])),
        record("3", framed(union, &[b"\x00\x02X"])),
        record("4", FEE_FIELDS.to_vec()).header("__value_schema_id", guid(plain, &[])),
    ] {
        shop.fees.publish(fee).await;
    }
    shop.sandbox.until_count(3, "bookings").await;
    let refund = record("5", FIELDS.to_vec()).header("__value_schema_id", guid(proto, REFUNDED));
    shop.payments.publish(refund).await;
    shop.sandbox.until_count(4, "bookings").await;
    replica.stop().await;

    assert_eq!(shop.amounts().await, ["-1", "-2", "-12.34", "-0.30"]);
    let texts = shop.sandbox.dead_letter_texts().await;
    assert!(
        matches!(&*texts, [text] if text.contains("shop.Waiver")),
        "{texts:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_schema_is_a_dead_letter_that_can_be_replayed() {
    let shop = Shop::new().await;
    let replica = shop.replica().await;
    let unknown = record("1", framed(1, &[CAPTURED, FIELDS]));
    shop.payments.publish(unknown).await;
    shop.payments.publish(record("2", b"{}".to_vec())).await;
    shop.sandbox.until_count(2, "inbox_dead_letters").await;
    let texts = shop.sandbox.dead_letter_texts().await;
    assert!(texts[0].contains("no schema with the id 1"), "{texts:?}");
    assert!(texts[1].contains("payload too short"), "{texts:?}");

    shop.registry.with(|it| it.add("PROTOBUF", PAYMENTS));
    let admin = shop.sandbox.admin().await;
    admin.dead_letters().replay(1).await.unwrap();
    shop.sandbox.until_count(1, "bookings").await;
    replica.stop().await;
    assert_eq!(shop.amounts().await, ["0.30"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_in_both_directions_while_the_registry_fails() {
    let shop = Shop::new().await;
    let schema = shop.registry.with(|it| it.add("PROTOBUF", PAYMENTS));
    let fail_twice = async |status| {
        let before = shop.registry.with(|it| {
            it.failure = Some(status);
            it.requests
        });
        eventually("a retry", || async {
            shop.registry.with(|it| it.requests) >= before + 2
        })
        .await;
    };
    let payment = |id: u32, kind| record(&id.to_string(), framed(schema, &[kind, FIELDS]));
    shop.registry
        .with(|it| it.failure = Some(StatusCode::UNAUTHORIZED));
    let replica = shop.replica().await;
    shop.payments.publish(payment(0, REFUNDED)).await;
    fail_twice(StatusCode::UNAUTHORIZED).await;
    fail_twice(StatusCode::INTERNAL_SERVER_ERROR).await;
    assert_eq!(shop.amounts().await, [""; 0]);
    shop.registry.with(|it| it.failure = None);
    shop.until_sent(1).await;

    // Reading has its schema now, but no receipt has been written yet.
    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    shop.registry.with(|it| it.failure = Some(unavailable));
    for id in 1..=20 {
        shop.payments.publish(payment(id, CAPTURED)).await;
    }
    shop.sandbox.until_count(21, "bookings").await;
    fail_twice(unavailable).await;
    assert_eq!(shop.receipts.ends().await, [0]);
    shop.registry.with(|it| it.failure = None);
    shop.until_sent(41).await;
    replica.stop().await;

    assert_eq!(shop.receipts.ends().await, [20]);
    assert_eq!(shop.sandbox.dead_letters().await, [""; 0]);
    assert_eq!(shop.sandbox.count("inbox_attempts").await, 0);
    assert_eq!(shop.registry.with(|it| it.subjects.len()), 2);
}

#[test]
fn decimals_keep_their_scale_wherever_they_are() {
    let money = json!({
        "type": "record", "name": "Money",
        "fields": [{ "name": "n", "type": { "type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 3 } }],
    });
    let schema = json!({
        "type": "record", "name": "Bill", "namespace": "shop",
        "fields": [
            { "name": "tip", "type": ["null", money] },
            { "name": "items", "type": { "type": "array", "items": "Money" } },
            { "name": "taxes", "type": { "type": "map", "values": "shop.Money" } },
        ],
    });
    let money = |bytes: &[u8]| Value::Record(vec![("n".into(), Value::Decimal(bytes.into()))]);
    let bill = Value::Record(vec![
        ("tip".into(), Value::Union(1, Box::new(money(&[4, 210])))),
        ("items".into(), Value::Array(vec![money(&[255])])),
        (
            "taxes".into(),
            Value::Map([("vat".into(), money(&[0]))].into()),
        ),
    ]);
    let schema = apache_avro::Schema::parse(&schema).unwrap();
    let names = apache_avro::schema::ResolvedSchema::new(&schema).unwrap();
    assert_eq!(
        json::to_json(bill, &schema, names.get_names()).unwrap(),
        json!({ "tip": { "n": "1.234" }, "items": [{ "n": "-0.001" }], "taxes": { "vat": { "n": "0.000" } } })
    );
}
