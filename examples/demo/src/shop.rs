//! The service behind `--dashboard`: two more consumers, and the customers who keep them busy.

use std::time::{Duration, UNIX_EPOCH};

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, State, Steps, Tx, inbox_handler,
};
use serde_json::json;
use sqlx::{Sqlite, SqlitePool};
use tokio::time::sleep;

use crate::{OrderPlaced, QUEUE, Version, book};

const PARCELS: &str = "parcels";

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS points (account TEXT PRIMARY KEY, total INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS labels (parcel_id TEXT NOT NULL, tracking_number TEXT NOT NULL);";

#[derive(serde::Deserialize)]
struct ParcelPacked {
    account: String,
}

/// Awards points in order for each account, so a rejected order blocks the later ones of its account.
#[inbox_handler(
    consumer = "loyalty",
    from = "orders",
    mode = "stored",
    order_by = "payload:/account"
)]
async fn award_points(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    State(version): State<Version>,
) -> Result<(), HandlerError> {
    if order.amount_cents < 0 && version == Version::First {
        return Err(HandlerError::reject("points cannot be taken back"));
    }
    sqlx::query("INSERT INTO points VALUES (?1, ?2) ON CONFLICT DO UPDATE SET total = total + ?2")
        .bind(&order.account)
        .bind(order.amount_cents / 100)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

#[inbox_handler(consumer = "shipping", from = "parcels")]
async fn print_label(
    parcel: ParcelPacked,
    steps: Steps<Sqlite>,
    id: MessageId,
    State(version): State<Version>,
) -> Result<(), HandlerError> {
    let tracking_number: String = steps
        .run("label", |_| call_carrier(&parcel, version))
        .await?;
    let mut tx = steps.begin().await;
    sqlx::query("INSERT INTO labels VALUES (?, ?)")
        .bind(id.as_str())
        .bind(tracking_number)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

/// Simulates a carrier's API. The second version uses an endpoint that is slow and unreliable.
async fn call_carrier(parcel: &ParcelPacked, version: Version) -> Result<String, HandlerError> {
    let (millis, failure_rate) = match version {
        Version::WithRefunds => (1200..2800, 0.05),
        Version::First | Version::Fixed => (30..90, 0.0),
    };
    sleep(Duration::from_millis(fastrand::u64(millis))).await;
    if fastrand::f64() < failure_rate {
        return Err("the carrier returned 503 Service Unavailable".into());
    }
    Ok(format!("{}/{}", parcel.account, fastrand::u32(..)))
}

/// Configures one version of the service.
pub(crate) fn service(
    pool: &SqlitePool,
    broker: &MemoryBroker,
    version: Version,
) -> InboxBuilder<Sqlite> {
    Inbox::builder(pool.clone())
        .source(QUEUE, broker.queue(QUEUE))
        .source(PARCELS, broker.queue(PARCELS))
        .register(book::handler())
        .register(award_points::handler())
        .register(print_label::handler())
        .calls_in_flight("shipping", 4)
        .state(version)
        // These are much shorter than the defaults, so that the incident shows within seconds.
        .report_interval(Duration::from_secs(1))
        .behind_threshold(Duration::from_secs(15))
}

/// Publishes about ten orders per second, some of them twice, until it is dropped.
pub(crate) async fn place_orders(broker: &MemoryBroker) {
    // An earlier run may have used the same database.
    let run = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    for number in 1..u64::MAX {
        let is_refund = number % 500 == 20;
        let cents = fastrand::i64(500..20_000);
        let order = json!({
            "account": format!("customer-{}", fastrand::u8(1..=50)),
            "amount_cents": if is_refund { -cents } else { cents },
        });
        let envelope = Envelope::new(order.to_string());
        let placed = envelope.clone().id(format!("order-{run}-{number}"));
        let copies = if number % 12 == 0 { 2 } else { 1 };
        broker.publish_copies(QUEUE, placed.message_type("OrderPlaced"), copies);
        if !is_refund {
            let packed = envelope.id(format!("parcel-{run}-{number}"));
            broker.publish(PARCELS, packed.message_type("ParcelPacked"));
        }
        broker.clear_log();
        sleep(Duration::from_millis(fastrand::u64(..200))).await;
    }
}
