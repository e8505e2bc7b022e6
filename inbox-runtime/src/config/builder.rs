//! Everything that an application can set.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::{HandlerOn, Publisher, Requirements, SharedState, Source, Tables};
use sqlx::Pool;

use super::build::{BuildError, build};
use super::values::{Candidate, Config};
use crate::db::InboxDatabase;
use crate::inbox::Inbox;
use crate::observe::{Propagator, Traces};
use crate::settings::{CircuitBreaker, RelayPolicy, Retention, RetryPolicy};

impl<Db: InboxDatabase> Inbox<Db> {
    /// Starts the configuration of an inbox on the database of `pool`.
    ///
    /// The pool stays the application's: workers take a connection while they have messages and return it,
    /// reset, when they idle or a tenth of its `max_lifetime` has passed. It must be large enough for the concurrency and one
    /// more, and two more with a stored handler, and one more with a relay.
    ///
    /// On PostgreSQL every message begins with the session as the pool made it: settings and role that a handler
    /// changed are reset to what the pool's connection options and `after_connect` had set. Settings with a dot in
    /// their name (`app.tenant`) are not listed by the server, so give those as connection options
    /// ([`PgConnectOptions::options`](https://docs.rs/sqlx/0.9/sqlx/postgres/struct.PgConnectOptions.html#method.options)),
    /// which survive every reset.
    pub fn builder(pool: Pool<Db>) -> InboxBuilder<Db> {
        InboxBuilder {
            config: Config::new(pool),
        }
    }
}

/// The configuration of an [`Inbox`]. [`InboxBuilder::build`] checks all of it.
#[must_use = "nothing is checked or run before `.build()`"]
pub struct InboxBuilder<Db: InboxDatabase> {
    pub(super) config: Config<Db>,
}

impl<Db: InboxDatabase> InboxBuilder<Db> {
    /// Adds a source under a name, by which handlers can choose it (`from = "orders"`) and which is stored with
    /// its dead letters.
    pub fn source(mut self, name: impl Into<String>, source: impl Source) -> Self {
        self.config.sources.push((name.into(), Box::new(source)));
        self
    }

    /// Puts `scope/` in front of every id of a source, for sources whose producers make their ids without
    /// knowing of each other. The scope becomes part of the stored id: changing it makes every message new.
    pub fn id_scope(mut self, source: impl Into<String>, scope: impl Into<String>) -> Self {
        self.config.id_scopes.push((source.into(), scope.into()));
        self
    }

    /// Declares that an id means the same message in all of these sources. Do not also give them an
    /// [`id_scope`](Self::id_scope).
    pub fn shared_id_space<S: Into<String>>(
        mut self,
        sources: impl IntoIterator<Item = S>,
    ) -> Self {
        self.config
            .shared_id_spaces
            .push(sources.into_iter().map(Into::into).collect());
        self
    }

    /// Registers a handler: `.register(charge::handler())`.
    pub fn register<H: HandlerOn<Db>>(mut self, handler: H) -> Self {
        let mut requirements = Requirements::default();
        handler.requirements(&mut requirements);
        self.config.handlers.push(Candidate {
            spec: handler.spec(),
            requirements,
            handler: Box::new(handler),
        });
        self
    }

    /// Sends what transactions have [published](crate::guide::outbox) to the broker of `publisher`.
    ///
    /// Any number of processes may have a relay on one outbox, all to the same broker. A service that only sends has a
    /// relay, and neither sources nor handlers.
    pub fn relay(mut self, publisher: impl Publisher + 'static) -> Self {
        self.config.publishers.push(Arc::new(publisher));
        self
    }

    /// Sets when the relay sets a message aside, and what that means for its key.
    pub const fn relay_policy(mut self, policy: RelayPolicy) -> Self {
        self.config.settings.relay = policy;
        self
    }

    /// Gives handlers a value that they take as `State<T>`; one value per type.
    pub fn state<T: SharedState>(mut self, value: T) -> Self {
        if !self.config.state.insert(value) {
            self.config.repeated_state.push(std::any::type_name::<T>());
        }
        self
    }

    /// Acknowledges messages of these types instead of dead-lettering them when no handler takes them.
    pub fn ignore<S: Into<String>>(mut self, types: impl IntoIterator<Item = S>) -> Self {
        self.config
            .ignored
            .extend(types.into_iter().map(Into::into));
        self
    }

    /// Sets schema and names of the tables.
    pub fn tables(mut self, tables: Tables) -> Self {
        self.config.tables = tables;
        self
    }

    /// Runs the migrations in [`InboxBuilder::build`].
    pub const fn migrate_on_start(mut self) -> Self {
        self.config.migrate = true;
        self
    }

    /// How many messages are processed at once (default 4; SQLite: 1, and no more). Each takes a connection of
    /// the pool while it has work.
    pub const fn concurrency(mut self, workers: usize) -> Self {
        self.config.concurrency = Some(workers);
        self
    }

    /// How many of the workers one consumer may have at once, from 1 to the [concurrency](Self::concurrency). The
    /// default is all but one if there are other consumers, so that a slow one does not stop them. Stored consumers
    /// together leave one to the inline ones.
    ///
    /// Inline consumers of one source still share its [prefetch](Self::prefetch), so none gets further ahead of the slowest.
    pub fn consumer_concurrency(mut self, consumer: impl Into<String>, workers: usize) -> Self {
        self.config
            .consumer_concurrency
            .insert(consumer.into(), workers);
        self
    }

    /// How many messages of one handler may share a transaction. The default is 16 for messages with an ordering key
    /// (the handler's `order_by`, or the key of a source that orders by it) and with a concurrency of 1, and else 1,
    /// which means that none do.
    ///
    /// A shared commit is what makes many small messages fast. Messages share one only when they wait anyway, none
    /// waits for others to come. When a shared transaction fails, each of its messages is tried alone, so what a
    /// handler does outside of its transaction can happen once more. For the 200 messages after a failure each has a
    /// savepoint, so that the next one that fails is rolled back alone.
    ///
    /// What a handler sets for its transaction (`SET LOCAL`, `set_config(.., true)`, `SET ROLE`, temporary tables) is
    /// there for the messages behind it in the same transaction as well. A handler that sets something, the tenant of
    /// row-level security for example, sets it for every message before it does anything else, or has
    /// `own_transaction = true`.
    ///
    /// With several workers, transactions that change many rows in the order of their messages meet in the rows that
    /// they have in common: then they wait for each other, or end in a deadlock, which costs a second. An ordering key
    /// that says which rows a message changes (`order_by = "payload:/account"`) keeps them apart: messages with the
    /// same key go to the same worker. Without one, raise this only where messages that are in work at the same time
    /// seldom touch the same rows.
    pub const fn messages_per_transaction(mut self, messages: usize) -> Self {
        self.config.messages_per_transaction = Some(messages);
        self
    }

    /// How many unsettled deliveries each source may have. The default is twice as many as can be in work, and at most
    /// 4,096 or two batches: the concurrency times [`messages_per_transaction`](Self::messages_per_transaction), or
    /// times the largest batch of a handler.
    pub const fn prefetch(mut self, deliveries: usize) -> Self {
        self.config.prefetch = Some(deliveries);
        self
    }

    /// How long a claim waits for a copy of the message that another process has in work (default 5 s). After
    /// that the delivery is tried again later; it counts nothing.
    pub const fn claim_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.claim_timeout = timeout;
        self
    }

    /// How long a COMMIT may take before its outcome counts as unknown (default 30 s).
    pub const fn commit_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.commit_timeout = timeout;
        self
    }

    /// Sets how long shutdown waits for running handlers before rolling them back. Defaults to 25 seconds.
    pub const fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.shutdown_timeout = timeout;
        self
    }

    /// How long the messages that a process has taken from the database stay its own without a sign of life (default
    /// 30 s, at least 1 s). Leases are renewed three times in that time, so a handler may take much longer. After a crash
    /// the messages are tried again when it has passed.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.config.settings.lease = lease;
        self
    }

    /// Lets processes tell each other at once of messages that they have [stored](crate::guide::stored_mode) or
    /// [published](crate::guide::outbox), with PostgreSQL's LISTEN and NOTIFY. Give it to those that write and to those that
    /// process or relay; polling goes on.
    ///
    /// It costs each process a connection beside its pool, and each commit that writes one notification. PostgreSQL
    /// lets only one such commit finish at a time. Not behind a pooler in transaction mode.
    pub const fn listen_notify(mut self) -> Self {
        self.config.settings.listen_notify = true;
        self
    }

    /// How often the database is asked for stored, parked and replayed messages that are due, and for those in the
    /// outbox (default 1 s). What this process itself has stored, parked or published does not wait for that.
    pub const fn poll_interval(mut self, interval: Duration) -> Self {
        self.config.settings.poll_interval = interval;
        self
    }

    /// Lets commits not wait for the disk while more messages wait, and acks their messages after the next commit
    /// that does (PostgreSQL only). For slow disks: as fast as `synchronous_commit = off`, without its loss.
    ///
    /// A worker acks in groups of up to 64, at the latest when it has no more messages, or with the first commit 50 ms
    /// after the first of the group. A crash of the server before that takes back effect and claim together, and the
    /// redelivery does both again: no message is lost or applied twice.
    ///
    /// A transaction that has published always waits for the disk, so that no message goes out for what a crash takes
    /// back. Publish through `Tx` or its `savepoint()`: what sqlx's nested `begin()` publishes is not noticed.
    ///
    /// What it weakens: other sessions can see an effect that a crash then takes back until the redelivery. What they
    /// do by it (a mail, a message sent by something else) is not taken back. And the processes of one consumer must
    /// all have this option, or none: one without it acks a duplicate whose original may not be durable yet.
    ///
    /// Not behind a pooler that gives each transaction another server session (PgBouncer's transaction mode): the
    /// session that committed must be the one that flushes, and a flush elsewhere is refused.
    pub const fn ack_after_flush(mut self) -> Self {
        self.config.settings.ack_after_flush = true;
        self
    }

    /// States that a pooler in transaction mode stands between (PostgreSQL only): each transaction may have another
    /// session of the server. `build()` refuses such a pooler without this.
    ///
    /// PgBouncer needs these settings, so that nothing which a handler, the driver or the inbox leaves in a session of
    /// the server reaches the next transaction in it:
    ///
    /// ```ini
    /// pool_mode = transaction
    /// server_reset_query = DISCARD ALL
    /// server_reset_query_always = 1
    /// ignore_startup_parameters = extra_float_digits
    /// ```
    ///
    /// and the inbox's pool needs
    /// [`statement_cache_capacity(0)`](https://docs.rs/sqlx/0.9/sqlx/postgres/struct.PgConnectOptions.html#method.statement_cache_capacity).
    /// Migrations run over a direct connection: they lock a session. Of what is done with this pool outside of handlers,
    /// statements with parameters need a transaction.
    ///
    /// What it costs: statements are prepared anew for each transaction, and claims have a round trip of their own. And
    /// what a handler does after it ended our transaction itself is durable. After a raw COMMIT the message becomes
    /// a dead letter (`handler_committed`); after a raw ROLLBACK it is retried, and those writes are repeated.
    pub const fn behind_transaction_pooler(mut self) -> Self {
        self.config.settings.behind_pooler = true;
        self
    }

    /// Sets the retry delays and limits. A handler's own `retry(first = .., max_delay = ..)` takes precedence.
    pub const fn retry(mut self, policy: RetryPolicy) -> Self {
        self.config.settings.retry = policy;
        self
    }

    /// Sets how long finished rows are kept, and how they are purged.
    ///
    /// A [`Duration`] sets only how long processed messages are remembered, which defaults to 15 days. **A message that
    /// is delivered again after that time is processed again.** [`Retention`] has the other settings.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::{InboxBuilder, InboxDatabase};
    /// # fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>) {
    /// let builder = builder.retention(Duration::from_hours(30 * 24));
    /// # }
    /// ```
    pub fn retention(mut self, retention: impl Into<Retention>) -> Self {
        self.config.settings.retention = retention.into();
        self
    }

    /// Declares for how long a source can deliver a message again, even after an ack.
    ///
    /// Include manual redeliveries, such as replaying a dead-letter queue or resetting offsets. If the adapter also
    /// reports a window, the longer one applies. RabbitMQ reports none. [`build`](Self::build) fails unless the
    /// [retention](Self::retention) is at least an hour longer than the window.
    pub fn redelivery_window(mut self, source: impl Into<String>, window: Duration) -> Self {
        self.config.redelivery_windows.push((source.into(), window));
        self
    }

    /// Configures the [`CircuitBreaker`], or switches it off with `None`.
    ///
    /// By default, it opens after 10 permanent failures in a row, and then tries one new message per second.
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.config.settings.breaker = breaker.into();
        self
    }

    /// Keeps a message as a dead letter with the reason `collision` when another one with another payload was processed
    /// under its id. The claim of the processed one stays. Without this (the default) it is a duplicate like any other,
    /// and an error is logged.
    ///
    /// Leave it off where honest retries differ in their bytes: producers that serialise a message anew for each send,
    /// webhooks with a counter of pending deliveries, SNS envelopes, gzip with the time in its header (payloads are
    /// not inflated for this). Payloads are compared by the hash that the claim stored; a claim without one, or with one
    /// of another algorithm, is compared with nothing.
    ///
    /// Such an entry is replayed only by
    /// [`force_replay`](crate::admin::DeadLetters::force_replay).
    pub const fn dead_letter_collisions(mut self) -> Self {
        self.config.settings.dead_letter_collisions = true;
        self
    }

    /// Continues the [trace](crate::guide::monitoring#traces) that a message's `traceparent` names. Without this the header is
    /// only passed on to what its handler publishes.
    pub fn propagator(mut self, propagator: impl Propagator) -> Self {
        self.config.traces = Traces(Some(Arc::new(propagator)));
        self
    }

    /// Sets how often this process writes its counters and health to `inbox_reports`, for the
    /// [CLI and the dashboard](crate::guide::operating). Defaults to 5 seconds; from 100 milliseconds to 1 minute.
    ///
    /// With `None`, operators do not see this process, and it exports no table metrics. Processing is not affected.
    pub fn report_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.config.settings.report_interval = interval.into();
        self
    }

    /// Starts shared transactions at their full size, which makes this crate's own tests deterministic.
    #[doc(hidden)]
    #[cfg(feature = "testing")]
    pub const fn skip_slow_start(mut self) -> Self {
        self.config.skip_slow_start = true;
        self
    }

    /// Calls `hook` at each fail point of the path with the message id.
    #[cfg(feature = "testing")]
    pub fn on_fail_point(
        mut self,
        hook: impl Fn(crate::observe::FailPoint, &str) + Send + Sync + 'static,
    ) -> Self {
        self.config.hook = crate::observe::FailPointHook::new(hook);
        self
    }

    /// Returns the consumers, their subscriptions and their id rules as text, for a snapshot test.
    ///
    /// Renaming a consumer or changing an id rule makes every message new to that consumer, so a redelivery would be
    /// applied twice. Dropping a subscription makes it miss messages. A [snapshot test](crate::guide::testing#the-manifest)
    /// shows these changes in code review.
    ///
    /// The text has one line per subscription. It is sorted, contains no Rust paths, and needs no connection to the
    /// database or a broker. `id` lists the places that may hold a message's id, in the order in which they are tried.
    /// `*` matches any value.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{InboxBuilder, InboxDatabase};
    /// # fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>) {
    /// assert_eq!(
    ///     builder.manifest(),
    ///     "consumer=audit source=orders type=* id=cloudevents,property scope=eu\n\
    ///      consumer=billing source=orders type=OrderPlaced id=payload:/order_id scope=eu\n",
    /// );
    /// # }
    /// ```
    #[must_use]
    pub fn manifest(&self) -> String {
        let entries = self.config.routing_table().into_iter();
        entries.map(|entry| entry.to_string() + "\n").collect()
    }

    /// Validates the configuration, writes the [consumer records](crate::guide::operating#consumer-records), and
    /// creates the inbox. No message is consumed until [`Inbox::run_until`].
    ///
    /// # Errors
    ///
    /// Returns a [`BuildError`] that lists every problem, such as overlapping handlers, missing state, unknown sources,
    /// broker-assigned ids, missing tables, or settings that break the guarantee. Settings that only weaken durability
    /// are logged as warnings.
    pub async fn build(self) -> Result<Inbox<Db>, BuildError> {
        self.build_boxed().await
    }

    #[inline(never)] // See `precompiled`.
    pub(crate) fn build_boxed(self) -> BoxFuture<'static, Result<Inbox<Db>, BuildError>> {
        Box::pin(build(self.config))
    }
}

impl<Db: InboxDatabase> fmt::Debug for InboxBuilder<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let handlers: Vec<_> = self.config.specs().map(|spec| spec.name).collect();
        let sources: Vec<_> = self.config.source_names().collect();
        f.debug_struct("InboxBuilder")
            .field("handlers", &handlers)
            .field("sources", &sources)
            .finish_non_exhaustive()
    }
}
