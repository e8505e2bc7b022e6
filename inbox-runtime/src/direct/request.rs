//! The input of a direct call.

use inbox_core::Envelope;

use super::wrapper::Only;

/// A message for [`Inbox::process`](crate::Inbox::process), with details about its delivery.
///
/// An [`Envelope`] converts into a first delivery from the source `direct`.
///
/// # Examples
///
/// ```
/// use inbox_runtime::{Envelope, ProcessRequest};
///
/// let envelope = Envelope::new(r#"{"amount_cents":250}"#).id("order-1001");
/// let request = ProcessRequest::new(envelope).redelivered(true);
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct ProcessRequest {
    pub(crate) envelope: Envelope,
    pub(crate) source: Option<String>,
    pub(super) is_redelivered: bool,
    pub(super) only: Option<Only>,
}

impl ProcessRequest {
    /// Creates a first delivery from the source `direct`.
    pub const fn new(envelope: Envelope) -> Self {
        Self {
            envelope,
            source: None,
            is_redelivered: false,
            only: None,
        }
    }

    /// Sets whether the message may have been delivered before. Defaults to `false`.
    ///
    /// Deduplication does not depend on this. It makes the inbox record the start of the attempt, so that a message
    /// that keeps crashing the process is eventually dead-lettered. That costs one extra commit.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Envelope, ProcessRequest};
    /// # fn example(envelope: Envelope, receive_count: u32) {
    /// let request = ProcessRequest::new(envelope).redelivered(receive_count > 1);
    /// # }
    /// ```
    pub const fn redelivered(mut self, is_redelivered: bool) -> Self {
        self.is_redelivered = is_redelivered;
        self
    }

    /// Sets the [source](crate::InboxBuilder::source) that the message comes from. Defaults to `direct`.
    ///
    /// The message is identified by that source's [configuration](crate::SourceConfig), and reaches its handlers. The
    /// source [need not have a broker](crate::SourceConfig::without_broker). An inbox that declares no source has one
    /// named `direct`, which reads the id of a CloudEvent, or else [`Envelope::id`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Envelope, ProcessRequest};
    /// let request = ProcessRequest::new(Envelope::new("250").id("order-1001")).source("orders");
    /// ```
    pub fn source(mut self, name: impl Into<String>) -> Self {
        self.source = Some(name.into());
        self
    }
}

impl From<Envelope> for ProcessRequest {
    fn from(envelope: Envelope) -> Self {
        Self::new(envelope)
    }
}
