//! What a relay does with a message that its broker does not take.

use std::time::Duration;

use inbox_core::OnDeadLetter;

/// When a [relay](crate::InboxBuilder::relay) sets a message aside, and what becomes of those behind it.
///
/// | the publisher answers | the message |
/// |---|---|
/// | [`Invalid`](crate::brokers::PublishError::Invalid) | is set aside at once |
/// | [`Unroutable`](crate::brokers::PublishError::Unroutable) | is tried again, and set aside after [`unroutable_for`](Self::unroutable_for) |
/// | [`Rejected`](crate::brokers::PublishError::Rejected), [`Failed`](crate::brokers::PublishError::Failed) | is tried again for as long as it takes |
///
/// Attempts are 0.2 s apart at first, and 10 s in the end. Messages of other keys go on meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayPolicy {
    pub(crate) unroutable_for: Duration,
    pub(crate) on_dead_letter: OnDeadLetter,
}

impl Default for RelayPolicy {
    fn default() -> Self {
        Self {
            unroutable_for: Duration::from_hours(1),
            on_dead_letter: OnDeadLetter::Stop,
        }
    }
}

impl RelayPolicy {
    /// How long a message waits for its queue or topic to be made (default 1 hour). An outage begins that time anew.
    #[must_use]
    pub const fn unroutable_for(mut self, time: Duration) -> Self {
        self.unroutable_for = time;
        self
    }

    /// Whether the later messages of a key wait for one that was set aside, until an [operator](crate::admin::Outbox) retries
    /// or discards it (the default), or go on without it.
    #[must_use]
    pub const fn on_dead_letter(mut self, policy: OnDeadLetter) -> Self {
        self.on_dead_letter = policy;
        self
    }
}
