//! Publishing through a transaction: the message is written to the outbox, and is sent if that transaction commits.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use serde::Serialize;
use sqlx::Transaction;
use tokio::sync::watch;
use uuid::Uuid;

use crate::broker::PublishError;
use crate::database::Database;
use crate::error::BoxError;
use crate::message::{Envelope, MessageId};
use crate::outgoing::Target;
use crate::tables::{TableKind, Tables};
use crate::tx::Tx;

/// The most bytes of a destination in the outbox.
pub const MAX_DESTINATION_BYTES: usize = 1000;
const MAX_DELAY: Duration = Duration::from_hours(36_525 * 24);

impl<Db: Database> Tx<Db> {
    /// Publishes `message` as JSON if this transaction commits. What a destination is, says the relay's publisher.
    ///
    /// ```no_run
    /// # #[derive(serde::Serialize)] struct Charged { cents: i64 }
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>) -> Result<(), sqlx::Error> {
    /// tx.publish("charges", &Charged { cents: 4200 }).key("ada").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The message in hand passes on its correlation id (or else its id), `traceparent` and `tracestate`, and its id
    /// becomes the header [`causation-id`](crate::CAUSATION_ID). A batch passes on nothing.
    pub fn publish(
        &mut self,
        destination: impl Into<String>,
        message: &(impl Serialize + ?Sized),
    ) -> Publishing<'_, Db> {
        self.publish_bytes(destination, Bytes::new()).json(message)
    }

    /// Like [`publish`](Self::publish), for a payload that is encoded already.
    pub fn publish_bytes(
        &mut self,
        destination: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Publishing<'_, Db> {
        let target = Arc::clone(&self.target);
        Publishing::new(
            Writer::Handler(self),
            target,
            destination.into(),
            payload.into(),
        )
    }
}

/// Lets any transaction of sqlx publish, as [`Tx::publish`] does in a handler. No inbox has to run in the process.
///
/// ```no_run
/// use inbox_core::Publish as _;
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

    /// Like [`publish`](Self::publish), for a payload that is encoded already.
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
        let target = Arc::new(Target::new::<Db>(&Tables::default()));
        Publishing::new(
            Writer::Application(&mut **self),
            target,
            destination.into(),
            payload.into(),
        )
    }
}

/// A message on its way into the outbox. `.await` writes it, and returns its id: a UUIDv7 that every copy will have.
///
/// # Errors
///
/// What the database answers. Or [`sqlx::Error::Encode`], with nothing written, for a message that cannot be serialised
/// or is known never to go out ([`PublishError::Invalid`]). In a handler the publisher of its inbox's relay is asked.
#[must_use = "nothing is published without `.await`"]
pub struct Publishing<'t, Db: Database> {
    writer: Writer<'t, Db>,
    target: Arc<Target>,
    destination: String,
    envelope: Envelope,
    delay: Duration,
    problem: Option<BoxError>,
}

enum Writer<'t, Db: Database> {
    Handler(&'t mut Tx<Db>),
    Application(&'t mut Db::Connection),
}

impl<'t, Db: Database> Publishing<'t, Db> {
    fn new(
        writer: Writer<'t, Db>,
        target: Arc<Target>,
        destination: String,
        payload: Bytes,
    ) -> Self {
        Self {
            writer,
            target,
            destination,
            envelope: Envelope::new(payload),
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

    /// Keeps it in order with the other messages of this key, whatever their destinations. The broker gets the key too.
    ///
    /// Transactions that overlap have no order, unless one waits for the other: change the row first, then publish.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.envelope.key = Some(key.into());
        self
    }

    /// Sets the type, by which the next service chooses its handler (`on = ".."`). By default it has none.
    pub fn message_type(mut self, message_type: impl Into<String>) -> Self {
        self.envelope.message_type = Some(message_type.into());
        self
    }

    /// Sets the media type of the payload.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.envelope.content_type = Some(content_type.into());
        self
    }

    /// Sets the correlation id.
    pub fn correlation_id(mut self, correlation_id: impl Into<String>) -> Self {
        self.envelope.correlation_id = Some(correlation_id.into());
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.envelope.headers.push(name, value);
        self
    }

    /// Sends it no sooner than this, up to 100 years. It then has no place in the order of its key.
    pub const fn delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Writes to the outbox of these tables. By default a handler has those of its inbox, and others the default names.
    pub fn tables(mut self, tables: &Tables) -> Self {
        self.problem = self.problem.or(tables.check().err().map(Into::into));
        self.target = Arc::new(Target {
            notifies: self.target.notifies,
            ..Target::new::<Db>(tables)
        });
        self
    }

    /// Wakes the relays of other processes that have `listen_notify()`, as the handlers of such an inbox always do.
    /// PostgreSQL lets only one such commit finish at a time; on other databases this does nothing.
    pub fn notify(mut self) -> Self {
        Arc::make_mut(&mut self.target).notifies = true;
        self
    }

    fn check(&self) -> Result<(), PublishError> {
        let (destination, bytes) = (&self.destination, self.envelope.payload.len());
        let reason = if !(1..=MAX_DESTINATION_BYTES).contains(&destination.len())
            || destination.contains('\0')
        {
            format!("a destination has 1 to {MAX_DESTINATION_BYTES} bytes, and no U+0000")
        } else if self.delay > MAX_DELAY {
            format!("its delay of {:?} is more than 100 years", self.delay)
        } else if bytes as u64 > self.target.max_payload {
            let limit = self.target.max_payload;
            format!(
                "it has {bytes} bytes, and the database takes {limit}; publish a reference to its content"
            )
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

    async fn write(mut self) -> sqlx::Result<MessageId> {
        let refuse = sqlx::Error::Encode;
        let id = Uuid::now_v7().to_string();
        let message_id = MessageId::new(&id).map_err(|error| refuse(error.into()))?;
        self.envelope.id = Some(id);
        if let Writer::Handler(Tx {
            cause: Some(cause), ..
        }) = &self.writer
        {
            cause.propagate(&mut self.envelope);
        }
        if let Some(problem) = self
            .problem
            .take()
            .or_else(|| Some(self.check().err()?.into()))
        {
            return Err(refuse(problem));
        }
        let (target, destination) = (&*self.target, &*self.destination);
        match self.writer {
            Writer::Handler(tx) => {
                if let Some(fault) = tx.due_fault() {
                    return Err(tx.inject(&fault, &format!("publish({destination:?}, ..)")));
                }
                tx.has_published = true;
                let (conn, last_error, _) = tx.start_statement();
                let inserted = target
                    .insert::<Db>(conn, destination, &self.envelope, self.delay)
                    .await;
                inserted.inspect_err(|error| last_error.note::<Db>(error))?;
            }
            Writer::Application(conn) => {
                target
                    .insert::<Db>(conn, destination, &self.envelope, self.delay)
                    .await?;
                with_signal(&target.name, |written| written.send_replace(()));
            }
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
            .field("destination", &self.destination)
            .field("envelope", &self.envelope)
            .finish_non_exhaustive()
    }
}

/// Tells a relay when a transaction of the application has written to an outbox of this name, which is before its commit.
///
/// One for the whole process, because such a transaction knows no inbox.
#[must_use]
pub fn application_writes(tables: &Tables) -> watch::Receiver<()> {
    with_signal(tables.name(TableKind::Outbox), watch::Sender::subscribe)
}

fn with_signal<T>(outbox: &str, act: impl FnOnce(&watch::Sender<()>) -> T) -> T {
    static SIGNALS: Mutex<BTreeMap<String, watch::Sender<()>>> = Mutex::new(BTreeMap::new());
    let mut signals = SIGNALS.lock().unwrap_or_else(PoisonError::into_inner);
    act(signals.entry(outbox.to_owned()).or_default())
}
