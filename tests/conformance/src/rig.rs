//! What an adapter's tests provide to the suite: a queue, and control over its broker.

use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::adapter::{Capabilities, Source};
use inbox_runtime::{BoxError, Envelope};

/// A new, empty queue (topic, stream) on a broker, and what a test can do to both.
///
/// The suite makes one for each case. What the broker, or the rig, cannot do is declared in [`lacks`](Self::lacks); the
/// cases that need it are then reported as not applying, with that reason. An error of any method fails the case.
///
/// Where the source's [`Peer`](inbox_runtime::adapter::Peer) is a sender, the rig is that sender: it keeps what is published, and sends
/// it until it is accepted or [refused](Self::refused). No case relies on the order of arrival, unless acks do.
#[async_trait]
pub trait Rig: Sized + Send + Sync + 'static {
    /// The adapter's source.
    type Source: Source;

    /// How long a case waits for something that has to happen.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Why this rig lacks `ability`, as a sentence for the report; `None` if it has it.
    fn lacks(ability: Ability) -> Option<&'static str>;

    /// Makes an empty queue, one that nobody else uses.
    async fn fresh(setup: Setup) -> Result<Self, BoxError>;

    /// The capabilities of a source with this setup, which decide whether a case applies. Override it where
    /// [`fresh`](Self::fresh) is expensive.
    #[allow(clippy::must_use_candidate)] // A future has to be used anyway.
    async fn capabilities(setup: Setup) -> Result<Capabilities, BoxError> {
        Ok(Self::fresh(setup).await?.source().capabilities())
    }

    /// The queue as a source. Several may consume it at a time, as several instances of one application do.
    fn source(&self) -> Self::Source;

    /// Publishes messages in their order, and returns when the broker has them.
    ///
    /// An [`Envelope::id`] goes where the source looks for ids first. One that the broker cannot carry is an error.
    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError>;

    /// How many messages the queue holds that were not settled, delivered or not. The suite asks when it has dropped its
    /// assignments, and asks again for a while when the answer is not what it waits for. [`Ability::Count`]
    async fn left(&self) -> Result<u64, BoxError> {
        undeclared(Ability::Count)
    }

    /// How many messages the sender gave up because the source called them invalid. A broker is never told so.
    fn refused(&self) -> u64 {
        0
    }

    /// Breaks the connections of the sources, from outside: the server closes them, or a proxy does. Sources can connect
    /// again. [`Ability::Cut`]
    async fn cut(&self) -> Result<(), BoxError> {
        undeclared(Ability::Cut)
    }

    /// Stops a broker of [`Setup::OwnBroker`] in an orderly way. [`Ability::Restart`]
    async fn stop(&self) -> Result<(), BoxError> {
        undeclared(Ability::Restart)
    }

    /// Kills a broker of [`Setup::OwnBroker`]; what it confirmed is on its disk. [`Ability::Crash`]
    async fn crash(&self) -> Result<(), BoxError> {
        undeclared(Ability::Crash)
    }

    /// Starts the broker again, at the same address and with the same data, and returns when it answers. What the rig
    /// itself needs of the broker works again. [`Ability::Restart`], [`Ability::Crash`]
    async fn start(&self) -> Result<(), BoxError> {
        undeclared(Ability::Restart)
    }

    /// What another process needs to [`attach`](Self::attach) to the same queue. [`Ability::Processes`]
    fn address(&self) -> String {
        String::new()
    }

    /// The queue at `address`, in another process. [`Ability::Processes`]
    #[allow(clippy::must_use_candidate)] // A future has to be used anyway.
    async fn attach(address: &str) -> Result<Self, BoxError> {
        let _ = address;
        undeclared(Ability::Processes)
    }
}

fn undeclared<T>(ability: Ability) -> Result<T, BoxError> {
    Err(format!(
        "the rig has no {ability:?}: implement its methods, or return the reason from `Rig::lacks`"
    )
    .into())
}

/// What a case wants to do to a queue or a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Ability {
    /// Counting what is left: [`Rig::left`].
    Count,
    /// Breaking connections: [`Rig::cut`].
    Cut,
    /// Stopping the broker and starting it again: [`Rig::stop`], [`Rig::start`].
    Restart,
    /// Killing the broker and starting it again: [`Rig::crash`], [`Rig::start`].
    Crash,
    /// Consuming in another process, to be killed: [`Rig::address`], [`Rig::attach`].
    Processes,
    /// Taking a delivery away from a consumer that is slow: [`Setup::ShortWindow`].
    ShortWindow,
}

/// The broker that a case wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Setup {
    /// Any; others may use it at the same time.
    Shared,
    /// The same, with a queue whose load four consumers can share: a topic has at least as many partitions.
    SharedLoad,
    /// Any, unless a backlog of 10,000 messages would slow it down for others.
    Backlog,
    /// One that only this case uses, because it stops or kills it.
    OwnBroker,
    /// One with the shortest practical lease or settle window, which the source states in its [`Capabilities`].
    ShortWindow,
}
