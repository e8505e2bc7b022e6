//! Publishing with `XADD`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::adapter::{PublishError, PublishRisk, Publisher, SourceError};
use inbox_core::{BoxError, Envelope};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, RedisResult};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::broker::Redis;
use super::replicas::{Replicas, wait};
use super::server::{ServerInfo, is_denied};
use super::{cluster, message};
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, confirm_timeout_problem};

/// Every server accepts an entry up to this size, because its limits cannot be set below 1 MiB.
const LARGE: usize = 768 * 1024;

/// How many connections a large entry must end before it counts as too large.
const LARGE_TRIES: usize = 3;

/// The Pub/Sub channel on which a new connection tests the replicas.
const PROBE_CHANNEL: &str = "inbox:probe";

/// The last part of the remedy for a risk.
const OR_ACCEPT: &str = "or accept the risk with `.accept_data_loss()` on the publisher";

/// The response to `XADD`, which is the entry's id or `None` if the stream does not exist, or the response to `INFO`.
type Response = RedisResult<Option<String>>;

/// A [`Publisher`] that adds entries to Redis streams and waits for the server's response.
///
/// Created by [`Redis::publisher`]. The destination is the key of a stream. If the stream does not exist, publishing
/// fails with [`Unroutable`](PublishError::Unroutable). A [`RedisSource`](super::RedisSource) creates its stream, and
/// reads the fields that the publisher writes. The publisher never trims a stream.
///
/// The publisher reconnects after an error or a timeout. Clones share the connection. A message over 768 KiB is sent on
/// a connection of its own, and fails with [`Invalid`](PublishError::Invalid) if it exceeds the server's limits.
///
/// An unconfirmed message counts as not published, although Redis may have added it.
///
/// # Durability
///
/// A message counts as published once every replica that is online has it, so that a failover does not lose it. The
/// Redis user needs `+info +wait` for that. If either is denied, publishing continues, and a relay raises an alert.
///
/// If a replica leaves, publishing continues without it, and a relay raises an alert. That lasts until the replica
/// returns, or for an hour if another one remains. A planned failover looks the same at first, so publishing pauses once:
/// for 3 seconds with [`Redis::sentinel`], and otherwise for 15. These are a tenth and half of the
/// [`confirm_timeout`](Self::confirm_timeout). To stop publishing instead, call
/// [`wait_for_replicas`](Self::wait_for_replicas).
///
/// A server with neither `appendonly yes` nor a replica loses messages when it crashes. With a relay to such a server,
/// `build()` fails for a new installation, and one that has run before gets an alert.
/// [`accept_data_loss`](Self::accept_data_loss) accepts all of these risks.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::redis::Redis;
/// use inbox_runtime::brokers::{PublishError, Publisher};
/// use inbox_runtime::Envelope;
///
/// # async fn example() -> Result<(), PublishError> {
/// let publisher = Redis::new("redis://localhost").publisher();
/// publisher.publish("orders", &Envelope::new("{}").id("order-1")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct RedisPublisher {
    broker: Redis,
    confirm_timeout: Duration,
    min_replicas: u32,
    accepts_data_loss: bool,
    replicas: Arc<Mutex<Replicas>>,
    connection: Arc<Mutex<Option<MultiplexedConnection>>>,
}

impl Redis {
    /// Creates a publisher, which connects on first use.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// let publisher = Redis::new("redis://localhost").publisher();
    /// ```
    #[must_use]
    pub fn publisher(&self) -> RedisPublisher {
        RedisPublisher {
            broker: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
            min_replicas: 0,
            accepts_data_loss: false,
            replicas: Arc::default(),
            connection: Arc::default(),
        }
    }
}

impl RedisPublisher {
    /// Sets how long a publish waits for a connection and the server's response. Defaults to 30 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::brokers::redis::Redis;
    /// let publisher = Redis::new("redis://localhost").publisher().confirm_timeout(Duration::from_secs(5));
    /// ```
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    /// Stops publishing while fewer than `count` replicas have a message. Defaults to 0.
    ///
    /// This is a minimum. The publisher also waits for [any others that are online](Self#durability).
    ///
    /// If too few replicas respond within a tenth of the [`confirm_timeout`](Self::confirm_timeout), publishing fails
    /// with [`Failed`](PublishError::Failed). The entry stays in the stream, but retries add no copies until the
    /// replicas respond again. A relay retries indefinitely, and raises an alert once the outbox lags by a minute.
    ///
    /// The Redis user also needs `+publish &inbox:probe`.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(broker: inbox_runtime::brokers::redis::Redis) {
    /// let publisher = broker.publisher().wait_for_replicas(1);
    /// # }
    /// ```
    #[must_use]
    pub const fn wait_for_replicas(mut self, count: u32) -> Self {
        self.min_replicas = count;
        self
    }

    /// Accepts that a crash or a failover of Redis can lose published messages. By default, that is not accepted.
    ///
    /// The publisher then waits only for the count of [`wait_for_replicas`](Self::wait_for_replicas), and a relay
    /// neither rejects the server nor raises [alerts about it](Self#durability). Use this in development, or if your
    /// provider makes writes durable in another way.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// let publisher = Redis::new("redis://localhost").publisher().accept_data_loss();
    /// ```
    #[must_use]
    pub const fn accept_data_loss(mut self) -> Self {
        self.accepts_data_loss = true;
        self
    }

    /// Connects if enough replicas respond. Each failure ends its connection, so retries cannot fill the stream.
    async fn connect(&self) -> Result<MultiplexedConnection, SourceError> {
        let mut conn = self.broker.connect(Duration::MAX).await?;
        let is_node = cluster::is_fixed_node(&self.broker.locator, &mut conn).await;
        if is_node.map_err(no_response)? {
            return Err(SourceError::new(cluster::REMEDY));
        }
        if self.min_replicas > 0 {
            // Without a write, `WAIT` also counts a frozen replica. `PUBLISH` is replicated, and stores nothing.
            let probe = redis::cmd("PUBLISH")
                .arg((PROBE_CHANNEL, ""))
                .exec_async(&mut conn)
                .await;
            probe.map_err(|error| {
                SourceError::new(format!(
                    "cannot test the replicas with `PUBLISH {PROBE_CHANNEL}`: {error}"
                ))
            })?;
            self.wait_for_minimum(&mut conn).await?;
        }
        Ok(conn)
    }

    /// Waits until enough replicas have everything that `conn` wrote. `WAIT` ignores the writes of other connections.
    async fn wait_for_minimum(&self, conn: &mut MultiplexedConnection) -> Result<(), SourceError> {
        let (required, limit) = (self.min_replicas, self.confirm_timeout / 10);
        match wait(conn, required, limit).await {
            Ok(found) if found >= required => Ok(()),
            Ok(found) => Err(SourceError::new(format!(
                "only {found} of {required} Redis replicas responded within {limit:?}; restore the others, or lower \
                 `wait_for_replicas`"
            ))),
            Err(error) => Err(SourceError::new(format!("`WAIT` failed: {error}"))),
        }
    }

    /// Waits for the replicas. `info` is the response to [`replication`], which `conn` ran after its writes.
    async fn replicate(
        &self,
        conn: &mut MultiplexedConnection,
        info: Option<Response>,
    ) -> Result<(), SourceError> {
        self.wait_for_minimum(conn).await?;
        let Some(info) = info.map(readable).transpose()?.flatten() else {
            return Ok(());
        };
        // `WAIT` blocks the connection anyway. With this lock, only one batch waits for a replica that has left.
        let mut replicas = self.replicas.lock().await;
        let confirming = replicas.confirm(&self.broker, conn, &info, self.confirm_timeout);
        Box::pin(confirming).await
    }

    async fn find_risk(&self) -> Result<Option<PublishRisk>, SourceError> {
        let mut conn = self.connection().await?;
        let denied = |what: &str| {
            Some(PublishRisk::Degraded(format!(
                "Redis denies {what}, so the publisher cannot wait for the replicas that are online; grant \
                 `+info +wait`, {OR_ACCEPT}"
            )))
        };
        let Some(info) = readable(redis::cmd("INFO").query_async(&mut conn).await)? else {
            return Ok(denied("`INFO`"));
        };
        if info.get("role") == Some("slave") {
            return Err(SourceError::new("the Redis server is a replica"));
        }
        let shortage = self.replicas.lock().await.shortage(&info);
        let has_replicas = info.get("connected_slaves").map(|count| count != "0");
        match (has_replicas, info.is_persistent()) {
            (Some(false), Some(false)) => {
                return Ok(Some(PublishRisk::Volatile(format!(
                    "Redis has neither an append-only file nor a replica, so a crash loses messages that were marked \
                     as sent; set `appendonly yes`, or add a replica, {OR_ACCEPT}"
                ))));
            }
            (None, Some(true)) if info.get("upstash_version").is_some() => {}
            (None, _) | (Some(false), None) => return Ok(denied("parts of `INFO`")),
            (Some(false), Some(true)) => {}
            // This `WAIT` returns immediately.
            (Some(true), _) => match redis::cmd("WAIT").arg((0, 1)).exec_async(&mut conn).await {
                Err(error) if is_denied(&error) => return Ok(denied("`WAIT`")),
                waited => waited.map_err(no_response)?,
            },
        }
        Ok(shortage.map(PublishRisk::Degraded))
    }

    /// Makes the next call reconnect. If the lock is taken, its holder is either connecting or about to fail too.
    fn disconnect(&self) {
        if let Ok(mut slot) = self.connection.try_lock() {
            *slot = None;
        }
    }

    async fn connection(&self) -> Result<MultiplexedConnection, SourceError> {
        let mut slot = self.connection.lock().await;
        match &*slot {
            Some(conn) => Ok(conn.clone()),
            None => Ok(slot.insert(self.connect().await?).clone()),
        }
    }

    async fn query(&self, mut adds: Pipeline) -> Result<Vec<Response>, SourceError> {
        let count = adds.len();
        if !self.accepts_data_loss {
            adds.add_command(replication());
        }
        let mut conn = self.connection().await?;
        let mut responses = adds.query_async(&mut conn).await;
        // redis 1.8 only notices a closed idle connection when it uses it. At worst, the retry adds duplicates.
        if responses
            .as_ref()
            .is_err_and(RedisError::is_connection_dropped)
        {
            *self.connection.lock().await = None;
            conn = self.connection().await?;
            responses = adds.query_async(&mut conn).await;
        }
        let mut responses: Vec<Response> = responses.map_err(no_response)?;
        let info = responses.split_off(count.min(responses.len())).pop();
        if responses.iter().any(|it| matches!(it, Ok(Some(_)))) {
            self.replicate(&mut conn, info).await?;
        }
        Ok(responses)
    }

    /// Adds entries in one round trip, on the shared connection.
    async fn add_all(&self, adds: Pipeline) -> Vec<Result<(), Unpublished>> {
        let count = adds.len();
        if count == 0 {
            return Vec::new();
        }
        let responses = timeout(self.confirm_timeout, self.query(adds)).await;
        let responses = responses.unwrap_or_else(|_| Err(self.timed_out()));
        let results: Vec<Result<(), Unpublished>> = match responses.map_err(Arc::new) {
            Ok(responses) => responses.into_iter().map(confirmed).collect(),
            Err(error) => (0..count).map(|_| Err(error.clone().into())).collect(),
        };
        // Reconnect after a timeout, and after a failover, when the old primary stays connected but rejects writes.
        let has_failed = |result: &Result<(), Unpublished>| {
            !matches!(result, Ok(()) | Err(Unpublished::Unroutable(_)))
        };
        if results.iter().any(has_failed) {
            self.disconnect();
        }
        results
    }

    /// Adds an entry on a connection of its own, because Redis closes the connection if the entry is too large.
    ///
    /// The server's error is often lost with the connection, and managed servers do not reveal their limits. So an
    /// entry also counts as too large if it repeatedly ends its connection to a server that otherwise responds.
    async fn add_large(&self, add: &Cmd) -> Result<(), Unpublished> {
        let mut conn = self.responsive_connection().await?;
        for _ in 0..LARGE_TRIES {
            let response: Response = add.query_async(&mut conn).await;
            match response {
                Err(error) if error.to_string().contains("invalid bulk length") => break,
                Err(error) if error.is_connection_dropped() => {}
                response => {
                    confirmed(response)?;
                    let info = match self.accepts_data_loss {
                        true => None,
                        false => Some(replication().query_async(&mut conn).await),
                    };
                    return Ok(self.replicate(&mut conn, info).await?);
                }
            }
            conn = self.responsive_connection().await?;
        }
        Err(Unpublished::Invalid(
            "Redis closes the connection when it receives the message; raise the server's `proto-max-bulk-len` and \
             `client-query-buffer-limit`, or publish a reference to the content instead"
                .to_owned(),
        ))
    }

    async fn responsive_connection(&self) -> Result<MultiplexedConnection, Unpublished> {
        let mut conn = self.connect().await?;
        let pong: RedisResult<()> = redis::cmd("PING").query_async(&mut conn).await;
        match pong {
            Err(error) if error.code() != Some("NOPERM") => Err(error.into()),
            _ => Ok(conn),
        }
    }

    fn timed_out(&self) -> SourceError {
        let limit = self.confirm_timeout;
        SourceError::new(format!("Redis did not respond within {limit:?}"))
    }
}

#[async_trait]
impl Publisher for RedisPublisher {
    fn system(&self) -> &'static str {
        "redis"
    }

    fn broker_name(&self) -> String {
        self.broker.name()
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.broker.problem());
        problems.extend(confirm_timeout_problem(self.confirm_timeout));
        problems
    }

    async fn risk(&self) -> Result<Option<PublishRisk>, BoxError> {
        if self.accepts_data_loss {
            return Ok(None);
        }
        let risk = timeout(self.confirm_timeout, self.find_risk()).await;
        let risk = risk.unwrap_or_else(|_| Err(self.timed_out()));
        Ok(risk.inspect_err(|_| self.disconnect())?)
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let responses = self
            .publish_all(destination, std::slice::from_ref(envelope))
            .await;
        responses.into_iter().collect()
    }

    /// Adds all entries in one round trip, except for those that may be too large for the server.
    async fn publish_all(
        &self,
        stream: &str,
        envelopes: &[Envelope],
    ) -> Vec<Result<(), PublishError>> {
        let (mut adds, mut large) = (redis::pipe(), Vec::new());
        for (place, envelope) in envelopes.iter().enumerate() {
            let fields = message::fields(envelope);
            let bytes: usize = fields
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum();
            let mut add = redis::cmd("XADD");
            add.arg((stream, "NOMKSTREAM", "*", fields));
            if bytes > LARGE {
                large.push((place, add));
            } else {
                adds.add_command(add);
            }
        }
        adds.ignore_errors();
        let mut results = self.add_all(adds).await;
        for (place, add) in large {
            let result = timeout(self.confirm_timeout, self.add_large(&add)).await;
            let result = result.unwrap_or_else(|_| Err(self.timed_out().into()));
            results.insert(place.min(results.len()), result);
        }
        results
            .into_iter()
            .map(|result| result.map_err(|why| why.at(stream)))
            .collect()
    }
}

/// Returns the command that lists the replicas.
fn replication() -> Cmd {
    let mut info = redis::cmd("INFO");
    info.arg("replication");
    info
}

/// Reads the response to `INFO`. Returns `None` if that is denied.
fn readable(info: Response) -> Result<Option<ServerInfo>, SourceError> {
    match info {
        Err(error) if is_denied(&error) => Ok(None),
        info => Ok(info.map_err(no_response)?.map(ServerInfo)),
    }
}

fn confirmed(response: Response) -> Result<(), Unpublished> {
    let entry = response.map_err(|error| classify(&error))?;
    entry.map(drop).ok_or(Unpublished::Unroutable(
        "the stream does not exist; start the consumer that creates it, or correct the name",
    ))
}

fn classify(error: &RedisError) -> Unpublished {
    match error.code() {
        Some("WRONGTYPE") => Unpublished::Unroutable("the key is not a stream; correct the name"),
        Some("NOPERM" | "OOM") => Unpublished::Rejected(error.to_string()),
        _ => cluster::explain(error).into(),
    }
}

fn no_response(error: impl fmt::Display) -> SourceError {
    SourceError::new(format!("Redis did not respond: {error}"))
}

impl fmt::Debug for RedisPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisPublisher")
            .field("broker", &self.broker)
            .field("confirm_timeout", &self.confirm_timeout)
            .field("min_replicas", &self.min_replicas)
            .field("accepts_data_loss", &self.accepts_data_loss)
            .finish_non_exhaustive()
    }
}
