//! Applies a source's format to a message. No connection is involved.

use std::time::Duration;

use inbox_core::__internal::{limit_decompression, restore_unsigned, take_unsigned};
use inbox_core::Envelope;

use super::call::{Interrupted, failure_of, supervise};
use super::failure::{Class, Failure, classify};
use crate::backoff;
use crate::context::Context;
use crate::db::{InboxDatabase, Received};
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::observe::{AlertDetail, AlertKind, Subject};
use crate::settings::Format;

const MIN_DELAY: Duration = Duration::from_secs(1);

/// Short enough to keep the alert raised.
const MAX_DELAY: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub(crate) enum TransformError {
    /// The message is dead-lettered deliberately.
    Never(String),
    /// The message is dead-lettered, although the transform is at fault.
    Bug(String),
    NotNow {
        why: String,
        delay: Option<Duration>,
    },
}

/// A transform has no attempts to count, so its message either waits or is dead-lettered immediately.
impl From<Failure> for TransformError {
    fn from(failure: Failure) -> Self {
        let why = failure.text.as_str().to_owned();
        match classify(failure.kind, failure.cause) {
            Class::Rejected => Self::Never(format!("the transform rejected the message: {why}")),
            Class::Permanent | Class::Undecodable | Class::Escaped => Self::Bug(why),
            Class::Infrastructure(_) | Class::Retryable(None) => Self::not_now(why),
            Class::Retryable(Some(delay)) | Class::TooEarly(delay) | Class::Postponed(delay) => {
                Self::NotNow {
                    why,
                    delay: Some(delay.max(MIN_DELAY)),
                }
            }
        }
    }
}

impl TransformError {
    pub(crate) fn not_now(why: impl Into<String>) -> Self {
        Self::NotNow {
            why: why.into(),
            delay: None,
        }
    }

    pub(crate) fn text(&self) -> &str {
        let (Self::Never(why) | Self::Bug(why) | Self::NotNow { why, .. }) = self;
        why
    }

    /// Raises the alert and returns the delay that follows `waited`. Returns `None` if the failure is permanent.
    pub(crate) fn postpone<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        source: &str,
        waited: Option<Duration>,
    ) -> Option<Duration> {
        let Self::NotNow { why, delay } = self else {
            return None;
        };
        // An outage affects every message, so only the alert is logged as an error.
        log_limited!(
            warn,
            source,
            source,
            error = masked(why),
            "the transform failed; the message will be retried"
        );
        let detail = AlertDetail::new(format!(
            "a message is waiting for the transform of source `{source}`"
        ))
        .cause(why);
        let alerts = cx.monitor.alerts().about(Subject::source(source));
        alerts.raise_fault(AlertKind::TransformFailed, detail);
        let grown = backoff::grown(waited.unwrap_or_default());
        Some(delay.unwrap_or(grown.clamp(MIN_DELAY, MAX_DELAY)))
    }
}

impl Format {
    /// Derives the envelope that handlers see. It starts from the original, so a transform is never applied twice.
    pub(crate) async fn apply<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        received: &mut Received,
    ) -> Result<(), TransformError> {
        if !self.has_transform() {
            return self.apply_places(received);
        }
        received.needs_transform = true;
        received.formatted = Some(self.run_transform(cx, received.original.clone()).await?);
        Ok(())
    }

    /// Applies a format that has no transform.
    pub(crate) fn apply_places(&self, received: &mut Received) -> Result<(), TransformError> {
        if received.needs_transform {
            return Err(TransformError::not_now(
                "the message was received with a transform that this process lacks; add its source here with the same \
                 transform, for example as `SourceConfig::without_broker()`",
            ));
        }
        if self.changes_envelopes() {
            received.formatted = Some(Box::new(self.resolve(received.original.clone())));
        }
        Ok(())
    }

    /// Runs the transform, and then reads the type and the key from its result.
    pub(crate) async fn run_transform<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        mut envelope: Envelope,
    ) -> Result<Box<Envelope>, TransformError> {
        let running = async {
            if let Some(transform) = self.transforms.first() {
                limit_decompression(&mut envelope, self.max_decompressed_size);
                // Whatever the transform reads can become part of the identity.
                let unsigned = take_unsigned(&mut envelope);
                let broker_id = envelope.broker_id.clone();
                envelope = transform(envelope)
                    .await
                    .map_err(|error| failure_of(cx, &error))?;
                restore_unsigned(&mut envelope, unsigned);
                // The transform may have built a new envelope.
                envelope.broker_id = broker_id;
            }
            Ok(Box::new(self.resolve(envelope)))
        };
        supervise(cx, self.timeout, running)
            .await
            .map_err(|why| match why {
                Interrupted::Panicked(text) => {
                    Failure::bug(format!("the transform panicked: {text}"))
                }
                Interrupted::TimedOut => Failure::of_handler(format!(
                    "it took longer than its timeout of {:?}",
                    self.timeout
                )),
                Interrupted::Aborted => Failure::of_handler("the inbox has shut down"),
            })?
    }
}
