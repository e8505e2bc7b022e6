//! Notifies other processes of new stored or outbox messages, if the database can. Polling covers missed notifications.

/// An event that a listener receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notification<'a> {
    /// The listener is connected.
    Listening,
    /// Messages were stored for this consumer.
    Stored(&'a str),
    /// Messages were written to the outbox.
    Published,
}
