//! The outbox that a transaction publishes to, and the metadata that published messages inherit.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Publisher;
use crate::database::Database;
use crate::database::outbox::{OutboxRow, channel, storable_key};
use crate::message::{Envelope, Headers, MAX_ID_BYTES, MessageId};
use crate::tables::{TableKind, Tables};

/// The header that holds the id of the message whose handler published this one.
pub const CAUSATION_ID: &str = "causation-id";

/// The headers of W3C Trace Context.
const TRACE: [&str; 2] = ["traceparent", "tracestate"];

/// The outbox that a transaction publishes to, and the checks that apply to its messages.
#[derive(Clone)]
pub struct Target {
    /// The quoted name of the outbox, with its schema if that is known.
    pub table: String,
    /// The name of the outbox without quotes or schema.
    pub name: String,
    /// The publisher of the relay in this process, which validates each message.
    pub publisher: Option<Arc<dyn Publisher>>,
    /// Whether an insert notifies the relays of other processes.
    pub notifies: bool,
    /// The largest payload that the database accepts, in bytes.
    pub max_payload: u64,
}

impl Target {
    /// Creates a target without checks or notifications.
    #[must_use]
    pub fn new<Db: Database>(tables: &Tables) -> Self {
        Self {
            table: Db::quoted_table(tables, TableKind::Outbox),
            name: tables.name(TableKind::Outbox).to_owned(),
            publisher: None,
            notifies: false,
            max_payload: u64::MAX,
        }
    }

    /// Adds a message to the outbox.
    pub(crate) async fn insert<Db: Database>(
        &self,
        conn: &mut Db::Connection,
        destination: &str,
        envelope: &Envelope,
        delay: Duration,
    ) -> sqlx::Result<()> {
        let is_delayed = !delay.is_zero();
        // A reminder for next week must not block the messages that are published until then.
        let key = envelope.key.as_deref().filter(|_| !is_delayed);
        let (key, headers) = (key.map(storable_key), envelope.to_document());
        let row = OutboxRow {
            table: &self.table,
            channel: self.notifies.then(|| channel(&self.name)),
            message_id: envelope.id.as_deref(),
            destination,
            ordering_key: key.as_deref(),
            headers: &headers,
            payload: &envelope.payload,
            delay_microseconds: is_delayed
                .then(|| delay.as_micros().try_into().unwrap_or(i64::MAX)),
        };
        match Db::insert_outbox_row(conn, &row).await? {
            1 => Ok(()),
            _ => Err(sqlx::Error::Protocol(
                "the message was not written to the outbox; check the table for a trigger that skips inserts".to_owned(),
            )),
        }
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&self.table).finish()
    }
}

/// The metadata that published messages inherit from the message being handled.
pub(crate) struct Cause {
    id: MessageId,
    correlation_id: Option<String>,
    trace: [Option<String>; TRACE.len()],
}

impl Cause {
    pub(crate) fn new(id: &MessageId, envelope: &Envelope, trace: &Headers) -> Self {
        let correlation_id = envelope.correlation_id.as_deref();
        Self {
            id: id.clone(),
            correlation_id: correlation_id.and_then(portable),
            trace: TRACE.map(|name| trace.get_str(name).and_then(portable)),
        }
    }

    /// Fills in the values that the handler has not set.
    pub(crate) fn propagate(&self, envelope: &mut Envelope) {
        let id = portable(self.id.as_str());
        let correlation_id = || self.correlation_id.clone().or_else(|| id.clone());
        envelope.correlation_id = envelope.correlation_id.take().or_else(correlation_id);
        let headers = &mut envelope.headers;
        if let (None, Some(id)) = (headers.get(CAUSATION_ID), id) {
            headers.push(CAUSATION_ID, id);
        }
        // `tracestate` is only valid with its own `traceparent`, so inherit both or neither.
        if TRACE.iter().all(|name| headers.get(name).is_none()) {
            for (name, value) in TRACE.into_iter().zip(self.trace.clone()) {
                if let Some(value) = value {
                    headers.push(name, value);
                }
            }
        }
    }
}

/// Returns the text if every broker accepts it. An inherited value must not make our own message fail.
fn portable(text: &str) -> Option<String> {
    let is_plain = text.trim() == text && !text.contains(char::is_control);
    (is_plain && (1..=MAX_ID_BYTES).contains(&text.len())).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed_on(id: &str, cause: &Envelope, mut effect: Envelope) -> Envelope {
        Cause::new(&MessageId::new(id).unwrap(), cause, &cause.headers).propagate(&mut effect);
        effect
    }

    #[test]
    fn values_set_by_the_handler_are_not_overwritten() {
        let cause = Envelope::new("")
            .correlation_id("c")
            .header("traceparent", "theirs");
        let own = Envelope::new("")
            .correlation_id("own")
            .header("Traceparent", "own")
            .header(CAUSATION_ID, "own");
        assert_eq!(
            passed_on("m", &cause.header("tracestate", "a=b"), own.clone()),
            own
        );
    }

    #[test]
    fn values_that_some_broker_cannot_carry_are_not_inherited() {
        for odd in ["a\nb", " a", &"a".repeat(256)] {
            let cause = Envelope::new("")
                .correlation_id(odd)
                .header("traceparent", odd.to_owned());
            let plain = Envelope::new("")
                .correlation_id("m")
                .header(CAUSATION_ID, "m");
            assert_eq!(passed_on("m", &cause, Envelope::new("")), plain);
        }
        assert_eq!(
            passed_on("a\nb", &Envelope::new(""), Envelope::new("")),
            Envelope::new("")
        );
    }
}
