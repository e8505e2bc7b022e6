//! What several adapters do alike.
#![cfg_attr(
    not(all(feature = "kafka", feature = "nats", feature = "rabbitmq")),
    allow(dead_code)
)]

use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox_core::{BoxError, Disposition, Headers, PublishError, Reservation, SettleToken};

/// How long a publisher waits for the broker's confirmation, by default.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const NACK: Disposition = Disposition::Nack { delay: None };

/// A token that is unique in the process. Brokers' own numbers restart with each connection, so a stale one would settle
/// another message.
pub(super) fn next_token() -> SettleToken {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    SettleToken::new(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Ignores poisoning: no adapter panics half-way through a change.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A property that travels in the header of this name; `None` if it is ambiguous or not UTF-8.
pub(super) fn property(headers: &Headers, name: &str) -> Option<String> {
    let mut values = headers.get_all(name);
    let first = values.next()?;
    let text = std::str::from_utf8(first).ok()?;
    values.all(|other| other == first).then(|| text.to_owned())
}

/// Reserves what gives each message to one of its readers only.
pub(super) fn sole_reader(broker: impl Hash, of: &str) -> Reservation {
    let description = format!(
        "{of}, so each would get only some of its messages: keep one source, to which any number of handlers can listen"
    );
    Reservation::new(broker, description)
}

/// The methods `id_from` and `id_header` of a source that has a field `id_sources`.
macro_rules! id_options {
    ($default:literal) => {
        /// Looks for the message id in these places, in this order. Name only places that the producer fills once per
        /// message and repeats on every retry.
        ///
        #[doc = concat!("The default: ", $default)]
        #[must_use]
        pub fn id_from(mut self, places: impl IntoIterator<Item = IdSource>) -> Self {
            self.id_sources = places.into_iter().collect();
            self
        }

        /// Looks for the message id in this header and nowhere else.
        #[must_use]
        pub fn id_header(self, name: impl Into<String>) -> Self {
            self.id_from([IdSource::Header(name.into())])
        }
    };
}
pub(super) use id_options;

/// A [`PublishError`] without its destination, so that `?` can make one of any error.
pub(super) enum Unpublished {
    Unroutable,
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
            Self::Unroutable => PublishError::Unroutable { destination },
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

/// Refuses a payload that the broker is known not to take.
pub(super) fn check_size(bytes: usize, max: usize, setting: &str) -> Result<(), Unpublished> {
    if bytes <= max {
        return Ok(());
    }
    Err(Unpublished::Invalid(format!(
        "it has {bytes} bytes, and {setting} is {max}; publish a reference to its content"
    )))
}

/// Limits a publish's wait for a connection: those before it try one after another.
pub(super) async fn connected_within<C>(
    limit: Duration,
    connecting: impl Future<Output = Result<C, impl Into<BoxError>>>,
) -> Result<C, Unpublished> {
    let connected = tokio::time::timeout(limit, connecting).await;
    Ok(connected.map_err(|_| format!("there was no connection within {limit:?}"))??)
}
