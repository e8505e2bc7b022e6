//! Replaces a message by a fresh copy before a quorum queue's delivery limit drops it.
//!
//! Crashes, reconnects and nacks all count towards that limit, and no consumer can change it. Parking the message would
//! not do: an outage of the database is one of the causes. The original is acked only after the copy is confirmed, so at
//! worst there is a duplicate.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use lapin::message::Delivery;
use lapin::options::BasicAckOptions;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel};

use super::broker::RabbitMq;
use super::message;
use super::publisher::RabbitMqPublisher;
use crate::brokers::common::lock;

/// Marks a copy, and holds the routing key of its original.
const ROUTING_KEY: &str = "x-inbox-routing-key";

/// Deliveries wait behind a renewal, so it is short, and none is tried for a while after one has failed.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(60);

pub(super) struct Renewal {
    /// On a connection of its own: a server that is short of memory reads nothing from one that publishes, not even acks.
    publisher: RabbitMqPublisher,
    destination: String,
    limit: i64,
    failed_at: Mutex<Option<Instant>>,
}

impl Renewal {
    pub(super) fn new(broker: &RabbitMq, queue: &str, limit: i64) -> Self {
        Self {
            publisher: broker.publisher().confirm_timeout(TIMEOUT),
            destination: format!("/{queue}"),
            limit,
            failed_at: Mutex::default(),
        }
    }

    /// From half of the limit on. The other half is for renewals that fail, and for deliveries that never arrive.
    pub(super) fn is_due(&self, delivery: &Delivery) -> bool {
        delivery.redelivered
            && message::earlier_deliveries(&delivery.properties, false)
                .is_some_and(|count| i64::from(count) >= (self.limit / 2).max(1))
            && lock(&self.failed_at).is_none_or(|at| at.elapsed() >= RETRY_DELAY)
    }

    /// Returns the delivery if no copy has taken its place.
    pub(super) async fn renew(&self, delivery: Delivery, channel: &Channel) -> Option<Delivery> {
        let publishing =
            self.publisher
                .publish_raw(&self.destination, copy(&delivery), &delivery.data);
        if let Err(error) = publishing.await {
            *lock(&self.failed_at) = Some(Instant::now());
            tracing::error!(
                limit = self.limit,
                error = &error as &dyn std::error::Error,
                "RabbitMQ may soon drop a message for its redeliveries, and no copy can take its place: let the user write \
                 to the exchange `amq.default`, or raise the queue's `delivery-limit` by a policy"
            );
            return Some(delivery);
        }
        tracing::info!(
            destination = self.destination,
            "a message that was redelivered often is replaced by a copy"
        );
        // This fails only with the channel, whose loss the consumer reports.
        let _ = channel
            .basic_ack(delivery.delivery_tag, BasicAckOptions::default())
            .await;
        None
    }
}

fn copy(delivery: &Delivery) -> BasicProperties {
    let original = &delivery.properties;
    let text = |text: &ShortString| AMQPValue::LongString(text.as_str().into());
    let mut headers = without(original, "x-delivery-count");
    headers.insert(ROUTING_KEY.into(), text(&delivery.routing_key));
    // The server would refuse another user's name, and route by `CC` once more.
    if let Some(user) = original.user_id() {
        headers.insert("amqp-user-id".into(), text(user));
    }
    if let Some(keys) = headers.remove("CC") {
        headers.insert("x-inbox-cc".into(), keys);
    }
    // The client cannot unset a property, so the others are copied one by one.
    let mut copy = BasicProperties::default().with_headers(headers.into());
    macro_rules! keep {
        ($($get:ident => $set:ident,)*) => {$(
            if let Some(value) = original.$get() {
                copy = copy.$set(value.to_owned());
            }
        )*};
    }
    keep! {
        content_type => with_content_type,
        content_encoding => with_content_encoding,
        delivery_mode => with_delivery_mode,
        priority => with_priority,
        correlation_id => with_correlation_id,
        reply_to => with_reply_to,
        expiration => with_expiration,
        message_id => with_message_id,
        timestamp => with_timestamp,
        kind => with_type,
        app_id => with_app_id,
        cluster_id => with_cluster_id,
    }
    copy
}

/// Makes a copy look like a redelivery of its original.
pub(super) fn restore(delivery: &mut Delivery) {
    let headers = delivery.properties.headers().as_ref();
    if let Some(AMQPValue::LongString(key)) =
        headers.and_then(|headers| headers.inner().get(ROUTING_KEY))
        && let Ok(key) = ShortString::try_new(key.to_string())
    {
        let headers = without(&delivery.properties, ROUTING_KEY);
        delivery.properties = std::mem::take(&mut delivery.properties).with_headers(headers.into());
        delivery.routing_key = key;
        delivery.redelivered = true;
    }
}

fn without(properties: &BasicProperties, header: &str) -> BTreeMap<ShortString, AMQPValue> {
    let mut headers = properties
        .headers()
        .as_ref()
        .map(FieldTable::inner)
        .cloned()
        .unwrap_or_default();
    headers.remove(header);
    headers
}
