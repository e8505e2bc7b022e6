//! The outbox that a transaction publishes to, and the ids and metadata that published messages get from their cause.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use crate::broker::Publisher;
use crate::database::Database;
use crate::database::errors::{ErrorClass, inbox_table_error};
use crate::database::outbox::{OutboxRow, channel, storable_key};
use crate::derived::Origin;
use crate::message::{
    ConsumerName, Envelope, Headers, InvalidTenant, MAX_ID_BYTES, MessageId, Tenant, stored_id,
};
use crate::tables::{TableKind, Tables};

/// The header that holds the id of the message whose handler published this one.
pub const CAUSATION_ID: &str = "causation-id";

/// The header that holds the [creation time](crate::outbox::Publishing#creation-times) of a published message, in RFC
/// 3339.
///
/// A receiver reads it with `created_at = "header:created-at"`.
pub const CREATED_AT: &str = "created-at";

/// The header that holds the tenant of a published message, unless the inbox reads tenants from a header of its own.
pub const TENANT_ID: &str = "tenant-id";

/// Checks a local message that has no tenant, for an inbox that reads the tenants of other messages in `header`.
///
/// # Errors
///
/// Returns an error if the message has that header. Its publisher then meant it to have a tenant, and without one, the
/// `invoice-1` of a second tenant would be dropped as a copy.
pub fn check_without_tenant(
    envelope: &Envelope,
    header: Option<&str>,
) -> Result<(), InvalidTenant> {
    match header.filter(|name| envelope.headers.get(name).is_some()) {
        Some(name) => Err(InvalidTenant(format!(
            "the local message has the header {name:?}, but was published without a tenant; publish it again with \
             `.tenant(..)`, and discard this one"
        ))),
        None => Ok(()),
    }
}

/// The headers of W3C Trace Context.
const TRACE: [&str; 2] = ["traceparent", "tracestate"];

const NO_CAUSE: &str = "a batch handler must name the message that caused it with `.caused_by(message.id())`, or \
    set its id with `.id(..)`, so that it keeps its id when messages are processed again in different batches";

const NO_HEADERS: &str = "a batch handler must name the message that caused it with `.caused_by(message.id())`, so \
    that it inherits the headers in `propagate_headers`";

/// Where a message is published to.
pub(crate) struct Destination {
    pub(crate) name: String,
    /// Whether `name` is a local source, rather than a place at the broker.
    pub(crate) is_local: bool,
}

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
    /// The namespace of the inbox, or an empty string outside of one.
    pub namespace: String,
    /// The header in which messages inherit their tenant, if it is not [`TENANT_ID`].
    pub tenant_header: Option<String>,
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
            namespace: String::new(),
            tenant_header: None,
        }
    }

    pub(crate) fn tenant_header(&self) -> &str {
        self.tenant_header.as_deref().unwrap_or(TENANT_ID)
    }

    /// Adds a message to the outbox.
    pub(crate) async fn insert<Db: Database>(
        &self,
        conn: &mut Db::Connection,
        destination: &Destination,
        envelope: &Envelope,
        caused_by: Option<&str>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        // The row has the tenant that the receiver will read, whether that was inherited or set.
        let tenant = envelope.headers.get_str(self.tenant_header());
        let tenant = tenant.filter(|name| Tenant::new(name).is_ok());
        let is_delayed = !delay.is_zero();
        // A reminder for next week must not block the messages that are published until then.
        let key = envelope.key.as_deref().filter(|_| !is_delayed);
        // Local messages queue apart, so that a broker that is down or has no relay does not hold them up.
        let local_key = key
            .filter(|_| destination.is_local)
            .map(|key| format!("local:{key}"));
        let key = local_key
            .as_deref()
            .or(key)
            .map(|key| stored_id(key, tenant));
        let (key, headers) = (key.as_deref().map(storable_key), envelope.to_document());
        let row = OutboxRow {
            table: &self.table,
            channel: self.notifies.then(|| channel(&self.name)),
            message_id: envelope.id.as_deref(),
            destination: &destination.name,
            is_local: destination.is_local,
            ordering_key: key.as_deref(),
            headers: &headers,
            payload: &envelope.payload,
            caused_by,
            tenant,
            delay_microseconds: is_delayed
                .then(|| delay.as_micros().try_into().unwrap_or(i64::MAX)),
        };
        match Db::insert_outbox_row(conn, &row).await {
            Ok(1) => Ok(()),
            Ok(_) => Err(self.rejected(None)),
            Err(error) => {
                let error = Db::explain_sequence_error(error);
                // These classes would cost the handler's message an attempt.
                let is_rejected = error.as_database_error().is_some()
                    && matches!(
                        Db::classify(&error),
                        ErrorClass::Statement | ErrorClass::Stale | ErrorClass::Other
                    )
                    && !Db::is_callers_fault(&error);
                Err(if is_rejected {
                    self.rejected(Some(error))
                } else {
                    error
                })
            }
        }
    }

    fn rejected(&self, cause: Option<sqlx::Error>) -> sqlx::Error {
        let table = &self.table;
        let text = format!(
            "the message was not written to {table}; check the table's triggers and constraints"
        );
        inbox_table_error(text, cause)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&self.table).finish()
    }
}

/// The outbox as one handler transaction uses it.
pub(crate) struct HandlerOutbox {
    pub(crate) target: Arc<Target>,
    causes: Mutex<Causes>,
    has_published: AtomicBool,
    has_published_for_broker: AtomicBool,
    /// When an insert began that has not ended.
    writing_since: Mutex<Option<Instant>>,
}

/// The messages that a transaction may have written to the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Published {
    /// None.
    Nothing,
    /// Only local ones.
    Local,
    /// At least one for the broker.
    ForBroker,
}

/// The running handler calls, by the address of their connection.
///
/// A handler can lend its connection to code that sees only sqlx's `Transaction`, which has no room for our data. The
/// messages of such code must still get deterministic ids and go to the inbox's outbox.
static RUNNING_CALLS: Mutex<Vec<(usize, Arc<HandlerOutbox>)>> = Mutex::new(Vec::new());

impl HandlerOutbox {
    pub(crate) fn new(target: Arc<Target>) -> Arc<Self> {
        Arc::new(Self {
            target,
            causes: Mutex::default(),
            has_published: false.into(),
            has_published_for_broker: false.into(),
            writing_since: Mutex::default(),
        })
    }

    pub(crate) fn begin_write(&self, destination: &Destination) {
        *self.writing_since.lock() = Some(Instant::now());
        self.has_published.store(true, Relaxed);
        self.has_published_for_broker
            .fetch_or(!destination.is_local, Relaxed);
    }

    pub(crate) fn end_write(&self) {
        *self.writing_since.lock() = None;
    }

    pub(crate) fn write_time(&self) -> Duration {
        self.writing_since
            .lock()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn published(&self) -> Published {
        if self.has_published_for_broker.load(Relaxed) {
            Published::ForBroker
        } else if self.has_published.load(Relaxed) {
            Published::Local
        } else {
            Published::Nothing
        }
    }

    pub(crate) fn forget_published(&self) {
        self.end_write();
        self.has_published.store(false, Relaxed);
        self.has_published_for_broker.store(false, Relaxed);
    }

    /// Returns the outbox of the handler that is running on this connection, if there is one.
    pub(crate) fn of(conn: &impl sqlx::Connection) -> Option<Arc<Self>> {
        let calls = RUNNING_CALLS.lock();
        let (_, outbox) = calls.iter().find(|(at, _)| *at == address(conn))?;
        Some(Arc::clone(outbox))
    }

    pub(crate) fn causes(&self) -> MutexGuard<'_, Causes> {
        self.causes.lock()
    }
}

/// Marks a connection as a handler's until this is dropped. The connection must not move meanwhile.
#[derive(Debug)]
#[must_use]
pub struct RunningCall(usize);

impl RunningCall {
    pub(crate) fn new(conn: &impl sqlx::Connection, outbox: Arc<HandlerOutbox>) -> Self {
        RUNNING_CALLS.lock().push((address(conn), outbox));
        Self(address(conn))
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        RUNNING_CALLS.lock().retain(|(at, _)| *at != self.0);
    }
}

fn address(conn: &impl sqlx::Connection) -> usize {
    std::ptr::from_ref(conn).addr()
}

/// The messages of the running handler call, and what each has published so far.
#[derive(Default)]
pub(crate) struct Causes {
    /// `None` outside of an inbox.
    consumer: Option<ConsumerName>,
    is_batch: bool,
    messages: Vec<Cause>,
    /// Whether any of the messages has headers to pass on.
    has_headers: bool,
    /// The indexes of the messages in the order of their ids, once the handler has named a cause.
    by_id: OnceLock<Vec<usize>>,
    next_positions: BTreeMap<Sequence, u64>,
    /// The sequence of each derived id, in order, so that a savepoint can give back its positions.
    published: Vec<Sequence>,
}

/// The messages whose positions are counted together. A message that is published only sometimes shifts no id outside
/// its own sequence.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sequence {
    /// An index into the messages of the call.
    cause: usize,
    destination: String,
    /// Empty for messages without a type.
    message_type: String,
}

/// How a published message relates to the message that caused it.
#[derive(Default)]
pub(crate) struct Lineage {
    /// The stored id of the cause, by which an operator finds the message.
    pub(crate) caused_by: Option<Arc<str>>,
    /// If the id was derived, the sequence to [`advance`](Causes::advance) once the message is written.
    pub(crate) sequence: Option<Sequence>,
}

impl Causes {
    /// Starts a handler call. Reuses the memory of the previous one.
    pub(crate) fn reset(
        &mut self,
        consumer: &ConsumerName,
        is_batch: bool,
        messages: impl Iterator<Item = Cause>,
    ) {
        self.consumer = Some(consumer.clone());
        self.is_batch = is_batch;
        self.messages.clear();
        self.messages.extend(messages);
        self.has_headers = self.messages.iter().any(|cause| !cause.headers.is_empty());
        self.by_id.take();
        self.next_positions.clear();
        self.published.clear();
    }

    /// Fills in the id and the metadata that the handler has not set. `named` is the cause that it chose.
    pub(crate) fn apply(
        &self,
        target: &Target,
        named: Option<&MessageId>,
        destination: &str,
        envelope: &mut Envelope,
    ) -> Result<Lineage, String> {
        let Some(consumer) = &self.consumer else {
            return Ok(Lineage::default());
        };
        // The messages of a call have the same tenant, so it is inherited even without a cause.
        let tenant = self.messages.first().and_then(|cause| cause.id.tenant());
        let header = target.tenant_header();
        if let Some(tenant) = tenant
            && envelope.headers.get(header).is_none()
        {
            envelope.headers.push(header, tenant.to_owned());
        }
        let index = match named {
            Some(id) => self.index_of(id.as_str()),
            None if self.is_batch => None,
            None => Some(0),
        };
        let Some((index, cause)) = index.and_then(|at| Some((at, self.messages.get(at)?))) else {
            return match named {
                Some(id) => Err(format!(
                    "its cause {id:?} is not being handled; pass the id of one of the handler's messages to `caused_by`"
                )),
                None if self.has_headers => Err(NO_HEADERS.to_owned()),
                None if envelope.id.is_none() => Err(NO_CAUSE.to_owned()),
                None => Ok(Lineage::default()),
            };
        };
        cause.propagate(envelope);
        let mut lineage = Lineage {
            caused_by: Some(cause.id.to_stored()),
            sequence: None,
        };
        if envelope.id.is_some() {
            return Ok(lineage);
        }
        let sequence = Sequence {
            cause: index,
            destination: destination.to_owned(),
            message_type: envelope.type_name().unwrap_or_default().into_owned(),
        };
        let position = self.next_positions.get(&sequence).copied().unwrap_or(0);
        let origin = Origin {
            namespace: &target.namespace,
            consumer: consumer.as_str(),
            message_id: cause.id.as_str(),
            tenant,
        };
        let id = origin.outgoing_id(&cause.rerun, destination, &sequence.message_type, position);
        envelope.id = Some(id.to_string());
        lineage.sequence = Some(sequence);
        Ok(lineage)
    }

    fn index_of(&self, id: &str) -> Option<usize> {
        let id_at = |index: &usize| self.messages[*index].id.as_str();
        let by_id = self.by_id.get_or_init(|| {
            let mut indexes = Vec::from_iter(0..self.messages.len());
            indexes.sort_by_key(id_at);
            indexes
        });
        let first = by_id.get(by_id.partition_point(|index| id_at(index) < id));
        first.filter(|index| id_at(index) == id).copied()
    }

    pub(crate) fn advance(&mut self, sequence: Sequence) {
        *self.next_positions.entry(sequence.clone()).or_default() += 1;
        self.published.push(sequence);
    }

    /// Returns a mark for [`rewind`](Self::rewind).
    pub(crate) const fn mark(&self) -> usize {
        self.published.len()
    }

    /// Gives back the positions taken since `mark`, so that ids depend only on the messages that are committed.
    pub(crate) fn rewind(&mut self, mark: usize) {
        let kept = mark.min(self.published.len());
        for sequence in self.published.drain(kept..) {
            if let Some(next) = self.next_positions.get_mut(&sequence) {
                *next = next.saturating_sub(1);
            }
        }
    }
}

/// A message being handled, with the values that published messages get from it.
#[derive(Debug)]
pub struct Cause {
    id: MessageId,
    created_at: Option<SystemTime>,
    rerun: String,
    correlation_id: Option<String>,
    trace: [Option<String>; TRACE.len()],
    /// The headers that the application propagates.
    headers: Vec<(String, Vec<u8>)>,
}

impl Cause {
    /// Creates a cause. `rerun` names the operator's request to run a processed message again, and is otherwise empty.
    #[must_use]
    pub fn new(
        id: &MessageId,
        created_at: Option<SystemTime>,
        rerun: &str,
        envelope: &Envelope,
        trace: &Headers,
    ) -> Self {
        let correlation_id = envelope.correlation_id.as_deref();
        Self {
            id: id.clone(),
            created_at,
            rerun: rerun.to_owned(),
            correlation_id: correlation_id.and_then(portable),
            trace: TRACE.map(|name| trace.get_str(name).and_then(portable)),
            headers: Vec::new(),
        }
    }

    /// Passes the headers with these names on to published messages.
    #[must_use]
    pub fn propagating(mut self, names: &[String], headers: &Headers) -> Self {
        let with_value = |name: &String| Some((name.clone(), headers.get(name)?.to_vec()));
        self.headers.extend(names.iter().filter_map(with_value));
        self
    }

    /// Fills in the values that the handler has not set.
    fn propagate(&self, envelope: &mut Envelope) {
        let id = portable(self.id.as_str());
        let correlation_id = || self.correlation_id.clone().or_else(|| id.clone());
        envelope.correlation_id = envelope.correlation_id.take().or_else(correlation_id);
        let headers = &mut envelope.headers;
        if let (None, Some(id)) = (headers.get(CAUSATION_ID), id) {
            headers.push(CAUSATION_ID, id);
        }
        if let Some(time) = self.created_at {
            default_created_at(headers, time);
        }
        // `tracestate` is only valid with its own `traceparent`, so inherit both or neither.
        if TRACE.iter().all(|name| headers.get(name).is_none()) {
            for (name, value) in TRACE.into_iter().zip(self.trace.clone()) {
                if let Some(value) = value {
                    headers.push(name, value);
                }
            }
        }
        for (name, value) in &self.headers {
            if headers.get(name).is_none() {
                headers.push(name, value.clone());
            }
        }
    }
}

/// Sets the creation time unless the message has one.
pub fn default_created_at(headers: &mut Headers, time: SystemTime) {
    if let (None, Ok(time)) = (headers.get(CREATED_AT), rfc_3339(time)) {
        headers.push(CREATED_AT, time);
    }
}

/// Formats a creation time with the precision that receivers use.
pub(crate) fn rfc_3339(time: SystemTime) -> Result<String, jiff::Error> {
    Ok(format!("{:.3}", Timestamp::try_from(time)?))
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
        Cause::new(
            &MessageId::new(id).unwrap(),
            None,
            "",
            cause,
            &cause.headers,
        )
        .propagate(&mut effect);
        effect
    }

    #[test]
    fn the_creation_time_is_inherited_unless_it_is_set() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_645_557_742_250);
        let (id, plain) = (MessageId::new("m").unwrap(), Envelope::new(""));
        let cause = Cause::new(&id, Some(time), "rerun", &plain, &plain.headers);
        for (mut effect, expected) in [
            (plain.clone(), "2022-02-22T19:22:22.250Z"),
            (plain.header("Created-At", "own"), "own"),
        ] {
            cause.propagate(&mut effect);
            let values = Vec::from_iter(effect.headers.get_all(CREATED_AT));
            assert_eq!(values, [expected.as_bytes()]);
        }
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
