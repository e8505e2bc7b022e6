//! What several adapters do alike.
#![cfg_attr(
    not(all(feature = "kafka", feature = "nats", feature = "rabbitmq")),
    allow(dead_code)
)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox_core::{BoxError, Headers, PublishError, SettleToken, Verdict};

/// How long a publisher waits for the broker's confirmation, by default.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const HAND_BACK: Verdict = Verdict::HandBack { delay: None };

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
    Refused,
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
            Self::Refused => PublishError::Refused { destination },
            Self::Failed(source) => PublishError::Failed {
                destination,
                source,
            },
        }
    }
}

/// A URL for messages and logs. Hides whatever could be a password, even if the URL is malformed.
pub(super) fn without_password(url: &str) -> String {
    let (scheme, rest) = match url.split_once("://") {
        Some((scheme, rest)) if scheme.chars().all(|c| c.is_ascii_alphanumeric()) => (scheme, rest),
        _ => ("", url),
    };
    if let Some((user, host)) = rest.rsplit_once('@') {
        let user = user.split(':').next().unwrap_or_default();
        return match scheme {
            "" => format!("`***@{host}`"),
            _ => format!("`{scheme}://{user}:***@{host}`"),
        };
    }
    // `user:password` without a host looks like `host:port`.
    let (_, after_colon) = rest.split_once(':').unwrap_or_default();
    let port = after_colon.split(['/', '?']).next().unwrap_or_default();
    if port.bytes().all(|byte| byte.is_ascii_digit()) {
        format!("`{url}`")
    } else {
        "`***`".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_is_ever_shown() {
        for (url, shown) in [
            ("amqp://u:secret@h:1/v", "`amqp://u:***@h:1/v`"),
            ("amqp://u:sec@ret/@h", "`amqp://u:***@h`"),
            ("u:secret@h", "`***@h`"),
            ("amqp://u:secret", "`***`"),
            ("amqp:u:secret", "`***`"),
            ("amqp://h:5672/v", "`amqp://h:5672/v`"),
            ("amqp://h", "`amqp://h`"),
            ("", "``"),
        ] {
            assert_eq!(without_password(url), shown);
        }
    }
}
