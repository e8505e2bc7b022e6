//! The builder, with every setting that an application can change.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::__internal::HandlerOn;
use inbox_core::Place;
use inbox_core::adapter::Publisher;
use inbox_core::extract::{Requirements, SharedState};
use inbox_core::handler::ErrorAction;
use inbox_core::middleware::Middleware;
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::build::{BuildError, build};
use super::loaded::InboxSettings;
use super::values::{Candidate, Config};
use crate::db::InboxDatabase;
use crate::inbox::Inbox;
use crate::observe::{Propagator, Traces};
use crate::one_or_many::OneOrMany;
use crate::settings::{
    CircuitBreaker, Durability, IntoSourceConfig, Rate, RelayPolicy, Retention, RetryPolicy,
};

impl<Db: InboxDatabase> Inbox<Db> {
    /// Returns a builder for an inbox that uses the database of `pool`.
    ///
    /// The pool needs one connection for each [worker](InboxBuilder::concurrency) and one for maintenance. Add two if
    /// any handler uses stored mode, and one for a [relay](InboxBuilder::relay).
    ///
    /// Your application can keep using the pool. Steps and [`process`](Self::process) share the workers' connections,
    /// and take at most half of those beyond this minimum, rounded up. One of these is reserved for steps, which
    /// otherwise wait for a handler's transaction to end. A connection returns to the pool when it has been idle for
    /// 5 seconds, or after a tenth of the pool's `max_lifetime`. If the pool's `after_release` or `before_acquire`
    /// runs SQL, it returns after each message.
    ///
    /// Handlers see the settings from the pool's `after_connect`, and returned connections keep them. As with any use
    /// of the pool, a handler's own changes to its session stay on the connection. See
    /// [Session state](crate::guide::databases#session-state).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "postgres")]
    /// # async fn example() -> sqlx::Result<()> {
    /// let pool = sqlx::PgPool::connect("postgres://localhost/shop").await?;
    /// let builder = inbox_runtime::Inbox::builder(pool);
    /// # Ok(()) }
    /// ```
    pub fn builder(pool: Pool<Db>) -> InboxBuilder<Db> {
        InboxBuilder {
            config: Config::new(pool),
        }
    }
}

/// A builder for an [`Inbox`], created by [`Inbox::builder`].
///
/// Add [sources](Self::source) and [handlers](Self::register), then call [`build`](Self::build). The other methods are
/// optional. None of them validates its arguments; `build` reports all invalid values together. There is a [table of
/// all settings](crate::config).
///
/// # Examples
///
/// ```
/// # #[cfg(all(feature = "postgres", feature = "rabbitmq"))]
/// # mod example {
/// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
/// # use inbox_runtime::config::BuildError;
/// # use inbox_runtime::{Inbox, Tx, inbox_handler};
/// # #[inbox_handler(consumer = "billing")]
/// # async fn charge(_cents: i64, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> { Ok(()) }
/// # async fn run(pool: sqlx::PgPool) -> Result<(), BuildError> {
/// let inbox = Inbox::builder(pool)
///     .source("orders", RabbitMq::new("amqp://localhost").queue("orders"))
///     .register(charge::handler())
///     .concurrency(8)
///     .build()
///     .await?;
/// # Ok(()) }
/// # }
/// ```
#[must_use = "a builder does nothing until you call `.build()`"]
pub struct InboxBuilder<Db: InboxDatabase> {
    pub(super) config: Config<Db>,
}

impl<Db: InboxDatabase> InboxBuilder<Db> {
    /// Adds a source of messages, such as a queue or a topic. See [`brokers`](crate::brokers) for the available
    /// sources.
    ///
    /// The name must be unique. Handlers select the source with `from = "name"`, and dead letters record it. To change
    /// how its messages are identified or read, wrap the source in a [`SourceConfig`](crate::SourceConfig).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "rabbitmq")]
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let builder = builder.source("orders", broker.queue("shop.orders"));
    /// # }
    /// ```
    pub fn source(mut self, name: impl Into<String>, source: impl IntoSourceConfig) -> Self {
        self.config
            .sources
            .push((name.into(), source.into_source_config()));
        self
    }

    /// Reads each message's [tenant](crate::guide::tenants) from `place`. By default, messages have no tenant.
    ///
    /// Message ids, ordering keys and idempotency keys then apply within a tenant, and no handler's transaction mixes
    /// tenants. Handlers can take a [`Tenant`](crate::extract::Tenant), and published messages inherit it. A message
    /// without a valid tenant is dead-lettered.
    ///
    /// The place is read after the source's transform. A source can [override it](crate::SourceConfig::tenant).
    ///
    /// **The tenant is part of the stored id,** so `build()` rejects a change until [an operator accepts
    /// it](crate::guide::deploying#consumer-records).
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.tenant("header:x-tenant");
    /// # }
    /// ```
    pub fn tenant(mut self, place: impl Into<Place>) -> Self {
        self.config.tenant = Some(place.into());
        self
    }

    /// Declares that equal ids from these sources identify the same message.
    ///
    /// A consumer that reads several sources needs either this declaration or a [scope](crate::SourceConfig::id_scope)
    /// for each source but one. The declaration changes no id, so `build()` fails if their scopes differ.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// // During a migration, the producer sends each order through both brokers.
    /// let builder = builder.shared_id_space(["orders-rabbitmq", "orders-kafka"]);
    /// # }
    /// ```
    pub fn shared_id_space<Form>(mut self, sources: impl OneOrMany<String, Form>) -> Self {
        let sources = sources.into_vec().into_iter().collect();
        self.config.shared_id_spaces.push(sources);
        self
    }

    /// Registers a handler.
    ///
    /// For a function `charge` with the [`#[inbox_handler]`](macro@crate::inbox_handler) attribute, pass
    /// `charge::handler()`. `build()` fails if two handlers of the same consumer match the same message.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "postgres")]
    /// # mod example {
    /// # use inbox_runtime::{InboxBuilder, Tx, inbox_handler};
    /// # use sqlx::Postgres;
    /// #[inbox_handler(consumer = "billing")]
    /// async fn charge(cents: i64, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    ///     sqlx::query("INSERT INTO charges VALUES ($1)").bind(cents).execute(&mut *tx).await?;
    ///     Ok(())
    /// }
    ///
    /// # fn run(builder: InboxBuilder<Postgres>) {
    /// let builder = builder.register(charge::handler());
    /// # }
    /// # }
    /// ```
    pub fn register<H: HandlerOn<Db>>(mut self, handler: H) -> Self {
        let mut requirements = Requirements::default();
        handler.requirements(&mut requirements);
        self.config.handlers.push(Candidate {
            spec: handler.spec(),
            requirements,
            hooks: handler.hooks(),
            handler: Box::new(handler),
        });
        self
    }

    /// Adds middleware, which runs around every handler, inside its transaction.
    ///
    /// The middleware that is added first is the outermost. It also applies to handlers that were registered earlier.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::middleware::{Handled, HandlerCall};
    /// # use inbox_runtime::{HandlerError, InboxBuilder};
    /// # use sqlx::Postgres;
    /// async fn as_app(mut call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
    ///     sqlx::query("SET LOCAL ROLE app").execute(call.tx()).await?;
    ///     call.run().await
    /// }
    ///
    /// # fn example(builder: InboxBuilder<Postgres>) {
    /// let builder = builder.middleware(as_app);
    /// # }
    /// ```
    ///
    #[doc = include_str!("../../docs/guide-links.md")]
    #[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../docs/reference/middleware.md"))]
    pub fn middleware(mut self, middleware: impl Middleware<Db>) -> Self {
        self.config.middleware.push(Arc::new(middleware));
        self
    }

    /// Sets how the inbox treats errors of the type `E` from handlers and middleware. By default, they are retried.
    ///
    /// Call it once for each error type. The outermost error in the `source()` chain that has a classifier decides. An
    /// explicit choice such as [`HandlerError::reject`](crate::HandlerError::reject) takes precedence, and so does a
    /// database outage or conflict.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::handler::ErrorAction;
    /// # use inbox_runtime::InboxBuilder;
    /// #[derive(Debug, thiserror::Error)]
    /// enum OrderError {
    ///     #[error("the account is closed")]
    ///     Closed,
    ///     #[error(transparent)]
    ///     Database(#[from] sqlx::Error),
    /// }
    ///
    /// # fn example(builder: InboxBuilder<sqlx::Postgres>) {
    /// let builder = builder.classify(|error: &OrderError| match error {
    ///     OrderError::Closed => ErrorAction::Reject,
    ///     OrderError::Database(_) => ErrorAction::Retry,
    /// });
    /// # }
    /// ```
    pub fn classify<E: std::error::Error + 'static>(
        mut self,
        classifier: impl Fn(&E) -> ErrorAction + Send + Sync + 'static,
    ) -> Self {
        self.config.classifiers.add(classifier);
        self
    }

    /// Copies these headers from the message being handled to every message that its handler publishes.
    ///
    /// Names are case-insensitive. A header that the handler sets is kept. A batch handler must name the cause of each
    /// message with `caused_by`. The correlation id, the trace context and the tenant are always propagated.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(builder: inbox_runtime::InboxBuilder<sqlx::Postgres>) {
    /// let builder = builder.propagate_headers(["x-locale", "x-user"]);
    /// # }
    /// ```
    pub fn propagate_headers<Form>(mut self, names: impl OneOrMany<String, Form>) -> Self {
        self.config.propagated_headers.extend(names.into_vec());
        self
    }

    /// Adds a relay, which sends the messages in the [outbox](crate::guide::outbox) through `publisher`.
    ///
    /// An inbox can have one relay. Any number of processes can relay the same outbox, but `build()` fails if the
    /// outbox belongs to [another broker](Self::broker_name). A service that only sends messages needs a relay,
    /// but no sources or handlers.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "rabbitmq")]
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let builder = builder.relay(broker.publisher());
    /// # }
    /// ```
    pub fn relay(mut self, publisher: impl Publisher + 'static) -> Self {
        self.config.publishers.push(Arc::new(publisher));
        self
    }

    /// Names the relay's broker, so that the outbox recognizes it at any address.
    ///
    /// By default, the outbox records the broker's [address](Publisher::broker_name). That cannot tell apart two
    /// brokers that use `from_provider`, or two SQS accounts in one region. Give each broker and each virtual host its
    /// own name, because the address is no longer compared.
    ///
    /// An existing outbox adopts the name from the first relay whose address it knows, so set the name before you
    /// change the address. After that, [`build`](Self::build) fails for any other name until an operator
    /// [accepts it](crate::admin::Outbox::accept_broker). It also fails if the name is blank.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.broker_name("payments-eu");
    /// # }
    /// ```
    pub fn broker_name(mut self, name: impl Into<String>) -> Self {
        self.config.broker_name = Some(name.into());
        self
    }

    /// Sets when the relay dead-letters a message, and whether that blocks the message's ordering key.
    ///
    /// By default, an unroutable message is retried for 1 hour, and a dead letter blocks its key.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::outbox::RelayPolicy;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let policy = RelayPolicy::default().unroutable_for(Duration::from_mins(10));
    /// let builder = builder.relay_policy(policy);
    /// # }
    /// ```
    pub const fn relay_policy(mut self, policy: RelayPolicy) -> Self {
        self.config.settings.relay = policy;
        self
    }

    /// Provides a value to handlers that take a [`State<T>`](crate::State) parameter.
    ///
    /// Each call of a handler gets a clone, so wrap large or mutable values in an [`Arc`]. You can provide one value of
    /// each type. [`build`](Self::build) fails if a type is provided twice, or if a handler needs one that is missing.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// #[derive(Clone)]
    /// struct TaxRate(f64);
    ///
    /// let builder = builder.state(TaxRate(0.2));
    /// # }
    /// ```
    pub fn state<T: SharedState>(mut self, value: T) -> Self {
        if !self.config.state.insert(value) {
            self.config.repeated_state.push(std::any::type_name::<T>());
        }
        self
    }

    /// Acknowledges and drops messages of these types if no handler matches them.
    ///
    /// By default, a message that matches no handler is dead-lettered. Unlike
    /// [`SourceConfig::ignore_unknown_types`](crate::SourceConfig::ignore_unknown_types), this also drops replayed
    /// dead letters of these types.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.ignore(["CartViewed", "CartAbandoned"]);
    /// # }
    /// ```
    pub fn ignore<Form>(mut self, types: impl OneOrMany<String, Form>) -> Self {
        self.config.ignored.extend(types.into_vec());
        self
    }

    /// Applies [settings from a file or the environment](crate::config#files-and-environment-variables).
    ///
    /// Each value that is present replaces the builder's, so call this after the methods that set your defaults. The
    /// settings of a consumer override the options of all its handlers, including those that are registered later.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::BoxError> {
    /// let settings = serde_json::from_slice(&std::fs::read("inbox.json")?)?;
    /// let builder = inbox_runtime::Inbox::builder(pool).concurrency(8).settings(settings);
    /// # Ok(()) }
    /// ```
    pub fn settings(mut self, settings: InboxSettings) -> Self {
        settings.apply(&mut self.config);
        self
    }

    /// Sets the schema and the names of the inbox's tables.
    ///
    /// By default, the tables are named `inbox_*` and live in the connection's current schema.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::schema::Tables;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.tables(Tables::default().schema("messaging"));
    /// # }
    /// ```
    pub fn tables(mut self, tables: Tables) -> Self {
        self.config.tables = tables;
        self
    }

    /// Sets the namespace, which makes idempotency keys and outgoing message ids unique to this installation.
    ///
    /// Defaults to a random value that is created with the tables, and so survives a restore. Set your own if this
    /// database is a copy of another that stays in use, such as a staging copy of production. See
    /// [The namespace](crate::guide::restoring#the-namespace).
    ///
    /// Every process of an installation must use the same value. **Changing it changes all keys and ids,** so other
    /// services no longer recognize a repeated call or message.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.namespace("shop-staging");
    /// # }
    /// ```
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.config.namespace = Some(namespace.into());
        self
    }

    /// Makes [`build`](Self::build) create or upgrade the inbox's tables. Off by default.
    ///
    /// Several processes can do this concurrently. To migrate in a separate deployment step instead, use
    /// [`migrate`](crate::migrate) or [`migration_sql`](crate::schema::migration_sql).
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.migrate_on_start();
    /// # }
    /// ```
    pub const fn migrate_on_start(mut self) -> Self {
        self.config.migrate = true;
        self
    }

    /// Declares that this inbox's tables are meant to be separate from others that have its consumers and queues.
    ///
    /// By default, the first [`build`](Self::build) on new tables fails if it can read such other tables, because the new
    /// ones lack their claims. The usual cause is a changed `search_path` or [prefix](Self::tables). Call this if the
    /// queues only have the same name, like the webhook paths of tenants that each have a schema.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::schema::Tables;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.tables(Tables::default().schema("tenant_b")).separate_tables();
    /// # }
    /// ```
    pub const fn separate_tables(mut self) -> Self {
        self.config.has_separate_tables = true;
        self
    }

    /// Sets the number of workers. Defaults to 4. On SQLite, the default and the maximum are 1.
    ///
    /// Each worker runs one transaction at a time, and holds a connection only for that.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.concurrency(8);
    /// # }
    /// ```
    pub const fn concurrency(mut self, workers: usize) -> Self {
        self.config.concurrency = Some(workers);
        self
    }

    /// Limits how many workers one consumer can occupy, from 1 to the [concurrency](Self::concurrency).
    ///
    /// If there are several consumers, each defaults to all workers but one, so that a slow consumer cannot stall the
    /// others. All stored consumers together also leave one worker for the inline consumers, including those of local
    /// messages. If there is such a consumer and several stored ones, each stored one therefore defaults to all workers
    /// but two. The default is at least 1, so leaving a worker takes a concurrency of 2, or of 3 in that case.
    ///
    /// A limit that you set replaces the default, but the stored consumers together still leave their one worker.
    ///
    /// Inline consumers of the same source share its [prefetch](Self::prefetch), so a fast one can get at most that
    /// many messages ahead of the slowest.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.concurrency(8).consumer_concurrency("reports", 2);
    /// # }
    /// ```
    pub fn consumer_concurrency(mut self, consumer: impl Into<String>, workers: usize) -> Self {
        self.config
            .consumer_concurrency
            .insert(consumer.into(), workers);
        self
    }

    /// Sets how many of a consumer's messages can be in handlers with [`Steps`](crate::Steps) at a time, from 1 to
    /// 10,000.
    ///
    /// These handlers then occupy none of the [workers](Self::concurrency), and need a connection only for their
    /// transactions, which count toward the concurrency. The limit applies to each process, and not to
    /// [`Inbox::process`]. A [prefetch](Self::prefetch) that you set limits the calls too.
    ///
    /// Defaults to 16. If you set [`concurrency`](Self::concurrency), or this consumer's
    /// [`consumer_concurrency`](Self::consumer_concurrency), there is no default: the handlers run on those workers, so
    /// that your limit holds.
    ///
    /// [`build`](Self::build) fails if the consumer has no handler with steps.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.calls_in_flight("billing", 200);
    /// # }
    /// ```
    pub fn calls_in_flight(mut self, consumer: impl Into<String>, calls: usize) -> Self {
        self.config.calls_in_flight.insert(consumer.into(), calls);
        self
    }

    /// Declares a rate limit that steps can [wait for](crate::Steps::limited), or replaces the rate of that name.
    ///
    /// All processes that use the same inbox tables share the limit by its name, whatever their consumers are. While
    /// they disagree about the rate, as during a deploy, the calls stay below the highest one. There are no limits by
    /// default. See [Rate limits](crate::guide::external_calls#rate-limits) in the guide.
    ///
    /// [`build`](Self::build) fails if the [rate](Rate::new) is out of range, or if `name` is blank or longer than
    /// 255 bytes. Once you call this method, it also fails if the [settings](Self::settings) name any other limit, which
    /// would hide a misspelled name.
    ///
    /// # Examples
    ///
    /// ```
    /// use inbox_runtime::config::Rate;
    ///
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.rate_limit("provider", Rate::per_second(10));
    /// # }
    /// ```
    pub fn rate_limit(mut self, name: impl Into<String>, rate: Rate) -> Self {
        let name = name.into();
        self.config.declared_rate_limits.insert(name.clone());
        self.config.rate_limits.insert(name, rate);
        self
    }

    /// Sets the maximum number of unacknowledged deliveries for each source.
    ///
    /// **It also limits how many stored or parked messages of each consumer this process leases,** and so how many of
    /// them run at a time. To limit only one source's deliveries, use
    /// [`SourceConfig::prefetch`](crate::SourceConfig::prefetch), which overrides this for that source.
    ///
    /// Defaults to 32 for each [worker](Self::concurrency), which gives 128, or 32 on SQLite. If a handler's batch size
    /// or `messages_per_transaction` is above 16, each worker gets two full transactions instead. The default is capped
    /// at 4,096 or two full transactions, whichever is more. It is then raised to twice the
    /// [calls in flight](Self::calls_in_flight) of any inline consumer of the source.
    ///
    /// The prefetch that applies to a handler must be at least as large as its batch size. Kafka, NATS, Redis and SQS
    /// sources also stop at 64 MiB of unacknowledged messages.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.prefetch(256);
    /// # }
    /// ```
    pub const fn prefetch(mut self, deliveries: usize) -> Self {
        self.config.prefetch = Some(deliveries);
        self
    }

    /// Sets how long a claim waits for another process that is handling the same message.
    ///
    /// When the timeout expires, the delivery is retried later. This does not count as an attempt. Defaults to 5
    /// seconds, and must be between 1 millisecond and 10 minutes. MySQL and MariaDB round it up to whole seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.claim_timeout(Duration::from_secs(2));
    /// # }
    /// ```
    pub const fn claim_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.claim_timeout = timeout;
        self
    }

    /// Sets how long the inbox waits for the database to confirm a commit.
    ///
    /// When the timeout expires, the inbox closes the connection and looks up the claim to find out whether the commit
    /// succeeded. This does not count as an attempt. The inbox also raises an alert, and works on no new connection
    /// until a trial commit succeeds. [`Inbox::process`] waits this long for [standbys](Self::durability).
    ///
    /// Defaults to 30 seconds, and must be between 10 milliseconds and 1 hour.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.commit_timeout(Duration::from_secs(10));
    /// # }
    /// ```
    pub const fn commit_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.commit_timeout = timeout;
        self
    }

    /// Sets how long shutdown waits for running handlers before rolling them back.
    ///
    /// Defaults to 25 seconds, and can be up to 1 day. Keep it below the time after which your platform kills the
    /// process. A commit that has begun is never canceled, so it can add up to the
    /// [commit timeout](Self::commit_timeout).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.shutdown_timeout(Duration::from_secs(8));
    /// # }
    /// ```
    pub const fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.config.settings.shutdown_timeout = timeout;
        self
    }

    /// Sets how long a lease on a stored message, a [parked](crate::guide::inbox_pattern#glossary) message or a step
    /// lasts unless it is renewed.
    ///
    /// A process renews its leases three times per period, so a handler can run for much longer than this. After a
    /// crash, the messages are retried when their leases expire. Defaults to 30 seconds, and must be between 1 second
    /// and 7 days.
    ///
    /// A handler that blocks its thread for this long can prevent the renewal, which costs its message an attempt. Run
    /// such work in [`spawn_blocking`](tokio::task::spawn_blocking).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.lease(Duration::from_secs(10));
    /// # }
    /// ```
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.config.settings.lease = lease;
        self
    }

    /// Uses `LISTEN` and `NOTIFY` to tell other processes about new messages immediately. PostgreSQL only, and off by
    /// default.
    ///
    /// This applies to [stored](crate::guide::stored_mode) and [published](crate::guide::outbox) messages. Enable it
    /// both in the processes that write them and in those that handle or relay them. [Polling](Self::poll_interval)
    /// continues as a fallback.
    ///
    /// Each process opens one extra connection outside its pool. Each commit that writes such messages sends a
    /// notification, and PostgreSQL completes those commits one at a time. This option cannot be combined with
    /// [`behind_transaction_pooler`](Self::behind_transaction_pooler).
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.listen_notify();
    /// # }
    /// ```
    pub const fn listen_notify(mut self) -> Self {
        self.config.settings.listen_notify = true;
        self
    }

    /// Sets how often the inbox checks the database for messages that are due.
    ///
    /// This applies to messages in stored mode, retries that wait in the database, replayed messages and the outbox.
    ///
    /// Messages that this process wrote do not wait for the next poll. Defaults to 1 second, and must be between 10
    /// milliseconds and 1 hour.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.poll_interval(Duration::from_millis(250));
    /// # }
    /// ```
    pub const fn poll_interval(mut self, interval: Duration) -> Self {
        self.config.settings.poll_interval = interval;
        self
    }

    /// Sets when a commit counts as durable.
    ///
    /// Without this call, the inbox relies on the primary, as with [`Durability::primary`]. If the database then has an
    /// asynchronous replica, [`build`](Self::build) rejects a new installation, and raises an alert for any other.
    ///
    /// With [`Durability::standbys`] or [`Durability::named_standbys`], a failover loses no acknowledged message, even
    /// if replication is asynchronous. Workers continue with other messages while an acknowledgment waits. If the
    /// standbys are missing, acknowledgments stop and the inbox raises an [alert](crate::monitor::Health::alerts).
    ///
    /// Standby durability needs PostgreSQL without Citus, and a role with the privileges of `pg_read_all_stats`. The
    /// standbys are recorded, so the other processes of these consumers and all relays wait for them too, whatever their
    /// own setting. To require fewer, deploy that and call [`reset_durability`](crate::admin::Admin::reset_durability).
    /// See [Durability](crate::guide::databases#durability) in the guide.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::config::Durability;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.durability(Durability::standbys(1));
    /// # }
    /// ```
    pub fn durability(mut self, durability: Durability) -> Self {
        self.config.durability = Some(durability);
        self
    }

    /// Declares that the pool connects through a pooler in transaction mode, such as PgBouncer. PostgreSQL only.
    ///
    /// The inbox then sets nothing that outlives a transaction, so the pooler needs no reset query. This also works on
    /// a direct connection. It is off by default, because the server has to plan each claim, and claims need their own
    /// round trip.
    ///
    /// [`build`](Self::build) fails if it detects such a pooler without this declaration, or one that does not support
    /// the pool's statement cache. [The guide](crate::guide::databases#hosted-postgresql-and-poolers) lists what your
    /// own queries need.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "postgres")]
    /// # fn example(pool: sqlx::PgPool) {
    /// let builder = inbox_runtime::Inbox::builder(pool).behind_transaction_pooler();
    /// # }
    /// ```
    pub const fn behind_transaction_pooler(mut self) -> Self {
        self.config.settings.behind_pooler = true;
        self
    }

    /// Sets the delays between the attempts of a failing message.
    ///
    /// By default, they start at 1 second and grow to 5 minutes. A handler's own `retry(..)` option takes precedence.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::config::RetryPolicy;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.retry(RetryPolicy::default().max_delay(Duration::from_mins(1)));
    /// # }
    /// ```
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

    /// Enables the [`CircuitBreaker`], or disables it with `None`. It is disabled by default.
    ///
    /// If a handler has a [dead-letter hook](crate::handler::DeadLetterHook), [`build`](Self::build) fails unless you
    /// choose, here or in the [`settings`](Self::settings). Without a breaker, a bad deploy can run the hook for every
    /// message, and a replay does not undo that.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::config::CircuitBreaker;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.circuit_breaker(CircuitBreaker::default().failure_threshold(100));
    /// # }
    /// ```
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.config.settings.breaker = breaker.into();
        self.config.is_breaker_chosen = true;
        self
    }

    /// Connects each message's span to the [distributed trace](crate::monitor#traces) in its `traceparent`
    /// header.
    ///
    /// This also gives spans OpenTelemetry's names and kinds, and adds a span for each message that the relay sends.
    /// Without a propagator, the inbox only copies that header to the messages that the handler publishes.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::monitor::Propagator;
    /// # use inbox_runtime::{InboxBuilder, InboxDatabase};
    /// # fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>, open_telemetry: impl Propagator) {
    /// // The repository's `examples/observed` has an implementation for `tracing-opentelemetry`.
    /// let builder = builder.propagator(open_telemetry);
    /// # }
    /// ```
    pub fn propagator(mut self, propagator: impl Propagator) -> Self {
        self.config.traces = Traces(Some(Arc::new(propagator)));
        self
    }

    /// Sets how often this process writes its counters and health to `inbox_reports`, for the [CLI and the
    /// dashboard](crate::guide::operating).
    ///
    /// Defaults to 5 seconds, and must be between 100 milliseconds and 1 minute. The process also reports at startup
    /// and at shutdown. While the pool has no free connection, each report opens one outside it.
    ///
    /// With `None`, operators see neither this process nor the deliveries that it holds. Its
    /// [health](crate::monitor::Health) lacks the alerts for overdue messages, backlogs and dead letters, it exports no
    /// table metrics, and it takes no turns at counting rows. Processing is not affected, but every change to its
    /// [id rules](crate::guide::deploying#consumer-records) needs an operator.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.report_interval(Duration::from_secs(15));
    /// # }
    /// ```
    pub fn report_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.config.settings.report_interval = interval.into();
        self
    }

    /// Sets how long a message may stay unfinished before that raises an alert.
    ///
    /// A message that the inbox has received is then [overdue](crate::monitor::AlertKind::Overdue), whatever the cause.
    /// Its age counts from its receipt, its `not_before` time or its replay. Only deliberate waits are exempt:
    ///
    /// - A first run is not overdue within its handler's `timeout`.
    /// - After [`postpone`](crate::HandlerError::postpone), [`retry_after`](crate::HandlerError::retry_after) or
    ///   [`too_early`](crate::HandlerError::too_early), the time counts from the end of that wait, until the message is
    ///   an hour old.
    /// - Of an ordering key, only the first message is judged.
    /// - A paused consumer has its own alert.
    ///
    /// Messages that are still at the broker have no age. A consumer is [behind](crate::monitor::AlertKind::Behind)
    /// when its backlog divided by its throughput stays above this time for twelve [report
    /// intervals](Self::report_interval). The count of due messages stops at 100,000, so it is also behind if that many
    /// are due for this long. The alert ends when the backlog is gone, or has been below the threshold for this long.
    ///
    /// Neither alert affects readiness. If a consumer's processes disagree, the lowest threshold applies, except to the
    /// deliveries that another process holds.
    ///
    /// Defaults to 5 minutes, and must be between 100 milliseconds and 7 days.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.behind_threshold(Duration::from_secs(30));
    /// # }
    /// ```
    pub fn behind_threshold(mut self, threshold: Duration) -> Self {
        self.config.settings.behind_threshold = threshold;
        self
    }

    /// Calls `hook` with the message id whenever a message reaches a [`FailPoint`](crate::testing::FailPoint).
    ///
    /// Use this to write your own crash tests. [`TestInbox::checks`](crate::testing::TestInbox::checks) covers the
    /// common cases.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "testing")]
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.on_fail_point(|point, id| {
    ///     if point == inbox_runtime::testing::FailPoint::AfterCommit && id == "order-1" {
    ///         std::process::abort();
    ///     }
    /// });
    /// # }
    /// ```
    #[cfg(feature = "testing")]
    pub fn on_fail_point(
        mut self,
        hook: impl Fn(crate::observe::FailPoint, &str) + Send + Sync + 'static,
    ) -> Self {
        self.config.hook = crate::observe::FailPointHook::new(hook);
        self
    }

    /// Returns the consumers, their subscriptions and their [id rules](crate::guide::inbox_pattern#glossary) as text,
    /// for a snapshot test.
    ///
    /// Renaming a consumer or changing an id rule makes every message new to that consumer, so a redelivery would be
    /// applied twice. Dropping a subscription makes it miss messages. A [snapshot
    /// test](crate::guide::testing#the-manifest) shows these changes in code review.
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

    /// Validates the configuration, writes the [consumer records](crate::guide::deploying#consumer-records), and
    /// creates the inbox. No message is consumed until [`Inbox::run_until`].
    ///
    /// # Errors
    ///
    /// Returns a [`BuildError`] that lists every problem, such as overlapping handlers, missing state, unknown sources,
    /// broker-assigned ids, missing tables, or settings that break the guarantee. The database must accept a trial
    /// claim, which is rolled back. A valid configuration is still rejected if it changes
    /// [id rules](crate::guide::deploying#consumer-records) that may be in use or renames a consumer, until an operator
    /// accepts that change.
    ///
    /// A new installation, which has no consumer or relay on record, is also rejected if a server's setup can lose or
    /// leak data. Any other gets [an alert](crate::monitor::AlertKind::UnsafeSetup) instead.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the future is dropped, migrations or consumer records may already have been
    /// written, and building again is harmless.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::config::BuildError;
    /// # use inbox_runtime::{InboxBuilder, InboxDatabase, shutdown_signal};
    /// # async fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>) -> Result<(), BuildError> {
    /// let inbox = builder.build().await?;
    /// inbox.run_until(shutdown_signal()).await;
    /// # Ok(()) }
    /// ```
    pub async fn build(self) -> Result<Inbox<Db>, BuildError> {
        self.build_boxed().await
    }

    #[inline(never)] // See `precompiled`.
    pub(crate) fn build_boxed(self) -> BoxFuture<'static, Result<Inbox<Db>, BuildError>> {
        let config = self.config.with_consumer_settings().with_default_source();
        Box::pin(build(config))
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
