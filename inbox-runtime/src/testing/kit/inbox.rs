//! `TestInbox`, the entry point of the test kit.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::Envelope;
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::message::{Published, TestOutcome};
use super::process::{Process, or_panic};
use super::setup::Setup;
use crate::brokers::memory::MemoryBroker;
use crate::builder::InboxBuilder;
use crate::db::{
    DueFilter, InboxDatabase, OutboxMessage, OutboxPosition, PublishOutcome, Round, Session,
};
use crate::observe::Monitor;
use crate::outbox::local;
use crate::routing::Route;

/// An inbox for tests, with an in-memory broker and a simulated clock.
///
/// It runs your handlers against a real database, through the same code as in production. See
/// [Testing](crate::guide::testing) in the guide.
///
/// The lifetime `'a` is that of the closure passed to [`start`](Self::start). To return a
/// `TestInbox<'static, Postgres>` from a helper function, use a `move` closure.
///
/// # Panics
///
/// The methods panic if the test cannot continue, for example because the configuration is invalid, the database is
/// unavailable, a table is missing, or a handler blocks its thread during a
/// [loan](https://docs.rs/inbox-lend/latest/inbox_lend/). A handler's failure does not panic, and is returned as a
/// [`TestOutcome`].
///
/// # Cancel safety
///
/// The methods that deliver messages, advance the clock or read the outbox are not cancel safe. Handlers run on a
/// separate thread, so they keep running if you drop a future. A dropped [`advance`](Self::advance) may have moved the
/// clock only part of the way, and a dropped [`published`](Self::published) may have marked messages as sent without
/// returning them. You can safely drop the futures of [`start`](Self::start) and [`outcome`](Self::outcome).
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")]
/// # mod example {
/// # use inbox_runtime::{Tx, inbox_handler};
/// use inbox_runtime::testing::{TestInbox, TestOutcome, message};
///
/// # #[inbox_handler(consumer = "billing")]
/// # async fn charge(_cents: i64, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> { Ok(()) }
/// # async fn run_sent(pool: sqlx::PgPool) {
/// let inbox = TestInbox::start(&pool, |builder| builder.register(charge::handler())).await;
/// assert_eq!(inbox.deliver(message("order-1", &4200)).await, TestOutcome::Processed);
/// assert_eq!(inbox.deliver(message("order-1", &4200)).await, TestOutcome::Duplicate);
/// # }
/// # }
/// ```
pub struct TestInbox<'a, Db: InboxDatabase> {
    // Declared first, so that the process stops before its tables are dropped.
    pub(super) process: Arc<Process<Db>>,
    pub(super) setup: Arc<Setup<'a, Db>>,
    pub(super) source: Option<String>,
}

impl<'a, Db: InboxDatabase> TestInbox<'a, Db> {
    /// Starts a test inbox on the database of `pool`. `configure` registers the handlers and their state.
    ///
    /// You can pass the function that configures your production inbox. The test inbox never connects to a broker: it
    /// replaces the sources with in-memory queues and does not run the relay. It also disables the circuit breaker and
    /// the purge.
    ///
    /// Each source still [reads](crate::adapter::Source::read) its messages as in production. For example, a Stripe
    /// endpoint takes the id and the type from the body, and drops the headers that it does not keep. Where it finds no
    /// id or type, those of the envelope stand in for the producer's. The kit does not apply a source's size limits or
    /// `skip_null_bodies`, and a Redis message needs a payload.
    ///
    /// The test inbox creates its own inbox tables and drops them when it is dropped, so it never sees other messages
    /// in a development database. Changes that handlers commit to your tables remain.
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

    /// Returns a handle to the same inbox that delivers messages from the named source.
    ///
    /// This is only necessary if a message matches handlers on more than one source.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// inbox.source("orders-eu").deliver(message("order-1", &4200)).await;
    /// # }
    /// ```
    #[must_use]
    pub fn source(&self, name: &str) -> Self {
        Self {
            process: Arc::clone(&self.process),
            setup: Arc::clone(&self.setup),
            source: Some(name.to_owned()),
        }
    }

    /// Delivers a message, runs its handlers, and returns the outcome.
    ///
    /// This also waits for handlers in stored mode. To run retries, call [`advance`](Self::advance).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, TestOutcome, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// let order = message("order-1", &4200).message_type("OrderPlaced");
    /// assert_eq!(inbox.deliver(order).await, TestOutcome::Processed);
    /// # }
    /// ```
    pub async fn deliver(&self, message: Envelope) -> TestOutcome {
        self.deliver_all([message]).await.swap_remove(0)
    }

    /// Delivers several messages together, and returns their outcomes in order. Use this to test batch handlers.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, TestOutcome, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// let outcomes = inbox.deliver_all([message("order-1", &4200), message("order-2", &150)]).await;
    /// assert_eq!(outcomes, [TestOutcome::Processed, TestOutcome::Processed]);
    /// # }
    /// ```
    pub async fn deliver_all(
        &self,
        messages: impl IntoIterator<Item = Envelope>,
    ) -> Vec<TestOutcome> {
        let (process, mut sent) = (&self.process, Vec::new());
        for message in messages {
            let route = process.route(self.source.as_deref(), &message).await;
            sent.push((process.outcomes(route, &message).await, route, message));
        }
        for (_, route, message) in &sent {
            process
                .broker
                .publish(&route.source, process.read(route, message));
        }
        self.run_sent(sent).await
    }

    /// Delivers the [local messages](crate::guide::local_messages) that are due in the outbox, as a relay would, and
    /// runs their handlers. Returns their outcomes, in the order in which they were published.
    ///
    /// The local messages that those handlers publish wait for the next call.
    ///
    /// # Panics
    ///
    /// Panics if a destination is not a consumer of this inbox with a local source, or if none of its handlers takes
    /// the message's type. In production, such a message would wait.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, TestOutcome, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// inbox.deliver(message("booking-1", &4200)).await;
    /// assert_eq!(inbox.deliver_local().await, [TestOutcome::Processed]);
    /// # }
    /// ```
    pub async fn deliver_local(&self) -> Vec<TestOutcome> {
        let (process, mut sent) = (&self.process, Vec::new());
        loop {
            let mut session = self.begin().await;
            let taken = self.take(&mut session, false).await;
            or_panic(session.roll_back().await);
            // The test's pool may have only one connection.
            session.release().await;
            let Some((round, messages)) = taken else {
                break;
            };
            for message in &messages {
                let envelope = envelope_of(message);
                let route = process.local_route(&message.destination, &envelope);
                sent.push((process.outcomes(route, &envelope).await, route, envelope));
            }
            let mut session = self.begin().await;
            let (outcomes, _) =
                or_panic(local::deliver(&process.cx, &mut session, &messages).await);
            for (_, outcome) in &outcomes {
                assert_eq!(
                    *outcome,
                    PublishOutcome::Sent,
                    "a local message was not stored"
                );
            }
            or_panic(session.outbox().record(&round, &outcomes).await);
            or_panic(session.commit().await);
            session.release().await;
        }
        self.run_sent(sent).await
    }

    /// Runs the handlers, and returns the outcome of each message. Each comes with its outcomes from before it was
    /// sent.
    async fn run_sent(
        &self,
        sent: Vec<(Vec<TestOutcome>, &Route<Db>, Envelope)>,
    ) -> Vec<TestOutcome> {
        let process = &self.process;
        process.work().await;
        process.note_unused_loan();
        let mut outcomes = Vec::new();
        for (before, route, message) in sent {
            outcomes.push(match process.outcome(route, &message).await {
                TestOutcome::Processed
                    if before.iter().all(|had| *had == TestOutcome::Processed) =>
                {
                    TestOutcome::Duplicate
                }
                outcome => outcome,
            });
        }
        outcomes
    }

    /// Returns the current outcome of a message that was delivered earlier.
    ///
    /// See [`advance`](Self::advance) for an example.
    pub async fn outcome(&self, message: &Envelope) -> TestOutcome {
        let route = self.process.route(self.source.as_deref(), message).await;
        self.process.outcome(route, message).await
    }

    /// Returns the names of the consumers that handle a message, sorted.
    ///
    /// Use this to catch a typo in a handler's `on` or `from` option.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// let order = message("order-1", &4200).message_type("OrderPlaced");
    /// assert_eq!(inbox.consumers_of(&order).await, ["billing", "shipping"]);
    /// # }
    /// ```
    pub async fn consumers_of(&self, message: &Envelope) -> Vec<&'static str> {
        let route = self.process.route(self.source.as_deref(), message).await;
        let Ok(received) = self.process.format(route, message).await else {
            return Vec::new();
        };
        let type_name = received.envelope().type_name();
        let subscribers = route.subscribers_of(type_name.as_deref());
        let mut consumers = Vec::from_iter(subscribers.map(|it| it.handler.spec.consumer));
        consumers.sort_unstable();
        consumers
    }

    /// Moves the inbox's clock forward without waiting, and runs each retry or delayed message as it becomes due.
    ///
    /// [Rate limits](InboxBuilder::rate_limit) follow this clock too. It works by backdating the inbox's rows, so real
    /// time also counts, and `now()` in your own SQL still returns the real time. No rows are purged.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::testing::{TestInbox, TestOutcome, message};
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// let order = message("order-1", &4200);
    /// assert!(matches!(inbox.deliver(order.clone()).await, TestOutcome::Failed(_)));
    ///
    /// inbox.advance(Duration::from_mins(5)).await;
    /// assert_eq!(inbox.outcome(&order).await, TestOutcome::Processed);
    /// # }
    /// ```
    pub async fn advance(&self, time: Duration) {
        self.process.advance(time).await;
    }

    /// Returns the outbox messages that a relay would have sent since the last call, and marks them as sent.
    ///
    /// That includes local messages, which then do not run. To run them, call [`deliver_local`](Self::deliver_local)
    /// first.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::TestInbox;
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: TestInbox<'_, Db>) {
    /// let published = inbox.published().await;
    /// assert_eq!(published[0].destination, "receipts");
    /// assert_eq!(published[0].json::<i64>(), 4200);
    /// # }
    /// ```
    pub async fn published(&self) -> Vec<Published> {
        let (mut session, mut published) = (self.begin().await, Vec::new());
        while let Some((round, messages)) = self.take(&mut session, true).await {
            let outcomes = Vec::from_iter(messages.iter().map(|it| (it.row, PublishOutcome::Sent)));
            or_panic(session.outbox().record(&round, &outcomes).await);
            published.extend(messages.into_iter().map(|message| Published {
                envelope: envelope_of(&message),
                destination: message.destination,
                is_local: message.is_local,
            }));
        }
        or_panic(session.commit().await);
        session.release().await;
        published
    }

    async fn begin(&self) -> Session<Db> {
        let cx = &self.process.cx;
        let mut session =
            or_panic(Session::open(&self.setup.pool, Arc::clone(&cx.session_config)).await);
        or_panic(session.begin(&cx.begin).await);
        session
    }

    /// Reads the next messages in the outbox, if there are any. Without a publisher, those are only the local ones.
    async fn take(
        &self,
        session: &mut Session<Db>,
        has_publisher: bool,
    ) -> Option<(Round, Vec<OutboxMessage>)> {
        let (mut rows, due) = (
            session.outbox().for_relay(has_publisher),
            DueFilter::default(),
        );
        let (round, mut messages) =
            or_panic(rows.take(OutboxPosition::default(), Some(&due), None).await);
        messages.truncate(messages.iter().take_while(|it| it.is_loaded).count());
        for message in &mut messages {
            message.find_tenant(self.process.cx.session_config.tenant_header());
        }
        (!messages.is_empty()).then_some((round, messages))
    }

    /// Returns a handle to this inbox's counters and health.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.process.cx.monitor.clone()
    }

    /// Returns the names of this inbox's tables, so that you can open an [`Admin`](crate::admin::Admin) on them.
    ///
    /// Messages that you replay run during the next call to [`advance`](Self::advance).
    #[must_use]
    pub fn tables(&self) -> Tables {
        self.setup.tables.get().cloned().unwrap_or_default()
    }
}

fn envelope_of(message: &OutboxMessage) -> Envelope {
    or_panic(message.envelope.clone().map_err(sqlx::Error::Protocol))
}

impl<Db: InboxDatabase> fmt::Debug for TestInbox<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestInbox")
            .field("tables", &self.setup.prefix)
            .field("monitor", &self.monitor())
            .finish_non_exhaustive()
    }
}
