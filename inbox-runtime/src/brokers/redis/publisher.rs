//! Publishing with `XADD`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{Envelope, PublishError, Publisher, SourceError};
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisError, RedisResult};
use tokio::sync::Mutex;

use super::broker::Redis;
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished};

/// A [`Publisher`] that adds entries to Redis streams and waits for the server's response.
///
/// Created by [`Redis::publisher`]. The destination is the key of a stream. The publisher creates the stream if it is
/// missing, and never trims it. It writes the fields that [`RedisSource`](super::RedisSource) reads. Clones share the
/// connection.
///
/// An unconfirmed message counts as not published, although Redis may have added it. Redis can also lose a confirmed
/// message; see [Durability](Redis#durability).
///
/// # Examples
///
/// ```
/// use inbox_runtime::Envelope;
/// use inbox_runtime::brokers::{PublishError, Publisher, Redis};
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
    connection: Arc<Mutex<Option<MultiplexedConnection>>>,
}

impl Redis {
    /// Creates a publisher, which connects on first use.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::Redis;
    /// let publisher = Redis::new("redis://localhost").publisher();
    /// ```
    #[must_use]
    pub fn publisher(&self) -> RedisPublisher {
        RedisPublisher {
            broker: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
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
    /// # use inbox_runtime::brokers::Redis;
    /// let publisher = Redis::new("redis://localhost").publisher().confirm_timeout(Duration::from_secs(5));
    /// ```
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    async fn connection(&self) -> Result<MultiplexedConnection, SourceError> {
        let mut slot = self.connection.lock().await;
        match &*slot {
            Some(conn) => Ok(conn.clone()),
            None => Ok(slot
                .insert(self.broker.connect(Duration::MAX).await?)
                .clone()),
        }
    }

    async fn query(&self, adds: &Pipeline) -> Result<Vec<RedisResult<()>>, SourceError> {
        let mut responses = adds.query_async(&mut self.connection().await?).await;
        // The client only notices a closed idle connection when it uses it. At worst, the retry adds duplicates.
        if responses
            .as_ref()
            .is_err_and(RedisError::is_connection_dropped)
        {
            *self.connection.lock().await = None;
            responses = adds.query_async(&mut self.connection().await?).await;
        }
        responses.map_err(|error| SourceError::new(format!("Redis did not respond: {error}")))
    }
}

#[async_trait]
impl Publisher for RedisPublisher {
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let responses = self
            .publish_all(destination, std::slice::from_ref(envelope))
            .await;
        responses.into_iter().collect()
    }

    /// Adds all entries in one round trip.
    async fn publish_all(
        &self,
        stream: &str,
        envelopes: &[Envelope],
    ) -> Vec<Result<(), PublishError>> {
        if envelopes.is_empty() {
            return Vec::new();
        }
        let mut adds = redis::pipe();
        for envelope in envelopes {
            adds.cmd("XADD")
                .arg((stream, "*", message::fields(envelope)));
        }
        let limit = self.confirm_timeout;
        let responses = tokio::time::timeout(limit, self.query(adds.ignore_errors()))
            .await
            .unwrap_or_else(|_| {
                Err(SourceError::new(format!(
                    "Redis did not respond within {limit:?}"
                )))
            });
        let responses: Vec<Result<(), Unpublished>> = match responses.map_err(Arc::new) {
            Ok(responses) => responses
                .into_iter()
                .map(|response| response.map_err(classify))
                .collect(),
            Err(error) => envelopes
                .iter()
                .map(|_| Err(error.clone().into()))
                .collect(),
        };
        // After a failover, the old primary stays connected but rejects writes, so reconnect. If the lock is taken, its
        // holder is either connecting or about to fail too.
        if responses.iter().any(Result::is_err)
            && let Ok(mut slot) = self.connection.try_lock()
        {
            *slot = None;
        }
        responses
            .into_iter()
            .map(|response| response.map_err(|why| why.at(stream)))
            .collect()
    }
}

fn classify(error: RedisError) -> Unpublished {
    match error.code() {
        // The key holds a value that is not a stream.
        Some("WRONGTYPE") => Unpublished::Unroutable,
        Some("NOPERM" | "OOM") => Unpublished::Rejected(error.to_string()),
        _ => error.into(),
    }
}

impl fmt::Debug for RedisPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisPublisher")
            .field("broker", &self.broker)
            .field("confirm_timeout", &self.confirm_timeout)
            .finish_non_exhaustive()
    }
}
