//! The error that a handler returns.

use std::error::Error;
use std::fmt;
use std::time::Duration;

/// Any error of a handler, boxed.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// The error that a handler returns when it has something to say about the retry.
///
/// Every other error type works too: a handler may return `Result<(), E>` for any `E` that converts into
/// [`BoxError`], and is then retried by the usual policy. A `HandlerError` that went through a wrapper such as
/// `anyhow::Error` is found only if the wrapper keeps it in its `source()` chain.
///
/// ```
/// use std::time::Duration;
/// use inbox_core::HandlerError;
///
/// fn check(stock: i64) -> Result<(), HandlerError> {
///     match stock {
///         0 => Err(HandlerError::retry_after(Duration::from_secs(60), "out of stock")),
///         n if n < 0 => Err(HandlerError::reject("negative stock")),
///         _ => Ok(()),
///     }
/// }
/// # assert!(check(1).is_ok() && check(0).is_err() && check(-1).is_err());
/// ```
#[derive(Debug)]
pub struct HandlerError {
    source: BoxError,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Failed,
    RetryAfter(Duration),
    Rejected,
}

impl HandlerError {
    /// The handler failed; the message is tried again by the usual policy.
    pub fn new(source: impl Into<BoxError>) -> Self {
        Self {
            source: source.into(),
            kind: Kind::Failed,
        }
    }

    /// The upper limit of a delay: ten years.
    pub const LONGEST_DELAY: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

    /// The handler failed and asks for the next try no earlier than after `delay`, or after
    /// [`LONGEST_DELAY`](Self::LONGEST_DELAY) where it asks for more.
    pub fn retry_after(delay: Duration, source: impl Into<BoxError>) -> Self {
        Self {
            source: source.into(),
            kind: Kind::RetryAfter(delay),
        }
    }

    /// The message can never be handled: it becomes a dead letter at once, whatever `max_attempts` says.
    pub fn reject(source: impl Into<BoxError>) -> Self {
        Self {
            source: source.into(),
            kind: Kind::Rejected,
        }
    }

    /// The delay that the handler asked for.
    #[must_use]
    pub const fn delay(&self) -> Option<Duration> {
        match self.kind {
            Kind::RetryAfter(delay) => Some(delay),
            Kind::Failed | Kind::Rejected => None,
        }
    }

    /// Whether the handler rejected the message.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.kind == Kind::Rejected
    }

    /// The error inside.
    #[must_use]
    pub fn inner(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.source
    }

    /// Wraps what a handler returned, keeping the delay or rejection of a `HandlerError` found in its chain.
    fn from_returned(error: BoxError) -> Self {
        let error = match error.downcast::<Self>() {
            Ok(own) => return *own,
            Err(other) => other,
        };
        let kind = chain(&*error)
            .find_map(|e| e.downcast_ref::<Self>())
            .map_or(Kind::Failed, |own| own.kind);
        Self {
            source: error,
            kind,
        }
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.source, f)
    }
}

impl Error for HandlerError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.source)
    }
}

impl From<sqlx::Error> for HandlerError {
    fn from(error: sqlx::Error) -> Self {
        Self::new(error)
    }
}

impl From<BoxError> for HandlerError {
    fn from(error: BoxError) -> Self {
        Self::from_returned(error)
    }
}

impl From<String> for HandlerError {
    fn from(error: String) -> Self {
        Self::new(error)
    }
}

impl From<&str> for HandlerError {
    fn from(error: &str) -> Self {
        Self::new(error)
    }
}

/// The error and everything in its `source()` chain, outermost first.
pub(crate) fn chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    let mut next = Some(error);
    std::iter::from_fn(move || {
        let current = next?;
        next = current.source();
        Some(current)
    })
}
