//! Replaces a message with a fresh copy before a quorum queue's delivery limit drops it.
//!
//! Crashes, reconnects and nacks all count toward that limit, and a consumer cannot change it. Parking the message is
//! not an option, because a database outage is one of the causes. The original is acked only after the copy is
//! confirmed, so the worst case is a duplicate.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use inbox_core::adapter::PublishError;
use lapin::message::Delivery;
use lapin::options::BasicAckOptions;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel};
use parking_lot::Mutex;

use super::broker::RabbitMq;
use super::message;
use super::publisher::RabbitMqPublisher;
use crate::log_limit::log_limited;

/// Marks a copy, and holds the routing key of its original.
const ROUTING_KEY: &str = "x-inbox-routing-key";

/// Deliveries wait during a renewal, so the timeout is short and a failed renewal is not retried for a while.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(60);

pub(super) struct Renewal {
    /// Uses its own connection: when memory is low, the server stops reading from publishing connections, even acks.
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

    /// Due at half of the limit. The other half allows for failed renewals and deliveries that never arrive.
    pub(super) fn is_due(&self, delivery: &Delivery) -> bool {
        delivery.redelivered
            && message::earlier_deliveries(&delivery.properties, false)
                .is_some_and(|count| i64::from(count) >= (self.limit / 2).max(1))
            && self
                .failed_at
                .lock()
                .is_none_or(|at| at.elapsed() >= RETRY_DELAY)
    }

    /// Returns the delivery if it could not be replaced.
    pub(super) async fn renew(&self, delivery: Delivery, channel: &Channel) -> Option<Delivery> {
        let publishing =
            self.publisher
                .publish_raw(&self.destination, copy(&delivery), &delivery.data);
        if let Err(error) = publishing.await {
            // A message that cannot be copied, such as one with U+0000 in a property, must not delay other renewals.
            if !matches!(error, PublishError::Invalid { .. }) {
                *self.failed_at.lock() = Some(Instant::now());
            }
            log_limited!(
                error,
                (),
                limit = self.limit,
                error = &error as &dyn std::error::Error,
                "RabbitMQ may soon drop a message at its delivery limit, and publishing a fresh copy failed: grant the \
                 user write permission on the exchange `amq.default`, or raise the queue's `delivery-limit` with a \
                 policy"
            );
            return Some(delivery);
        }
        tracing::info!(
            destination = self.destination,
            "replacing a message with a fresh copy, because it is approaching the queue's delivery limit"
        );
        // This fails only if the channel is lost, which the consumer reports.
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
    // The server would reject another user's name, and would route by `CC` again.
    if let Some(user) = original.user_id() {
        headers.insert("amqp-user-id".into(), text(user));
    }
    if let Some(keys) = headers.remove("CC") {
        headers.insert("x-inbox-cc".into(), keys);
    }
    // lapin 4.13 cannot unset a property, so the others are copied one by one.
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
