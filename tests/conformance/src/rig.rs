//! The trait that gives the suite a queue and control over its broker.

use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::adapter::{Capabilities, Source};
use inbox_runtime::{BoxError, Envelope};

/// An empty queue (or topic, or stream) for one test case, and control over its broker.
///
/// The suite creates a new rig for each case. Use [`lacks`](Self::lacks) to declare the abilities that your broker or
/// rig does not have. Cases that need them are reported as not applicable. An error from any method fails the case.
///
/// If the source's [`Peer`](inbox_runtime::adapter::Peer) is a sender, as with webhooks, the rig plays that sender. It
/// keeps each published message and resends it until the source accepts it.
///
/// No case relies on the order of arrival, unless the source declares that it acks or redelivers in order.
#[async_trait]
pub trait Rig: Sized + Send + Sync + 'static {
    /// The adapter's source.
    type Source: Source;

    /// How long a case waits for an expected event. Defaults to 60 seconds.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns the reason why this rig lacks `ability`, or `None` if it has it. The reason appears in the report.
    fn lacks(ability: Ability) -> Option<&'static str>;

    /// Creates an empty queue that no other case uses.
    async fn fresh(setup: Setup) -> Result<Self, BoxError>;

    /// Returns the capabilities of a source with this setup, which determine whether a case applies.
    ///
    /// The default implementation calls [`fresh`](Self::fresh). Override it if that is expensive.
    #[allow(clippy::must_use_candidate)] // Futures are already `must_use`.
    async fn capabilities(setup: Setup) -> Result<Capabilities, BoxError> {
        Ok(Self::fresh(setup).await?.source().capabilities())
    }

    /// Returns a source that consumes the queue.
    ///
    /// Several sources may consume it concurrently, like the instances of an application.
    fn source(&self) -> Self::Source;

    /// Publishes messages in order, and returns once the broker has accepted them.
    ///
    /// Put each [`Envelope::id`] where the source looks for ids first. Return an error if the broker cannot carry an
    /// id.
    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError>;

    /// Returns the number of unacknowledged messages in the queue, whether or not they were delivered.
    ///
    /// The suite calls this after dropping its assignments, and polls until the count is as expected, so the count may
    /// lag. Required for [`Ability::Count`].
    async fn left(&self) -> Result<u64, BoxError> {
        undeclared(Ability::Count)
    }

    /// Deletes all messages but the newest, as the broker's retention would. Required for [`Ability::Trim`].
    async fn trim(&self) -> Result<(), BoxError> {
        undeclared(Ability::Trim)
    }

    /// Publishes messages and [trims](Self::trim) them, in one step if the broker can do that.
    async fn publish_and_trim(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        self.publish(messages).await?;
        self.trim().await
    }

    /// Deletes the group or consumer that [`fresh`](Self::fresh) created, if any. Required for [`Ability::History`].
    async fn remove_position(&self) -> Result<(), BoxError> {
        undeclared(Ability::History)
    }

    /// Closes the sources' connections from the outside, for example on the server or in a proxy.
    ///
    /// The sources must be able to reconnect. Required for [`Ability::Cut`].
    async fn cut(&self) -> Result<(), BoxError> {
        undeclared(Ability::Cut)
    }

    /// Stops a [`Setup::OwnBroker`] broker gracefully. Required for [`Ability::Restart`].
    async fn stop(&self) -> Result<(), BoxError> {
        undeclared(Ability::Restart)
    }

    /// Kills a [`Setup::OwnBroker`] broker. Required for [`Ability::Crash`].
    ///
    /// Messages that the broker has confirmed must survive.
    async fn crash(&self) -> Result<(), BoxError> {
        undeclared(Ability::Crash)
    }

    /// Restarts the broker with the same address and data, and returns once it responds.
    ///
    /// The rig's other methods must work again afterward. Required for [`Ability::Restart`] and [`Ability::Crash`].
    async fn start(&self) -> Result<(), BoxError> {
        undeclared(Ability::Restart)
    }

    /// Returns the address that another process passes to [`attach`](Self::attach) to use the same queue.
    ///
    /// Required for [`Ability::Processes`].
    fn address(&self) -> String {
        String::new()
    }

    /// Creates a rig for the existing queue at `address`, in a child process. Required for [`Ability::Processes`].
    #[allow(clippy::must_use_candidate)] // Futures are already `must_use`.
    async fn attach(address: &str) -> Result<Self, BoxError> {
        let _ = address;
        undeclared(Ability::Processes)
    }
}

fn undeclared<T>(ability: Ability) -> Result<T, BoxError> {
    Err(format!(
        "the rig does not implement `Ability::{ability:?}`: implement its methods, or return a reason from \
         `Rig::lacks`"
    )
    .into())
}

/// An optional feature of a [`Rig`] that some cases require.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Ability {
    /// Counting the messages left in the queue, with [`Rig::left`].
    Count,
    /// Deleting unread messages with [`Rig::trim`], on a broker whose positions then prove the loss.
    Trim,
    /// Deleting delivered messages with [`Rig::trim`], on a broker that then still shows that they were not acked.
    TrimPending,
    /// Keeping acked messages for a source that has no position yet, with [`Rig::remove_position`].
    History,
    /// Breaking connections, with [`Rig::cut`].
    Cut,
    /// Stopping and restarting the broker, with [`Rig::stop`] and [`Rig::start`].
    Restart,
    /// Killing and restarting the broker, with [`Rig::crash`] and [`Rig::start`].
    Crash,
    /// Consuming in a child process that can be killed, with [`Rig::address`] and [`Rig::attach`].
    Processes,
    /// Revoking the deliveries of a slow consumer, with [`Setup::ShortWindow`].
    ShortWindow,
}

/// The kind of broker and queue that a case requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Setup {
    /// Any broker. Other cases may use it at the same time.
    Shared,
    /// A shared broker with a queue that four consumers can share. A topic needs at least four partitions.
    SharedLoad,
    /// A broker that can hold a backlog of 2,000 messages without slowing down other cases.
    Backlog,
    /// A dedicated broker, because the case stops or kills it.
    OwnBroker,
    /// A queue with the shortest practical lease or settle window, declared in the source's [`Capabilities`].
    ShortWindow,
    /// A queue that is set up to [redeliver in order](Capabilities::redelivers_in_order), if the broker can do that.
    ///
    /// One inbox at a time reads it, with a prefetch of 64, or of 1 if [`Source::inspect`] says that order needs it.
    Ordered,
}
