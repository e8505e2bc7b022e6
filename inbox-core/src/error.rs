//! The error that a handler returns, and how errors print themselves.

use std::error::Error;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

/// Any error, boxed.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// The error of a handler: `?` makes one from any other, and it can say what shall become of the message.
///
/// ```
/// use std::time::Duration;
/// use inbox_core::HandlerError;
///
/// fn check(stock: &str) -> Result<(), HandlerError> {
///     match stock.parse::<i64>()? { // tried again by the usual policy
///         0 => Err(HandlerError::retry_after(Duration::from_secs(60), "out of stock")),
///         ..0 => Err(HandlerError::reject("negative stock")),
///         _ => Ok(()),
///     }
/// }
/// # assert!(check("1").is_ok() && ["0", "-1", "x"].iter().all(|stock| check(stock).is_err()));
/// ```
///
/// It is made from whatever converts into [`BoxError`]: every `Error + Send + Sync`, `anyhow::Error`, a text. The price
/// is that, like `anyhow::Error`, it does not implement [`Error`] itself. It dereferences to one, so it can be the
/// `#[source]` of your own error type, and `?` turns it into an `anyhow::Error`.
///
/// A handler may return such other errors too. A delay or rejection counts if it is in their `source()` chain.
pub struct HandlerError(Outer);

/// Wrappers such as anyhow's hide the error that they wrap, and show only its source. This one is there to be hidden.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Outer(#[source] Marked);

/// An error with what its handler asked for.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
struct Marked {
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
    /// The handler failed; the message is tried again by the usual policy. `?` does the same.
    pub fn new(source: impl Into<Self>) -> Self {
        source.into()
    }

    /// The upper limit of a delay: ten years.
    pub const MAX_DELAY: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

    /// The handler failed and asks for the next try no earlier than after `delay`, or after
    /// [`MAX_DELAY`](Self::MAX_DELAY) where it asks for more.
    pub fn retry_after(delay: Duration, source: impl Into<Self>) -> Self {
        source.into().marked(Kind::RetryAfter(delay))
    }

    /// The message can never be handled: it becomes a dead letter at once, whatever `max_attempts` says.
    pub fn reject(source: impl Into<Self>) -> Self {
        source.into().marked(Kind::Rejected)
    }

    /// The delay that the handler asked for.
    #[must_use]
    pub const fn delay(&self) -> Option<Duration> {
        match self.0.0.kind {
            Kind::RetryAfter(delay) => Some(delay),
            Kind::Failed | Kind::Rejected => None,
        }
    }

    /// Whether the handler rejected the message.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.0.0.kind == Kind::Rejected
    }

    /// The error inside.
    #[must_use]
    pub fn inner(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.0.0.source
    }

    /// An ordinary error that keeps the delay or rejection, for a function that returns [`BoxError`].
    #[must_use]
    pub fn into_error(self) -> impl Error + Send + Sync + 'static {
        self.0
    }

    const fn marked(mut self, kind: Kind) -> Self {
        self.0.0.kind = kind;
        self
    }
}

impl<E: Into<BoxError>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        let source = error.into();
        let marked = chain(&*source).find_map(|error| error.downcast_ref::<Marked>());
        let kind = marked.map_or(Kind::Failed, |marked| marked.kind);
        Self(Outer(Marked { source, kind }))
    }
}

/// Without this `bail!` would take it for a mere text, and a rejected message would be tried again.
impl From<HandlerError> for anyhow::Error {
    fn from(error: HandlerError) -> Self {
        Self::new(error.0)
    }
}

/// For `main` and for tests.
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

/// The error and everything in its `source()` chain, outermost first.
pub fn chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// An error and its causes as one text.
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

/// sqlx adds a line of PostgreSQL's own source to its message, which people look for in their SQL. Returns both texts.
fn with_source_line<'a>(error: &'a (dyn Error + 'static)) -> Option<(String, &'a str)> {
    let error = error.downcast_ref::<sqlx::Error>()?.as_database_error()?;
    let (text, message) = (error.to_string(), error.message());
    let has_line = text.strip_prefix(message)?.starts_with(" at line ");
    has_line.then_some((text, message))
}

/// Makes `Debug` of an error its text and its causes, for that is what `main` and `unwrap` print.
#[doc(hidden)]
#[macro_export]
macro_rules! debug_in_words {
    ($error:ty) => {
        impl ::std::fmt::Debug for $error {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(&$crate::__private::with_causes(self))
            }
        }
    };
}
