//! Publishing through a transaction. The message is written to the outbox, and sent if the transaction commits.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use sqlx::Transaction;
use tokio::sync::watch;
use uuid::Uuid;

use crate::broker::PublishError;
use crate::database::Database;
use crate::error::BoxError;
use crate::message::{Envelope, MessageId, Tenant};
use crate::outgoing::{
    CREATED_AT, Destination, HandlerOutbox, Lineage, Target, default_created_at, rfc_3339,
};
use crate::tables::{TableKind, Tables};
use crate::tx::Tx;

/// The maximum length of a destination, in bytes.
pub const MAX_DESTINATION_BYTES: usize = 1000;
const MAX_DELAY: Duration = Duration::from_hours(36_525 * 24);

impl<Db: Database> Tx<Db> {
    /// Publishes `message` as JSON if this transaction commits.
    ///
    /// Awaiting the returned [`Publishing`] writes the message to the outbox, and the relay sends it after the commit.
    /// The format of `destination` depends on the relay's [`Publisher`](crate::adapter::Publisher), for example a Kafka
    /// topic. To reach your own handlers without a broker, add [`local`](Publishing::local).
    ///
    /// Published messages inherit the correlation id, `traceparent` and `tracestate` of the message being handled. If
    /// that message has no correlation id, its id is used instead. Its id also becomes the
    /// [`causation-id`](crate::outbox::CAUSATION_ID) header. A batch handler names that message with
    /// [`caused_by`](Publishing::caused_by). Its [tenant](Publishing::tenant) is inherited too.
    ///
    /// See [`Publishing`] for errors and cancel safety.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[derive(serde::Serialize)] struct Charged { cents: i64 }
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>) -> Result<(), sqlx::Error> {
    /// tx.publish("charges", &Charged { cents: 4200 }).key("ada").await?;
    /// # Ok(()) }
    /// ```
    pub fn publish(
        &mut self,
        destination: impl Into<String>,
        message: &(impl Serialize + ?Sized),
    ) -> Publishing<'_, Db> {
        self.publish_bytes(destination, Bytes::new()).json(message)
    }

    /// Publishes an already encoded payload if this transaction commits. See [`publish`](Self::publish).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish_bytes("reports", "17,4200").content_type("text/csv").await?;
    /// # Ok(()) }
    /// ```
    pub fn publish_bytes(
        &mut self,
        destination: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Publishing<'_, Db> {
        let handler = Some(Arc::clone(&self.outbox));
        Publishing::new(
            Writer::Tx(self),
            handler,
            destination.into(),
            payload.into(),
        )
    }
}

/// An extension trait that lets any sqlx transaction publish through the outbox, like [`Tx::publish`] in a handler.
///
/// The process does not need to run an inbox. If the transaction is [borrowed from a handler](Tx::as_sqlx), its
/// messages are treated like the handler's own. See [`Publishing`] for options, errors and cancel safety.
///
/// # Examples
///
/// ```no_run
/// use inbox_core::outbox::Publish as _;
///
/// # async fn example(pool: sqlx::PgPool) -> Result<(), sqlx::Error> {
/// let mut tx = pool.begin().await?;
/// sqlx::query("INSERT INTO orders (id) VALUES (7)").execute(&mut *tx).await?;
/// tx.publish("orders", &serde_json::json!({ "id": 7 })).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
pub trait Publish<Db: Database> {
    /// Publishes `message` as JSON if this transaction commits.
    fn publish(
        &mut self,
        destination: impl Into<String>,
        message: &(impl Serialize + ?Sized),
    ) -> Publishing<'_, Db> {
        self.publish_bytes(destination, Bytes::new()).json(message)
    }

    /// Publishes an already encoded payload if this transaction commits.
    fn publish_bytes(
        &mut self,
        destination: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Publishing<'_, Db>;
}

impl<Db: Database> Publish<Db> for Transaction<'_, Db> {
    fn publish_bytes(
        &mut self,
        destination: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Publishing<'_, Db> {
        let handler = HandlerOutbox::of(&**self);
        Publishing::new(
            Writer::Connection(&mut **self),
            handler,
            destination.into(),
            payload.into(),
        )
    }
}

/// A builder for a message to publish. Awaiting it writes the message to the outbox and returns the message's id.
///
/// # Message ids
///
/// In a handler, the id is a UUID derived from the inbox's namespace, the consumer, the message being handled, the
/// destination, the [type](Self::message_type), and the number of ids that the handler has already derived for that
/// destination and type. If the handler runs again after the database was restored, it publishes the same ids, and the
/// receivers recognize the duplicates. The ids change only when an operator deliberately reruns a processed message.
///
/// Outside a handler, the id is a new UUIDv7. Use [`id`](Self::id) to set your own in either case. The id stays the
/// same if the relay sends the message more than once.
///
/// # Creation times
///
/// Every message has a [`created-at`](CREATED_AT) header, which also stays the same if the relay sends it again. A
/// handler with the `created_at` option passes on the time of the message being handled, so it publishes the same time
/// after a restore. Otherwise, the header holds the current time plus the [`delay`](Self::delay). Use
/// [`created_at`](Self::created_at) to set your own.
///
/// # Errors
///
/// Returns the database's error if the insert fails. If the outbox table itself rejects the row, for example because
/// its sequence is behind, the error is [`sqlx::Error::Configuration`]. In a handler, that costs no attempt.
///
/// Returns [`sqlx::Error::Encode`], without writing anything, if the message cannot be serialized or could never be
/// sent ([`PublishError::Invalid`]). In a handler, the publisher of the inbox's relay also validates the message.
/// A batch handler gets this error unless it calls [`caused_by`](Self::caused_by) or [`id`](Self::id).
///
/// # Cancel safety
///
/// The future is not cancel safe. If it is dropped, the message may or may not have been written to the transaction.
///
/// # Examples
///
/// ```no_run
/// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
/// let id = tx.publish("orders", &order).message_type("OrderPlaced").key("account-7").await?;
/// println!("published {id}");
/// # Ok(()) }
/// ```
#[must_use = "nothing is published without `.await`"]
pub struct Publishing<'t, Db: Database> {
    writer: Writer<'t, Db>,
    /// `None` in the application's own transaction.
    handler: Option<Arc<HandlerOutbox>>,
    target: Arc<Target>,
    destination: Destination,
    envelope: Envelope,
    cause: Option<MessageId>,
    delay: Duration,
    problem: Option<BoxError>,
}

enum Writer<'t, Db: Database> {
    Tx(&'t mut Tx<Db>),
    Connection(&'t mut Db::Connection),
}

impl<'t, Db: Database> Publishing<'t, Db> {
    fn new(
        writer: Writer<'t, Db>,
        handler: Option<Arc<HandlerOutbox>>,
        destination: String,
        payload: Bytes,
    ) -> Self {
        let target = match &handler {
            Some(handler) => Arc::clone(&handler.target),
            None => Arc::new(Target::new::<Db>(&Tables::default())),
        };
        Self {
            writer,
            handler,
            target,
            destination: Destination {
                name: destination,
                is_local: false,
            },
            envelope: Envelope::new(payload),
            cause: None,
            delay: Duration::ZERO,
            problem: None,
        }
    }

    fn json(mut self, message: &(impl Serialize + ?Sized)) -> Self {
        match Envelope::json(message) {
            Ok(envelope) => self.envelope = envelope,
            Err(error) => self.problem = Some(error.into()),
        }
        self
    }

    /// Delivers the message to the consumer that has the destination's name, through the database instead of a broker.
    ///
    /// That consumer needs a `SourceConfig::local()` source of the same name. It gets a stored message with this id,
    /// tenant and key, and the id is the same as it would be for the broker. To reach two consumers, publish twice.
    ///
    /// Local messages are not ordered with the messages for the broker.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("receipts", &order).local().await?;
    /// # Ok(()) }
    /// ```
    pub const fn local(mut self) -> Self {
        self.destination.is_local = true;
        self
    }

    /// Sets the message id, instead of the [default](Self#message-ids). It must be a valid [`MessageId`].
    ///
    /// Receivers drop a message whose id they have seen for the same [tenant](Self::tenant). Give each message
    /// its own id, built from values that are the same whenever this code runs again. Generated row ids can differ
    /// after a restore. The id is used unchanged, even when an operator reruns the handler.
    ///
    /// If the same id can be published twice, give it the same [`created_at`](Self::created_at) each time. **Otherwise,
    /// a receiver that reads the creation time can process both copies.**
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("shipments", &order).id(format!("order-{order}-shipped")).await?;
    /// # Ok(()) }
    /// ```
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.envelope.id = Some(id.into());
        self
    }

    /// Sets the [`created-at`](CREATED_AT) header, instead of the [default](Self#creation-times).
    ///
    /// Use a time that is the same whenever this code runs again. **Publishing one id with two different times can
    /// double its effects** in a receiver that reads the header.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::SystemTime;
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64, paid_at: SystemTime) -> sqlx::Result<()> {
    /// tx.publish("payments", &order).id(format!("order-{order}-paid")).created_at(paid_at).await?;
    /// # Ok(()) }
    /// ```
    pub fn created_at(mut self, time: SystemTime) -> Self {
        match rfc_3339(time) {
            Ok(time) => self.envelope.headers.set(CREATED_AT, time),
            Err(error) => self.problem = Some(format!("invalid creation time: {error}").into()),
        }
        self
    }

    /// Names the message of a batch that caused this one, which gets its id and inherits its metadata from it.
    ///
    /// The same messages can form different batches when they are processed again, so a batch handler must call either
    /// this method or [`id`](Self::id). Publishing fails if the handler is not handling `cause`. Outside an inbox, this
    /// method has no effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_core::{Batch, Tx};
    /// # async fn example(orders: Batch<i64>, tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    /// for order in &orders {
    ///     tx.publish("charges", &**order).caused_by(order.id()).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn caused_by(mut self, cause: &MessageId) -> Self {
        self.cause = Some(cause.clone());
        self
    }

    /// Sets the tenant, within which the message's id and ordering key apply. Erasing the tenant erases the message.
    ///
    /// In a handler, this defaults to the tenant of the message being handled. Elsewhere, it defaults to no tenant.
    ///
    /// The tenant is the value of the header in which the handler's inbox reads tenants, or else of
    /// [`tenant-id`](crate::outbox::TENANT_ID). If the receiver reads another [`header`](Self::header), add that one as
    /// well.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_core::{Tx, extract::Tenant};
    /// # async fn example(tx: &mut Tx<sqlx::Postgres>, tenant: Tenant) -> sqlx::Result<()> {
    /// tx.publish("shipments", &1001).id("order-1001-shipped").tenant(&tenant).await?;
    /// # Ok(()) }
    /// ```
    pub fn tenant(mut self, tenant: &Tenant) -> Self {
        let header = self.target.tenant_header();
        self.envelope.headers.set(header, tenant.to_string());
        self
    }

    /// Sets the ordering key, which is also passed to the broker. By default, a message has no key.
    ///
    /// Messages with the same key and tenant are sent in order, even if their destinations differ. Concurrent
    /// transactions have no defined order unless one waits for the other, so update the affected row before you publish.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// sqlx::query("UPDATE accounts SET orders = orders + 1 WHERE id = 7").execute(&mut *tx).await?;
    /// tx.publish("orders", &order).key("account-7").await?;
    /// # Ok(()) }
    /// ```
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.envelope.key = Some(key.into());
        self
    }

    /// Sets the message type, which selects the receiver's handler through its `on` option. Defaults to no type.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("orders", &order).message_type("OrderPlaced").await?;
    /// # Ok(()) }
    /// ```
    pub fn message_type(mut self, message_type: impl Into<String>) -> Self {
        self.envelope.message_type = Some(message_type.into());
        self
    }

    /// Sets the media type of the payload. Defaults to `application/json` for `publish`, and none for `publish_bytes`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish_bytes("reports", "17,4200").content_type("text/csv").await?;
    /// # Ok(()) }
    /// ```
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.envelope.content_type = Some(content_type.into());
        self
    }

    /// Sets the correlation id. In a handler, it is inherited from the message being handled by default.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("orders", &order).correlation_id("checkout-5").await?;
    /// # Ok(()) }
    /// ```
    pub fn correlation_id(mut self, correlation_id: impl Into<String>) -> Self {
        self.envelope.correlation_id = Some(correlation_id.into());
        self
    }

    /// Appends a header.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("orders", &order).header("x-region", "eu").await?;
    /// # Ok(()) }
    /// ```
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.envelope.headers.push(name, value);
        self
    }

    /// Delays sending the message by at least `delay`, which can be up to 100 years. Defaults to no delay.
    ///
    /// The delay counts from this `publish` call, not from the start of the transaction or its commit.
    ///
    /// A delayed message is not ordered with other messages that have the same key.
    ///
    /// The delay is not added to an inherited [creation time](Self#creation-times). If the receiver reads that time,
    /// its retention must cover the delay, or you must set a later time with [`created_at`](Self::created_at).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// # use std::time::Duration;
    /// tx.publish("reminders", &order).delay(Duration::from_secs(24 * 60 * 60)).await?;
    /// # Ok(()) }
    /// ```
    pub const fn delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Selects the outbox table to write to.
    ///
    /// In a handler, this defaults to the tables of its inbox. Elsewhere, it defaults to [`Tables::default`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// # use inbox_core::schema::Tables;
    /// let tables = Tables::default().prefix("billing");
    /// tx.publish("orders", &order).tables(&tables).await?;
    /// # Ok(()) }
    /// ```
    pub fn tables(mut self, tables: &Tables) -> Self {
        self.problem = self.problem.or(tables.check().err().map(Into::into));
        self.target = Arc::new(Target {
            notifies: self.target.notifies,
            tenant_header: self.target.tenant_header.clone(),
            ..Target::new::<Db>(tables)
        });
        self
    }

    /// Notifies the relays in other processes that use `listen_notify()` when the transaction commits.
    ///
    /// This is off by default, except in the handlers of an inbox that uses `listen_notify()`. PostgreSQL commits
    /// notifying transactions one at a time, which limits throughput. On other databases, this has no effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// tx.publish("orders", &order).notify().await?;
    /// # Ok(()) }
    /// ```
    pub fn notify(mut self) -> Self {
        Arc::make_mut(&mut self.target).notifies = true;
        self
    }

    fn check(&self, id: &MessageId) -> Result<(), PublishError> {
        let (destination, bytes) = (&self.destination.name, self.envelope.payload.len());
        let reason = if !(1..=MAX_DESTINATION_BYTES).contains(&destination.len())
            || destination.contains('\0')
        {
            format!(
                "a destination must have 1 to {MAX_DESTINATION_BYTES} bytes and must not contain U+0000"
            )
        } else if self.delay > MAX_DELAY {
            format!("its delay of {:?} is more than 100 years", self.delay)
        } else if bytes as u64 > self.target.max_payload {
            let limit = self.target.max_payload;
            format!(
                "it has {bytes} bytes, but the database accepts at most {limit}; publish a reference to its content instead"
            )
        } else if self.destination.is_local {
            match self.check_tenant(id) {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            }
        } else {
            let publisher = self.target.publisher.as_ref();
            return publisher.map_or(Ok(()), |publisher| {
                publisher.check(destination, &self.envelope)
            });
        };
        let destination = destination.clone();
        Err(PublishError::Invalid {
            destination,
            reason,
        })
    }

    /// A local message is stored under its id and tenant. No receiver checks them, as it would behind a broker.
    fn check_tenant(&self, id: &MessageId) -> Result<(), BoxError> {
        if let Some(name) = self.envelope.headers.get(self.target.tenant_header()) {
            id.with_tenant(&Tenant::new(str::from_utf8(name)?)?)?;
        }
        Ok(())
    }

    /// Completes and validates the message.
    fn prepare(&mut self) -> Result<(MessageId, Lineage), BoxError> {
        if let Some(problem) = self.problem.take() {
            return Err(problem);
        }
        let (destination, envelope) = (&self.destination.name, &mut self.envelope);
        let invalid = |reason: String| PublishError::Invalid {
            destination: destination.clone(),
            reason,
        };
        let lineage = match &self.handler {
            Some(handler) => handler
                .causes()
                .apply(&handler.target, self.cause.as_ref(), destination, envelope)
                .map_err(invalid)?,
            None => Lineage::default(),
        };
        // `check` rejects a longer delay, which could overflow here.
        let due_at = SystemTime::now() + self.delay.min(MAX_DELAY);
        default_created_at(&mut envelope.headers, due_at);
        let id = envelope
            .id
            .get_or_insert_with(|| Uuid::now_v7().to_string());
        let id = MessageId::new(id).map_err(|error| invalid(error.to_string()))?;
        self.check(&id)?;
        Ok((id, lineage))
    }

    async fn write(mut self) -> sqlx::Result<MessageId> {
        let (message_id, lineage) = self.prepare().map_err(sqlx::Error::Encode)?;
        let (target, destination) = (&*self.target, &self.destination);
        if let Some(handler) = &self.handler {
            handler.begin_write(destination);
        }
        let cause = lineage.caused_by.as_deref();
        let inserted = match self.writer {
            Writer::Tx(tx) => match tx.due_fault() {
                Some(fault) => {
                    let statement = format!("publish({:?}, ..)", destination.name);
                    Err(tx.inject(&fault, &statement))
                }
                None => {
                    let (conn, last_error, _) = tx.start_statement();
                    let inserted = target
                        .insert::<Db>(conn, destination, &self.envelope, cause, self.delay)
                        .await;
                    inserted.inspect_err(|error| last_error.record::<Db>(error))
                }
            },
            Writer::Connection(conn) => {
                target
                    .insert::<Db>(conn, destination, &self.envelope, cause, self.delay)
                    .await
            }
        };
        if let Some(handler) = &self.handler {
            handler.end_write();
        }
        inserted?;
        match (self.handler, lineage.sequence) {
            (Some(handler), Some(sequence)) => handler.causes().advance(sequence),
            (Some(_), None) => {}
            (None, _) => with_signal(&target.name, |written| written.send_replace(())),
        }
        Ok(message_id)
    }
}

impl<'t, Db: Database> IntoFuture for Publishing<'t, Db> {
    type Output = sqlx::Result<MessageId>;
    type IntoFuture = BoxFuture<'t, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.write())
    }
}

impl<Db: Database> fmt::Debug for Publishing<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publishing")
            .field("destination", &self.destination.name)
            .field("is_local", &self.destination.is_local)
            .field("envelope", &self.envelope)
            .finish_non_exhaustive()
    }
}

/// Returns a receiver that is notified when an application transaction writes to this outbox, before it commits.
///
/// The signal is global to the process, because such a transaction has no reference to an inbox.
#[must_use]
pub fn application_writes(tables: &Tables) -> watch::Receiver<()> {
    with_signal(tables.name(TableKind::Outbox), watch::Sender::subscribe)
}

fn with_signal<T>(outbox: &str, action: impl FnOnce(&watch::Sender<()>) -> T) -> T {
    static SIGNALS: Mutex<BTreeMap<String, watch::Sender<()>>> = Mutex::new(BTreeMap::new());
    let mut signals = SIGNALS.lock();
    action(signals.entry(outbox.to_owned()).or_default())
}
