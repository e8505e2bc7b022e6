//! An application's inbox in a test.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Envelope, Tables};
use sqlx::Pool;

use super::message::{Outcome, Published};
use super::process::{Process, or_panic};
use super::setup::Setup;
use crate::brokers::MemoryBroker;
use crate::config::InboxBuilder;
use crate::db::{InboxDatabase, PublishOutcome, Session};
use crate::observe::Monitor;

/// Your handlers on your database, behind the real path, with a broker in memory and a clock that the test moves.
///
/// The [guide](crate::guide::testing) has examples. The lifetime is that of what its configuration borrows; a function that
/// returns one gives a `move` closure, and writes `TestInbox<'static, Postgres>`.
///
/// # Panics
///
/// Every method does when the test cannot go on, and says why: the configuration is refused, the database is away, a
/// table that a handler needs is missing. What a handler makes of a message is an [`Outcome`].
pub struct TestInbox<'a, Db: InboxDatabase> {
    // In this order: the process ends before its tables go.
    process: Arc<Process<Db>>,
    pub(super) setup: Arc<Setup<'a, Db>>,
    pub(super) source: Option<String>,
}

impl<'a, Db: InboxDatabase> TestInbox<'a, Db> {
    /// Starts an inbox on the database of `pool`, as `configure` sets it up: `|inbox| inbox.register(charge::handler())`.
    ///
    /// That may be the function that configures production. Its sources become queues in memory, and its relay sends
    /// nothing; no broker is connected to. The inbox has tables of its own, which are dropped with it, so it sees nothing
    /// of what waits in a development database. What handlers commit to your tables stays.
    pub async fn start(
        pool: &Pool<Db>,
        configure: impl Fn(InboxBuilder<Db>) -> InboxBuilder<Db> + Send + Sync + 'a,
    ) -> Self {
        let setup = Setup::new(pool.clone(), Box::new(configure));
        Self {
            process: Arc::new(Process::start(&setup, MemoryBroker::new()).await),
            setup: Arc::new(setup),
            source: None,
        }
    }

    /// The same inbox, for messages from this source. Needed only if handlers of several sources take their type.
    #[must_use]
    pub fn source(&self, name: &str) -> Self {
        Self {
            process: Arc::clone(&self.process),
            setup: Arc::clone(&self.setup),
            source: Some(name.to_owned()),
        }
    }

    /// Takes a message through the path, also to a stored handler, and returns what became of it.
    pub async fn deliver(&self, message: Envelope) -> Outcome {
        self.deliver_all([message]).await.swap_remove(0)
    }

    /// The same for messages that are there at once, as a batch handler would find them.
    pub async fn deliver_all(&self, messages: impl IntoIterator<Item = Envelope>) -> Vec<Outcome> {
        let (process, mut sent) = (&self.process, Vec::new());
        for message in messages {
            let route = process.route(self.source.as_deref(), &message);
            sent.push((process.outcomes(route, &message).await, route, message));
        }
        for (_, route, message) in &sent {
            process.broker.publish(&route.source, message.clone());
        }
        process.work().await;
        let mut outcomes = Vec::new();
        for (before, route, message) in sent {
            outcomes.push(match process.outcome(route, &message).await {
                Outcome::Processed if before.iter().all(|had| *had == Outcome::Processed) => {
                    Outcome::Duplicate
                }
                outcome => outcome,
            });
        }
        outcomes
    }

    /// What has become of a message that was delivered, by now.
    pub async fn outcome(&self, message: &Envelope) -> Outcome {
        let route = self.process.route(self.source.as_deref(), message);
        self.process.outcome(route, message).await
    }

    /// The consumers that take a message, sorted by name. One that is missing here has a wrong `on` or `from`.
    #[must_use]
    pub fn consumers_of(&self, message: &Envelope) -> Vec<&'static str> {
        let route = self.process.route(self.source.as_deref(), message);
        let type_name = message.type_name();
        let subscribers = route.subscribers_of(type_name.as_deref());
        let mut consumers = Vec::from_iter(subscribers.map(|it| it.handler.spec.consumer));
        consumers.sort_unstable();
        consumers
    }

    /// Lets `time` pass at once for all that waits. Retries happen as they would, each when its delay is over.
    ///
    /// It does that by making the inbox's rows older, so `now()` in your own SQL stays the real time. Nothing is purged.
    pub async fn advance(&self, time: Duration) {
        self.process.advance(time).await;
    }

    /// Takes from the outbox what a relay would have sent since the last call.
    pub async fn published(&self) -> Vec<Published> {
        let (cx, mut published) = (&self.process.cx, Vec::new());
        let mut session =
            or_panic(Session::open(&self.setup.pool, Arc::clone(&cx.session_config)).await);
        or_panic(session.begin(&cx.begin).await);
        while let (round, messages) = or_panic(session.outbox().take(true).await)
            && !messages.is_empty()
        {
            let fates = Vec::from_iter(
                messages
                    .iter()
                    .map(|message| (message.row, PublishOutcome::Sent)),
            );
            or_panic(session.outbox().record(&round, &fates).await);
            published.extend(messages.into_iter().map(|message| Published {
                destination: message.destination,
                envelope: or_panic(message.envelope),
            }));
        }
        or_panic(session.commit().await);
        session.release().await;
        published
    }

    /// The counts of each consumer.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.process.cx.monitor.clone()
    }

    /// Its tables, to open an [`Admin`](crate::Admin) on. What is replayed runs with the next
    /// [`advance`](Self::advance).
    #[must_use]
    pub fn tables(&self) -> Tables {
        self.setup.tables.get().cloned().unwrap_or_default()
    }
}

impl<Db: InboxDatabase> fmt::Debug for TestInbox<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestInbox")
            .field("tables", &self.setup.prefix)
            .field("monitor", &self.monitor())
            .finish_non_exhaustive()
    }
}
