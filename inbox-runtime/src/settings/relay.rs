//! The relay's policy for messages that cannot be published.

use std::time::Duration;

use inbox_core::outbox::AfterDeadLetter;

/// Settings that decide when a [relay](crate::InboxBuilder::relay) dead-letters a message.
///
/// Pass them to [`InboxBuilder::relay_policy`](crate::InboxBuilder::relay_policy). The relay's action depends on the
/// publisher's error:
///
/// | Error | Action |
/// |---|---|
/// | [`Invalid`] | Dead-letters the message immediately. |
/// | [`Unroutable`] | Retries, and dead-letters the message after [`unroutable_for`](Self::unroutable_for). |
/// | [`Rejected`], [`Failed`] | Retries indefinitely. |
///
/// The delay between retries doubles from 200 milliseconds up to 10 seconds. Meanwhile, the relay keeps sending
/// messages with other ordering keys.
///
/// After a destination has rejected three different messages and confirmed none, each relay sends it at most one
/// message per second, until one is confirmed. A message that was never tried goes first.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// use inbox_runtime::outbox::{AfterDeadLetter, RelayPolicy};
///
/// let policy = RelayPolicy::default()
///     .unroutable_for(Duration::from_mins(10))
///     .after_dead_letter(AfterDeadLetter::Continue);
/// ```
///
/// [`Invalid`]: crate::brokers::PublishError::Invalid
/// [`Unroutable`]: crate::brokers::PublishError::Unroutable
/// [`Rejected`]: crate::brokers::PublishError::Rejected
/// [`Failed`]: crate::brokers::PublishError::Failed
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayPolicy {
    pub(crate) unroutable_for: Duration,
    pub(crate) after_dead_letter: AfterDeadLetter,
}

impl Default for RelayPolicy {
    fn default() -> Self {
        Self {
            unroutable_for: Duration::from_hours(1),
            after_dead_letter: AfterDeadLetter::Block,
        }
    }
}

impl RelayPolicy {
    /// Sets how long the relay retries a message whose queue or topic does not exist. Defaults to 1 hour.
    ///
    /// A broker outage restarts this period.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::outbox::RelayPolicy::default().unroutable_for(Duration::from_mins(10));
    /// ```
    #[must_use]
    pub const fn unroutable_for(mut self, time: Duration) -> Self {
        self.unroutable_for = time;
        self
    }

    /// Sets whether a dead letter blocks later messages with the same ordering key.
    ///
    /// With the default, [`AfterDeadLetter::Block`], they wait until an operator [retries or
    /// discards](crate::admin::Outbox) the dead letter. With [`AfterDeadLetter::Continue`], they are sent without it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::outbox::{AfterDeadLetter, RelayPolicy};
    /// let policy = RelayPolicy::default().after_dead_letter(AfterDeadLetter::Continue);
    /// ```
    #[must_use]
    pub const fn after_dead_letter(mut self, policy: AfterDeadLetter) -> Self {
        self.after_dead_letter = policy;
        self
    }
}
