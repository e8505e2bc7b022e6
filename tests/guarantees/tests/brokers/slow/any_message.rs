//! No message that a broker delivers can stop its source. It runs or becomes a dead letter, and its neighbors run.
//!
//! A raw producer puts every kind of bytes into every place of a message, between ordinary messages.

use std::time::Duration;

use aws_sdk_sqs::types::MessageAttributeValue;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, environment, eventually, kafka, nats,
    order, rabbitmq, sqs,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::{Envelope, HandlerError, MessageId, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::Postgres;

use crate::rabbitmq_adapter::publish_raw_to;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

type Headers = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns bytes of each kind that a parser or a database treats specially, and random ones, up to `max_size`.
fn odd_bytes(max_size: usize) -> Vec<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(1);
    let special = [
        "\0",
        "\r",
        "\n",
        "\r\n ",
        "\u{b}",
        "\u{a0}",
        ": ",
        "'\"\\%",
        "\u{1f980}",
    ];
    let mut all = Vec::from_iter(special.map(|text| format!("a{text}z").into_bytes()));
    all.extend([Vec::new(), b"a\xffz".to_vec(), b"9".repeat(30)]);
    for size in [100, max_size] {
        all.push((0..size).map(|_| random.u8(..)).collect());
        all.push((0..size).map(|_| random.u8(b'a'..=b'z')).collect());
    }
    all
}

/// Returns sets of headers with odd names, odd values for the names that adapters read, and very many entries.
fn odd_headers(max_size: usize) -> Vec<Headers> {
    let known = [
        "message-id",
        "type message-type",
        "key",
        "content-type",
        "content-encoding",
        "correlation-id traceparent other other",
        "ce-specversion ce-id ce-source ce-time",
    ];
    let mut all = Vec::new();
    for bytes in odd_bytes(max_size / 4) {
        all.push(vec![(bytes.clone(), b"1".to_vec())]);
        all.extend(known.map(|names| {
            Vec::from_iter(names.split(' ').map(|name| (name.into(), bytes.clone())))
        }));
    }
    all.push(vec![("large".into(), vec![b'x'; max_size])]);
    all.push(Vec::from_iter(
        (0..max_size / 20).map(|n| (format!("h{n}").into(), "1".into())),
    ));
    all
}

/// Numbers the messages of a test.
#[derive(Default)]
struct Sent {
    odd: i64,
    ordinary: i64,
}

impl Sent {
    fn ordinary(&mut self) -> Envelope {
        self.ordinary += 1;
        order(&format!("ordinary-{}", self.ordinary))
    }

    /// Returns an id and a body. Every third body is invalid, so that the odd parts must also fit into a dead letter.
    fn odd(&mut self) -> (String, String) {
        self.odd += 1;
        let account = (self.odd % 3 != 0).then_some("acc-1");
        let body = json!({"account": account, "amount": self.odd});
        (format!("odd-{}", self.odd), body.to_string())
    }

    /// Returns a body, and gives the message a unique id, which stays odd if it was.
    fn odd_with(&mut self, headers: &mut Headers) -> String {
        let (id, body) = self.odd();
        match headers.iter_mut().find(|(name, _)| name == b"message-id") {
            Some((_, odd)) => *odd = [id.as_bytes(), b"-", odd].concat(),
            None => headers.insert(0, ("message-id".into(), id.into())),
        }
        body
    }

    /// Uses PostgreSQL, which is the strictest about text.
    async fn assert_finished(self, source: impl Source) {
        let sandbox = Postgres::fresh(6).await;
        let inbox = sandbox
            .builder()
            .source("orders", source)
            .concurrency(3)
            .prefetch(500);
        let running = inbox.register(charge::handler()).start().await;
        sandbox
            .until_count(self.ordinary, "ledger WHERE msg_id LIKE 'ordinary-%'")
            .await;
        let finished =
            async || sandbox.ledger_total().await + sandbox.count("inbox_dead_letters").await;
        let total = self.odd + self.ordinary;
        eventually(&format!("{total} effects and dead letters"), || async {
            finished().await >= total
        })
        .await;
        running.stop().await;
        let distinct = sandbox
            .number("SELECT count(DISTINCT msg_id) FROM ledger")
            .await;
        assert_eq!(sandbox.ledger_total().await, distinct);
        assert!(distinct > self.ordinary, "no odd message ran");
    }
}

fn short(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

fn long(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

/// Returns AMQP field values of every type, and nested ones on both sides of the client's limit.
fn amqp_values() -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for (kinds, size) in [
        ("V", 0),
        ("tbB", 1),
        ("su", 2),
        ("Iif", 4),
        ("D", 5),
        ("ldT", 8),
    ] {
        all.extend(
            kinds
                .bytes()
                .map(|kind| [vec![kind], vec![0xfe; size]].concat()),
        );
    }
    for (bytes, kind) in odd_bytes(25_000).iter().zip(b"SSx".iter().cycle()) {
        all.push([vec![*kind], long(bytes)].concat());
    }
    for depth in [63, 64, 65, 3000] {
        for (kind, name) in [(b'A', &b""[..]), (b'F', b"\x01\xff")] {
            let wrap = |inner: Vec<u8>, _| [vec![kind], long(&[name, &inner].concat())].concat();
            all.push((0..depth).fold(vec![b'V'], wrap));
        }
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn on_rabbitmq() {
    // The bits of the properties' flags.
    const HEADERS: u16 = 13;
    const ID: u16 = 7;
    const TEXTS: [u16; 8] = [15, 14, 10, 9, ID, 5, 3, 2];

    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    let name = &*queue.name;
    let fanout = r#"{"type": "fanout", "auto_delete": true}"#;
    rabbitmq::management("PUT", &format!("/api/exchanges/%2f/{name}"), fanout).await;
    rabbitmq::management(
        "POST",
        &format!("/api/bindings/%2f/e/{name}/q/{name}"),
        "{}",
    )
    .await;
    let expiring = [
        ("x-message-ttl", AMQPValue::LongInt(0)),
        ("x-dead-letter-exchange", AMQPValue::LongString(name.into())),
    ];
    let retries =
        rabbitmq::TestQueue::on(&environment("AMQP_URL"), QueueKind::Classic, &expiring).await;

    let mut sent = Sent::default();
    let mut send = async |route: (&str, &[u8]), bit: u16, property: Vec<u8>| {
        let (id, body) = sent.odd();
        let properties = match bit {
            ID => property,
            ..ID => [short(id.as_bytes()), property].concat(),
            _ => [property, short(id.as_bytes())].concat(),
        };
        publish_raw_to(route, (1 << bit) | (1 << ID), &properties, body.as_bytes());
        queue.publish(sent.ordinary()).await;
    };
    let field = |name: &[u8], value: &[u8]| [&short(name), value].concat();
    // This fills a frame, to which the retry queue then adds `x-death`.
    let full = [vec![b'S'], long(&vec![b'x'; 131_020])].concat();
    send(
        ("", retries.name.as_bytes()),
        HEADERS,
        long(&field(b"h", &full)),
    )
    .await;
    for bytes in odd_bytes(255) {
        send((name, &bytes), HEADERS, long(b"")).await;
        send((name, b""), HEADERS, long(&field(&bytes, b"V"))).await;
        for bit in TEXTS {
            send((name, b""), bit, short(&bytes)).await;
        }
    }
    // The priority and the timestamp.
    for (bit, size) in [(11, 1), (6, 8)] {
        for byte in [0, 0x7f, 0xff] {
            send((name, b""), bit, vec![byte; size]).await;
        }
    }
    for value in amqp_values() {
        let names = [
            "other",
            "x-death",
            "x-delivery-count",
            "x-inbox-routing-key",
        ];
        let fields = names.map(|name| field(name.as_bytes(), &value));
        send((name, b""), HEADERS, long(&fields.concat())).await;
    }
    // No frame size limits the headers of the server's other protocols.
    let (id, body) = sent.odd();
    let properties = json!({"message_id": id, "headers": {"large": "x".repeat(1 << 20)}});
    let message = json!({"properties": properties, "routing_key": "", "payload": body, "payload_encoding": "string"});
    rabbitmq::management(
        "POST",
        &format!("/api/exchanges/%2f/{name}/publish"),
        &message.to_string(),
    )
    .await;
    queue.publish(sent.ordinary()).await;
    sent.assert_finished(queue.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_nats() {
    let ack_wait = json!({"ack_wait": nats::nanoseconds(Duration::from_secs(2))});
    let (stream, mut sent) = (nats::TestStream::new(ack_wait).await, Sent::default());
    // These are unacked when the first odd message breaks the connection.
    for _ in 0..120 {
        stream.publish(sent.ordinary()).await;
    }
    let mut send = async |token: &[u8], first_line: &[u8], mut headers: Headers| {
        let body = sent.odd_with(&mut headers);
        let lines = headers
            .iter()
            .flat_map(|(name, value)| [name, &b": "[..], value, b"\r\n"].concat());
        let headers = [first_line, b"\r\n", &Vec::from_iter(lines), b"\r\n"].concat();
        stream
            .publish_bytes_to(token, &headers, body.as_bytes())
            .await;
        stream.publish(sent.ordinary()).await;
    };
    for headers in odd_headers(65_000) {
        send(b"placed", b"NATS/1.0", headers).await;
    }
    let statuses = ["100", "404", "409 Consumer Deleted", "503"].map(Vec::from);
    for mut bytes in odd_bytes(3000).into_iter().chain(statuses) {
        send(b"placed", &bytes, Vec::new()).await;
        send(b"placed", &[b"NATS/1.0 ", &*bytes].concat(), Vec::new()).await;
        // These are the protocol's own separators.
        bytes.retain(|byte| !b" \t\r\n.".contains(byte));
        send(&[b"a", &*bytes].concat(), b"NATS/1.0", Vec::new()).await;
    }
    sent.assert_finished(stream.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_kafka() {
    let any_time = [("message.timestamp.after.max.ms", &*i64::MAX.to_string())];
    let topic = kafka::TestTopic::on(&environment("KAFKA_BROKERS"), 1, &any_time).await;
    topic.leader().await;
    let mut sent = Sent::default();
    let mut send = async |key: &[u8], timestamp: i64, mut headers: Headers| {
        let body = sent.odd_with(&mut headers);
        // A new partition rejects records until its leader is ready.
        eventually("the record is accepted", || async {
            topic
                .publish_raw(key, timestamp, &headers, body.as_bytes())
                .await
                == 0
        })
        .await;
        topic.publish(sent.ordinary()).await;
    };
    // The first record's time decides whether a new group may start.
    for timestamp in [-2, 0, 1 << 48, i64::MAX] {
        for _ in 0..3 {
            send(b"", timestamp, Vec::new()).await;
        }
    }
    send(b"", -1, vec![("largest".into(), vec![0; 1_000_000])]).await;
    for headers in odd_headers(100_000) {
        send(b"", -1, headers).await;
    }
    for key in odd_bytes(100_000) {
        send(&key, -1, Vec::new()).await;
    }
    sent.assert_finished(topic.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_redis() {
    let (stream, mut sent) = (
        inbox_guarantees::redis::TestStream::new().await,
        Sent::default(),
    );
    let mut conn = redis::Client::open(&*stream.url)
        .unwrap()
        .get_connection()
        .unwrap();
    let mut send = async |entry_id: &str, mut headers: Headers| {
        let body = sent.odd_with(&mut headers);
        let mut add = redis::cmd("XADD");
        add.arg((&stream.key, entry_id, "payload", body))
            .arg(headers);
        add.exec(&mut conn).unwrap();
        stream.publish(&[&sent.ordinary().id.unwrap()]).await;
    };
    send("0-1", Vec::new()).await;
    for headers in odd_headers(300_000) {
        send("*", headers).await;
    }
    // An entry's id is also its time.
    for time in [1 << 48, 1 << 63, u64::MAX] {
        for _ in 0..3 {
            send(&format!("{time}-*"), Vec::new()).await;
        }
    }
    sent.assert_finished(stream.source()).await;
    stream.run("DEL $key").await;
}

/// The emulator accepts more than AWS does.
#[tokio::test(flavor = "multi_thread")]
async fn on_sqs() {
    let (queue, mut sent) = (sqs::TestQueue::new(&[]).await, Sent::default());
    let kinds = [
        "String",
        "Binary",
        "Number",
        "String.custom",
        "Binary.custom",
    ];
    for (mut headers, kind) in odd_headers(200_000)
        .into_iter()
        .zip(kinds.into_iter().cycle())
    {
        let body = sent.odd_with(&mut headers);
        let mut request = queue
            .client
            .send_message()
            .queue_url(&queue.url)
            .message_body(body);
        for (name, value) in headers.into_iter().take(10) {
            let attribute = MessageAttributeValue::builder().data_type(kind);
            let attribute = match kind.starts_with("Binary") {
                true => attribute.binary_value(value.into()),
                false => attribute.string_value(String::from_utf8_lossy(&value)),
            };
            request = request
                .message_attributes(String::from_utf8_lossy(&name), attribute.build().unwrap());
        }
        request.send().await.unwrap();
        queue.publish(&[sent.ordinary()]).await;
    }
    sent.assert_finished(queue.source()).await;
}
