//! The error that a handler returns, and helpers for formatting errors.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

/// A boxed error that is `Send` and `Sync`.
///
/// # Examples
///
/// ```
/// # use inbox_core::BoxError;
/// fn cents(text: &str) -> Result<i64, BoxError> {
///     Ok(text.parse::<i64>()?)
/// }
/// ```
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// An error returned by a handler, which can also delay the next attempt or reject the message.
///
/// The `?` operator converts any error into a `HandlerError`, and the message is then retried according to the retry
/// policy. Use [`retry_after`](Self::retry_after) to wait longer, [`postpone`](Self::postpone) to wait without counting
/// an attempt, [`throttled`](Self::throttled) to hold back a rate limit, [`too_early`](Self::too_early) to let later
/// messages pass, or [`reject`](Self::reject) to dead-letter the message.
///
/// Any owned value that converts into [`BoxError`] converts into this type, including `anyhow::Error`,
/// `eyre::Report` and strings. Like the first two, it therefore cannot implement [`Error`] itself. It dereferences to
/// `dyn Error`, so it can be the `#[source]` of your own error type. `?` and `bail!` convert it into an `anyhow::Error`
/// or an `eyre::Report`.
///
/// A handler can also return such a wrapping error. A delay or rejection anywhere in its `source()` chain still
/// applies.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # use inbox_core::HandlerError;
/// fn check(stock: &str) -> Result<(), HandlerError> {
///     match stock.parse::<i64>()? { // A parse error is retried according to the retry policy.
///         0 => Err(HandlerError::retry_after(Duration::from_secs(60), "out of stock")),
///         ..0 => Err(HandlerError::reject("negative stock")),
///         _ => Ok(()),
///     }
/// }
/// # assert!(check("1").is_ok() && ["0", "-1", "x"].iter().all(|stock| check(stock).is_err()));
/// ```
pub struct HandlerError(Outer);

/// Wrappers such as anyhow's hide the outermost error and expose only its source. This layer keeps `Marked` visible.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Outer(#[source] Marked);

/// An error with the delay or rejection that its handler requested.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
struct Marked {
    source: BoxError,
    action: ErrorAction,
}

/// Makes the outermost error of a report its source, because eyre cannot give that error up.
#[derive(Debug)]
struct Eyre(eyre::Report);

impl fmt::Display for Eyre {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&*self.0, f)
    }
}

impl Error for Eyre {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self.0.downcast_ref::<BoxError>() {
            // `eyre!(boxed)` hides the type in the box. If the report's chain is longer, it has a context to keep.
            Some(boxed) if chain(&**boxed).count() == self.0.chain().count() => Some(&**boxed),
            _ => Some(&*self.0),
        }
    }
}

/// The way in which the inbox treats a message whose handler returned an error.
///
/// # Examples
///
/// ```
/// # use inbox_core::handler::ErrorAction;
/// # use inbox_core::*;
/// assert_eq!(HandlerError::reject("the amount is negative").action(), ErrorAction::Reject);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorAction {
    /// Counts an attempt, and retries according to the retry policy.
    Retry,
    /// Counts an attempt, and waits at least this long. See [`HandlerError::retry_after`].
    RetryAfter(Duration),
    /// Waits this long without counting an attempt. See [`HandlerError::postpone`].
    Postpone(Duration),
    /// Dead-letters the message immediately. See [`HandlerError::reject`].
    Reject,
    /// Like `RetryAfter`, but later messages with the same ordering key pass. See [`HandlerError::too_early`].
    TooEarly(Duration),
    /// Like `Postpone`, and also holds back the rate limit with this name. See [`HandlerError::throttled`].
    Throttle(&'static str, Duration),
}

impl HandlerError {
    /// Creates an error that retries the message according to the retry policy. The `?` operator does the same.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let error = HandlerError::new("the account does not exist yet");
    /// assert!(!error.is_rejected());
    /// ```
    pub fn new(source: impl Into<Self>) -> Self {
        source.into()
    }

    /// The maximum delay that an error can ask for: ten years.
    pub const MAX_DELAY: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

    /// Creates an error that retries the message no earlier than `delay` from now.
    ///
    /// The failure counts as an attempt, and later messages with the same ordering key wait too. The delay is capped at
    /// [`MAX_DELAY`](Self::MAX_DELAY).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # use std::time::Duration;
    /// let error = HandlerError::retry_after(Duration::from_secs(60), "rate limit exceeded");
    /// assert_eq!(error.delay(), Some(Duration::from_secs(60)));
    /// ```
    pub fn retry_after(delay: Duration, source: impl Into<Self>) -> Self {
        source.into().marked(ErrorAction::RetryAfter(delay))
    }

    /// Creates an error for a message that needs another one first. Later messages with its ordering key pass it.
    ///
    /// The message loses its place in the order for good, in inline and in stored mode. Otherwise this works like
    /// [`retry_after`](Self::retry_after). It counts as an attempt, so the wait ends in a dead letter if the other
    /// message never comes. That dead letter blocks no key.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # use std::time::Duration;
    /// let error = HandlerError::too_early(Duration::from_secs(5), "the payment is not authorized yet");
    /// assert_eq!(error.delay(), Some(Duration::from_secs(5)));
    /// ```
    pub fn too_early(delay: Duration, source: impl Into<Self>) -> Self {
        source.into().marked(ErrorAction::TooEarly(delay))
    }

    /// Creates an error that runs the message again after `delay`, without counting an attempt.
    ///
    /// Use it when the message is waiting for something, such as an approval. The transaction is rolled back, and the
    /// message waits in the database. It can be postponed any number of times, and is never dead-lettered for that.
    /// Later messages with its ordering key wait too, so use [`too_early`](Self::too_early) to wait for one of them.
    /// The delay is at least 100 milliseconds, and at most [`MAX_DELAY`](Self::MAX_DELAY).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # use std::time::Duration;
    /// let error = HandlerError::postpone(Duration::from_secs(30), "the order is not approved yet");
    /// assert_eq!(error.delay(), Some(Duration::from_secs(30)));
    /// ```
    pub fn postpone(delay: Duration, source: impl Into<Self>) -> Self {
        source.into().marked(ErrorAction::Postpone(delay))
    }

    /// Creates an error for a service that has asked its callers to wait, for example with `Retry-After`.
    ///
    /// When a handler returns this error, the rate limit named `limit` gives out no permits for `delay`, in any process.
    /// The message is [postponed](Self::postpone) for that time, so no attempt is counted. If the limit was not
    /// declared, the attempt fails instead. From a dead-letter hook or a transform, the error only postpones.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # use std::time::Duration;
    /// let error = HandlerError::throttled("provider", Duration::from_secs(20));
    /// assert_eq!(error.delay(), Some(Duration::from_secs(20)));
    /// ```
    #[must_use]
    pub fn throttled(limit: &'static str, delay: Duration) -> Self {
        let text = format!("the service behind the rate limit `{limit}` asked for a wait");
        Self::from(text).marked(ErrorAction::Throttle(limit, delay))
    }

    /// Creates an error that dead-letters the message immediately, regardless of `max_attempts`.
    ///
    /// Use it when the message can never succeed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let error = HandlerError::reject("the amount is negative");
    /// assert!(error.is_rejected());
    /// ```
    pub fn reject(source: impl Into<Self>) -> Self {
        source.into().marked(ErrorAction::Reject)
    }

    /// Returns the action that this error was created with.
    #[must_use]
    pub const fn action(&self) -> ErrorAction {
        self.0.0.action
    }

    /// Returns the delay that this error asks for, if any.
    #[must_use]
    pub const fn delay(&self) -> Option<Duration> {
        match self.0.0.action {
            ErrorAction::RetryAfter(delay)
            | ErrorAction::TooEarly(delay)
            | ErrorAction::Postpone(delay)
            | ErrorAction::Throttle(_, delay) => Some(delay),
            ErrorAction::Retry | ErrorAction::Reject => None,
        }
    }

    /// Returns `true` if this error [rejects](Self::reject) the message.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.0.0.action == ErrorAction::Reject
    }

    /// Returns the wrapped error.
    #[must_use]
    pub fn inner(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.0.0.source
    }

    /// Converts this into a type that implements [`Error`], keeping the delay or rejection.
    ///
    /// Use it in a function that returns [`BoxError`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let boxed: BoxError = HandlerError::reject("the amount is negative").into_error().into();
    /// assert!(HandlerError::from(boxed).is_rejected());
    /// ```
    #[must_use]
    pub fn into_error(self) -> impl Error + Send + Sync + 'static {
        self.0
    }

    const fn marked(mut self, action: ErrorAction) -> Self {
        self.0.0.action = action;
        self
    }
}

impl<E: Into<BoxError> + 'static> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let source = into_boxed(error);
        let marked = chain(&*source).find_map(|error| error.downcast_ref::<Marked>());
        let action = marked.map_or(ErrorAction::Retry, |marked| marked.action);
        Self(Outer(Marked { source, action }))
    }
}

/// Avoids the conversions of anyhow and eyre, which hide the outermost error's type from classifiers.
fn into_boxed<E: Into<BoxError> + 'static>(error: E) -> BoxError {
    fn take<T: 'static>(slot: &mut dyn Any) -> Option<T> {
        slot.downcast_mut::<Option<T>>()?.take()
    }
    let mut slot = Some(error);
    if let Some(error) = take::<anyhow::Error>(&mut slot) {
        error.reallocate_into_boxed_dyn_error_without_backtrace()
    } else if let Some(report) = take(&mut slot) {
        Box::new(Eyre(report))
    } else {
        // The slot is still full.
        slot.map_or_else(|| "".into(), Into::into)
    }
}

/// Keeps the delay or rejection. Without this conversion, `bail!` would keep only the text.
impl From<HandlerError> for anyhow::Error {
    fn from(error: HandlerError) -> Self {
        Self::new(error.0)
    }
}

/// Keeps the delay or rejection. Without this conversion, `bail!` would keep only the text.
impl From<HandlerError> for eyre::Report {
    #[track_caller]
    fn from(error: HandlerError) -> Self {
        Self::new(error.0)
    }
}

/// Allows `?` in `main` and in tests.
impl From<HandlerError> for Box<dyn Error> {
    fn from(error: HandlerError) -> Self {
        Box::new(error.0)
    }
}

impl Deref for HandlerError {
    type Target = dyn Error + Send + Sync + 'static;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&with_causes(self.inner()))
    }
}

/// Iterates over the error and its `source()` chain, outermost first.
pub fn chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats an error and its causes as one string.
#[must_use]
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    let source_line = chain(error).find_map(with_source_line);
    for mut part in chain(error).map(ToString::to_string) {
        if let Some((with, without)) = &source_line {
            part = part.replace(with, without);
        }
        // Wrappers often repeat their cause's text.
        if !text.contains(&part) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&part);
        }
    }
    text
}

/// Returns the text with and without the line number that sqlx appends. The number refers to PostgreSQL's source code,
/// but users would look for it in their SQL.
fn with_source_line<'a>(error: &'a (dyn Error + 'static)) -> Option<(String, &'a str)> {
    let error = error.downcast_ref::<sqlx::Error>()?.as_database_error()?;
    let (text, message) = (error.to_string(), error.message());
    let has_line = text.strip_prefix(message)?.starts_with(" at line ");
    has_line.then_some((text, message))
}

/// Implements `Debug` as the error's text and causes, because `main` and `unwrap` print errors with `Debug`.
#[doc(hidden)]
#[macro_export]
macro_rules! debug_as_display {
    ($error:ty) => {
        impl ::std::fmt::Debug for $error {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(&$crate::__internal::with_causes(self))
            }
        }
    };
}
