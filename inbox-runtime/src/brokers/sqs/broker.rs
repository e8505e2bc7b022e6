//! The application's client, and what all requests through it have in common.

use std::error::Error;
use std::fmt;
use std::iter::successors;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::{BuildError, ProvideErrorMetadata, SdkError};
use aws_sdk_sqs::types::BatchResultErrorEntry;

/// The most messages that one request sends, receives or settles.
pub(super) const BATCH: usize = 10;

/// Amazon SQS, through a client of `aws-sdk-sqs` 1.x. Region, credentials, TLS and retries are the client's.
///
/// ```
/// use std::time::Duration;
///
/// use inbox_runtime::brokers::Sqs;
/// use inbox_runtime::{InboxBuilder, InboxDatabase};
///
/// // `aws_sdk_sqs::Client::new(&aws_config::load_from_env().await)`
/// fn with_orders<Db: InboxDatabase>(inbox: InboxBuilder<Db>, client: aws_sdk_sqs::Client) -> InboxBuilder<Db> {
///     let orders = Sqs::new(client).queue("https://sqs.eu-west-1.amazonaws.com/123456789012/orders");
///     // Longer than a queue and its dead-letter queue can keep a message: 14 days each.
///     inbox.source("orders", orders).retention(Duration::from_hours(30 * 24))
/// }
/// ```
#[derive(Clone)]
pub struct Sqs {
    pub(super) client: Client,
}

impl Sqs {
    /// Sends no request yet.
    #[must_use]
    pub const fn new(client: Client) -> Self {
        Self { client }
    }
}

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").finish_non_exhaustive()
    }
}

/// SQS demands this ending of FIFO queues, and forbids it to others.
pub(super) fn is_fifo(url: &str) -> bool {
    url.ends_with(".fifo")
}

/// The error's own text says only "service error", and its `Debug` quotes the whole response.
pub(super) fn describe<E: Error + ProvideErrorMetadata + 'static>(error: &SdkError<E>) -> String {
    if let Some(code) = error.code() {
        return format!("{code}: {}", error.message().unwrap_or_default());
    }
    let causes = successors(Some(error as &dyn Error), |&error| error.source());
    let causes: Vec<_> = causes.map(ToString::to_string).collect();
    causes.join(": ")
}

/// Whether a permission is missing. The status does not tell: throttling has the same.
pub(super) fn is_denial(code: Option<&str>) -> bool {
    matches!(code, Some("AccessDenied" | "AccessDeniedException"))
}

/// Why an entry of a batch had no effect.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(super) struct Failure {
    why: String,
    code: Option<String>,
    /// The entry itself is at fault, so another try is useless.
    pub(super) is_final: bool,
}

impl Failure {
    fn temporary(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            code: None,
            is_final: false,
        }
    }

    pub(super) fn timed_out(limit: Duration) -> Self {
        Self::temporary(format!("there was no answer within {limit:?}"))
    }

    pub(super) fn is_denial(&self) -> bool {
        is_denial(self.code.as_deref())
    }

    /// Whether a message that was to be sent is too large for its queue, or has what SQS cannot carry.
    pub(super) fn is_about_the_message(&self) -> bool {
        matches!(
            self.code.as_deref(),
            Some("InvalidParameterValue" | "InvalidMessageContents")
        )
    }

    /// Whether the message was deleted or received again meanwhile. SQS also calls such a receipt an invalid parameter.
    pub(super) fn is_stale(&self) -> bool {
        let code = self.code.as_deref().unwrap_or_default();
        matches!(
            code.trim_start_matches("AWS.SimpleQueueService."),
            "ReceiptHandleIsInvalid" | "MessageNotInflight" | "InvalidParameterValue"
        )
    }
}

impl<E: Error + ProvideErrorMetadata + 'static> From<SdkError<E>> for Failure {
    fn from(error: SdkError<E>) -> Self {
        Self {
            code: error.code().map(str::to_owned),
            ..Self::temporary(describe(&error))
        }
    }
}

impl From<BuildError> for Failure {
    fn from(error: BuildError) -> Self {
        Self::temporary(error.to_string())
    }
}

/// The answer to the entry `id`. A request succeeds even if all its entries fail, and lists them in any order.
pub(super) fn entry_result<'a>(
    id: &str,
    mut successful: impl Iterator<Item = &'a str>,
    failed: &[BatchResultErrorEntry],
) -> Result<(), Failure> {
    match failed.iter().find(|entry| entry.id == id) {
        Some(entry) => Err(Failure {
            why: format!("{}: {}", entry.code, entry.message().unwrap_or_default()),
            code: Some(entry.code.clone()),
            is_final: entry.sender_fault,
        }),
        None if successful.any(|other| other == id) => Ok(()),
        None => Err(Failure::temporary("the answer does not mention it")),
    }
}
