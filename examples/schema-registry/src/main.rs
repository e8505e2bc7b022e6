//! Reads and writes Avro and protobuf on Kafka, with Confluent's schema registry. See `README.md`.

mod avro;
mod framing;
mod json;
mod read;
mod write;

use std::env;
use std::sync::Arc;

use apache_avro::Schema;
use apache_avro::writer::datum::GenericDatumWriter;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::extract::Protobuf;
use inbox_runtime::{
    BoxError, HandlerError, Inbox, InboxBuilder, LOG_FILTER, State, Tx, inbox_handler,
    shutdown_signal,
};
use prost::Message as _;
use schema_registry_converter::async_impl::schema_registry::SrSettings;
use sqlx::{PgPool, Postgres};

use write::{AVRO_SCHEMA, PROTOBUF_SCHEMA, WithSchemaIds};

const TABLES: &str =
    "CREATE TABLE IF NOT EXISTS bookings (id serial, payment text, amount numeric)";

const PAYMENTS: &str = include_str!("../schemas/payments.proto");
const RECEIPT: &str = include_str!("../schemas/receipt.avsc");

/// `Captured` and `Refunded`, which have the same fields.
#[derive(prost::Message)]
struct Payment {
    #[prost(string, tag = "1")]
    payment: String,
    #[prost(int64, tag = "2")]
    cents: i64,
}

#[derive(prost::Message)]
struct Booked {
    #[prost(string, tag = "1")]
    payment: String,
    #[prost(sint64, tag = "2")]
    cents: i64,
}

#[derive(serde::Deserialize)]
struct Fee {
    payment: String,
    amount: String,
}

#[derive(serde::Serialize)]
struct Receipt<'a> {
    payment: &'a str,
    cents: i64,
}

#[derive(Clone)]
struct Topics {
    payments: String,
    fees: String,
    entries: String,
    receipts: String,
}

#[inbox_handler(consumer = "ledger", from = "payments", on = "shop.Captured")]
async fn capture(
    Protobuf(Payment { payment, cents }): Protobuf<Payment>,
    tx: &mut Tx<Postgres>,
    State(topics): State<Topics>,
    State(schema): State<Arc<Schema>>,
) -> Result<(), HandlerError> {
    let receipt = Receipt {
        payment: &payment,
        cents,
    };
    let writer = GenericDatumWriter::builder(&schema).build()?;
    tx.publish_bytes(&topics.receipts, writer.write_ser_to_vec(&receipt)?)
        .header(AVRO_SCHEMA, RECEIPT)
        .key(&payment)
        .await?;
    Ok(book(tx, &topics, Booked { payment, cents }).await?)
}

#[inbox_handler(consumer = "ledger", from = "payments", on = "shop.Refunded")]
async fn refund(
    Protobuf(Payment { payment, cents }): Protobuf<Payment>,
    tx: &mut Tx<Postgres>,
    State(topics): State<Topics>,
) -> sqlx::Result<()> {
    let cents = -cents;
    book(tx, &topics, Booked { payment, cents }).await
}

async fn book(tx: &mut Tx<Postgres>, topics: &Topics, entry: Booked) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO bookings (payment, amount) VALUES ($1, $2 * 0.01)")
        .bind(&entry.payment)
        .bind(entry.cents)
        .execute(&mut *tx)
        .await?;
    tx.publish_bytes(&topics.entries, entry.encode_to_vec())
        .header(PROTOBUF_SCHEMA, PAYMENTS)
        .message_type("shop.Booked")
        .key(entry.payment)
        .await?;
    Ok(())
}

#[inbox_handler(consumer = "fees", from = "fees", on = "shop.Fee")]
async fn charge(fee: Fee, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO bookings (payment, amount) VALUES ($1, -($2::numeric))")
        .bind(fee.payment)
        .bind(fee.amount)
        .execute(tx)
        .await?;
    Ok(())
}

fn configure(
    pool: PgPool,
    kafka: &Kafka,
    registry: &str,
    topics: &Topics,
) -> Result<InboxBuilder<Postgres>, BoxError> {
    // Unlike `SrSettings::new`, the builder gives requests a timeout.
    let registry = SrSettings::new_builder(registry.to_owned()).build()?;
    let source = |topic: &str| kafka.topic(topic).group(format!("ledger-{topic}"));
    Ok(Inbox::builder(pool)
        .source(
            "payments",
            read::protobuf(source(&topics.payments), &registry),
        )
        .source("fees", read::avro(source(&topics.fees), &registry))
        .relay(WithSchemaIds::new(kafka.publisher(), registry))
        .state(topics.clone())
        .state(Arc::new(Schema::parse_str(RECEIPT)?))
        .register(capture::handler())
        .register(refund::handler())
        .register(charge::handler()))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_env_filter(LOG_FILTER).init();
    let setting = |name| env::var(name).map_err(|_| format!("set {name}"));
    let pool = PgPool::connect(&setting("DATABASE_URL")?).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;

    let topics = Topics {
        payments: "payments".into(),
        fees: "fees".into(),
        entries: "entries".into(),
        receipts: "receipts".into(),
    };
    let kafka = Kafka::new(setting("KAFKA_BROKERS")?);
    let inbox = configure(pool, &kafka, &setting("REGISTRY_URL")?, &topics)?;
    let inbox = inbox.migrate_on_start().build().await?;
    inbox.run_until(shutdown_signal()).await;
    Ok(())
}

#[cfg(test)]
mod tests;
