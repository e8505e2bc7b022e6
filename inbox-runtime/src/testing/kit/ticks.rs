//! Schedules in the test kit. A schedule sends only its own ticks, and no other source sends those.

use inbox_core::Envelope;
use inbox_core::adapter::Source;

/// Creates the message that the [schedule](crate::brokers::cron::Cron) with this name sends at the time `at`.
///
/// A [`TestInbox`](super::TestInbox) runs no schedules, so deliver each tick that the test needs. `name` is the first
/// argument of `Cron::new`. Fractions of a second are dropped, and the time need not match the schedule's expression.
///
/// # Panics
///
/// Panics if `at` is after the year 9999.
///
/// # Examples
///
/// ```
/// # use std::time::SystemTime;
/// # use inbox_runtime::testing::{TestInbox, TestOutcome, tick};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
/// let tonight = tick("settle", SystemTime::now());
/// assert_eq!(inbox.deliver(tonight.clone()).await, TestOutcome::Processed);
/// assert_eq!(inbox.deliver(tonight).await, TestOutcome::Duplicate);
/// # }
/// ```
#[cfg(feature = "cron")]
#[must_use]
pub fn tick(name: &str, at: std::time::SystemTime) -> Envelope {
    use jiff::Timestamp;

    let second = Timestamp::try_from(at).and_then(|at| Timestamp::from_second(at.as_second()));
    let second = second.unwrap_or_else(|error| panic!("no tick can be at {at:?}: {error}"));
    crate::brokers::cron::tick_envelope(name, second)
}

/// Returns the name of the schedule, if the source is one.
pub(super) fn schedule_of_source(source: &dyn Source) -> Option<String> {
    Some(source.id_origin()?.strip_prefix("tick:")?.to_owned())
}

/// Returns the name of the schedule, if the message is a tick.
pub(super) fn schedule_of_message(message: &Envelope) -> Option<&str> {
    let name = message.message_type.as_deref()?;
    let time = message.id.as_deref()?.strip_prefix(name)?;
    let is_tick = time.starts_with('@') && message.text_at("/name").as_deref() == Some(name);
    is_tick.then_some(name)
}
