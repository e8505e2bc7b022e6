//! Helpers shared by several adapters.
#![cfg_attr(
    not(all(feature = "kafka", feature = "nats", feature = "rabbitmq")),
    allow(dead_code)
)]

use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::adapter::{
    Disposition, Gap, PublishError, Purpose, Reservation, SettleToken, SourceError,
};
use inbox_core::extract::Headers;
use inbox_core::{BoxError, Envelope, Place};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// How long a publisher waits for the broker's confirmation, by default.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const NACK: Disposition = Disposition::Nack { delay: None };

/// A source stops delivering once its unsettled messages reach this size, even if the prefetch has room.
pub(super) const MAX_UNSETTLED_BYTES: usize = 64 << 20;

/// Estimates the memory that a message occupies. Its properties are short, or copies of headers.
pub(super) fn size_in_memory(envelope: &Envelope) -> usize {
    /// A header's entry in the list, and the overhead of its two allocations.
    const PER_HEADER: usize = 96;
    let headers = envelope.headers.entries();
    let headers =
        headers.map(|(name, value)| PER_HEADER + name.len() + value.map_or(0, <[u8]>::len));
    let key = envelope.key.as_ref().map_or(0, String::len);
    size_of::<Envelope>() + headers.sum::<usize>() + key + envelope.payload.len()
}

/// Returns a token that is unique in the process. Brokers' own numbers restart with each connection, so a stale one
/// would settle a different message.
pub(super) fn next_token() -> SettleToken {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    SettleToken::new(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Describes `count` messages before the position `end` that the broker deleted before `reader` read them.
pub(super) fn deleted_unread(reader: String, count: i64, end: i64) -> Gap {
    let description = format!(
        "messages were deleted before {reader} read them ({count} in the latest gap); let the broker keep messages \
         longer, and have the producer resend them (see \"Resending messages\" in the guide)"
    );
    Gap::new(reader, end, description)
}

/// A delivery limit below this gets a warning if the broker dead-letters at it. A few deploys can use up a lower one.
pub(super) const SAFE_DELIVERY_LIMIT: u32 = 100;

/// Warns of a limit below [`SAFE_DELIVERY_LIMIT`]. `setting` names the limit and its value, and `how` ends the advice.
pub(super) fn low_limit_warning(setting: &str, how: &str) -> String {
    format!(
        "{setting}, and each restart uses up deliveries of every prefetched message, so healthy messages can reach the \
         broker's dead-letter queue; keep its alarm, and raise the limit to {SAFE_DELIVERY_LIMIT} or more {how}"
    )
}

/// Passes the latest gap of each reader from a source's assignments to `Source::skipped`.
#[derive(Debug, Clone, Default)]
pub(super) struct Skipped {
    gaps: Arc<Mutex<Vec<Gap>>>,
    added: Arc<Notify>,
}

impl Skipped {
    pub(super) fn add_all(&self, found: impl IntoIterator<Item = Gap>) {
        for gap in found {
            let mut gaps = self.gaps.lock();
            gaps.retain(|earlier| earlier.reader != gap.reader);
            gaps.push(gap);
            self.added.notify_one();
        }
    }

    /// Returns the first gap, which is all that `Source::gap` can return, and passes on the others.
    pub(super) fn all_but_first(&self, found: impl IntoIterator<Item = Gap>) -> Option<Gap> {
        let mut found = found.into_iter();
        let first = found.next();
        self.add_all(found);
        first
    }

    pub(super) async fn take(&self) -> Vec<Gap> {
        self.added.notified().await;
        std::mem::take(&mut self.gaps.lock())
    }
}

/// Keeps a connection between periodic calls, such as those of `Source::queue_depth`.
///
/// A call takes the connection, and puts it back only on success. One that fails or is canceled therefore closes it.
pub(super) struct IdleConnection<C>(Mutex<Option<C>>);

impl<C> IdleConnection<C> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(super) async fn take_or(
        &self,
        connecting: impl Future<Output = Result<C, SourceError>>,
    ) -> Result<C, SourceError> {
        let idle = self.0.lock().take();
        match idle {
            Some(connection) => Ok(connection),
            None => connecting.await,
        }
    }

    pub(super) fn put(&self, connection: C) {
        *self.0.lock() = Some(connection);
    }
}

/// A clone is empty, because a cloned source may get other settings.
impl<C> Clone for IdleConnection<C> {
    fn clone(&self) -> Self {
        Self::new()
    }
}

impl<C> fmt::Debug for IdleConnection<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdleConnection")
    }
}

/// Reads a property from the header `name`. Returns `None` if it is missing, ambiguous or not UTF-8.
pub(super) fn property(headers: &Headers, name: &str) -> Option<String> {
    let mut values = headers.get_all(name);
    let first = values.next()?;
    let text = std::str::from_utf8(first).ok()?;
    values.all(|other| other == first).then(|| text.to_owned())
}

/// Sets the id, type, content type and correlation id from the headers with these names, where those are present.
pub(super) fn read_properties(envelope: &mut Envelope, names: [&str; 4]) {
    let properties = [
        &mut envelope.id,
        &mut envelope.message_type,
        &mut envelope.content_type,
        &mut envelope.correlation_id,
    ];
    for (value, name) in properties.into_iter().zip(names) {
        *value = property(&envelope.headers, name).or(value.take());
    }
}

/// Returns `true` if a message's identity would depend on the broker's key. A transform may put a tenant there.
pub(super) fn identifies_by_key(purpose: Purpose, places: &[Place], is_transformed: bool) -> bool {
    let mut parts = places.iter().flat_map(Place::flatten);
    let is_replaced = is_transformed && purpose == Purpose::Tenant;
    purpose.is_identity() && !is_replaced && parts.any(|part| *part == Place::KeyProperty)
}

/// Reserves a queue or group that delivers each message to only one of its readers.
pub(super) fn sole_reader(broker: impl Hash, of: &str) -> Reservation {
    let description = format!(
        "{of}, so each would get only some of its messages: use a single source, which can have any number of handlers"
    );
    Reservation::new(broker, description)
}

/// A [`PublishError`] without its destination, so that `?` can convert any error into it.
pub(super) enum Unpublished {
    Unroutable(&'static str),
    Rejected(String),
    Invalid(String),
    Failed(BoxError),
}

impl<E: Into<BoxError>> From<E> for Unpublished {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Unpublished {
    pub(super) fn at(self, destination: &str) -> PublishError {
        let destination = destination.to_owned();
        match self {
            Self::Unroutable(reason) => PublishError::Unroutable {
                destination,
                reason: reason.to_owned(),
            },
            Self::Rejected(reason) => PublishError::Rejected {
                destination,
                reason,
            },
            Self::Invalid(reason) => PublishError::Invalid {
                destination,
                reason,
            },
            Self::Failed(source) => PublishError::Failed {
                destination,
                source,
            },
        }
    }
}

/// Rejects a publisher's `confirm_timeout` within which no message could be confirmed.
pub(super) fn confirm_timeout_problem(limit: Duration) -> Option<String> {
    (limit < Duration::from_millis(1)).then(|| {
        format!(
            "its `confirm_timeout` is {limit:?}; raise it, or remove it to use {CONFIRM_TIMEOUT:?}"
        )
    })
}

/// Rejects a payload that exceeds the broker's known limit.
pub(super) fn check_size(bytes: usize, max: usize, setting: &str) -> Result<(), Unpublished> {
    if bytes <= max {
        return Ok(());
    }
    Err(Unpublished::Invalid(format!(
        "it has {bytes} bytes, but {setting} is {max}; publish a reference to the content instead"
    )))
}

/// Limits the wait for a connection. Waiting publishes try to connect one at a time, so their delays add up.
pub(super) async fn connected_within<C>(
    limit: Duration,
    connecting: impl Future<Output = Result<C, impl Into<BoxError>>>,
) -> Result<C, Unpublished> {
    let connected = tokio::time::timeout(limit, connecting).await;
    Ok(connected.map_err(|_| format!("could not connect within {limit:?}"))??)
}
