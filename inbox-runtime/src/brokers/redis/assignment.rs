//! Connects the pull loop to a consumer group. Any command that fails ends the assignment.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::adapter::{Assignment, Delivery, SettleError};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult};
use tokio::time::timeout;

use super::group::{Group, START};
use super::message::Entry;
use crate::brokers::common::next_token;
use crate::brokers::pull::{self, Fetched, PullBroker, PullOptions, PullState, SettleResults};
use crate::log_limit::log_limited;

/// The maximum time that a read blocks, and therefore the maximum time between scans for expired leases.
const MAX_BLOCK: Duration = Duration::from_secs(5);

/// How long a stop waits for the last read. Entries that arrive later wait until their leases expire.
const LAST_READ: Duration = Duration::from_millis(100);

/// Starts consuming. `reads` is a separate connection, so that no ack waits behind a blocking read.
pub(super) fn open(
    group: Group,
    conn: MultiplexedConnection,
    reads: MultiplexedConnection,
    prefetch: NonZeroUsize,
    payload_field: String,
) -> Assignment {
    let options = PullOptions {
        // Extend at least every ten seconds, because servers and proxies close idle connections.
        lease: Some(group.lease.min(Duration::from_mins(1))),
        // Otherwise each ack would cost a read.
        min_batch: prefetch.get().div_ceil(4).min(pull::MAX_BATCH),
        linger: Duration::from_millis(10),
        ..PullOptions::default()
    };
    let state = PullState::new(prefetch, prefetch);
    let consumer = Consumer {
        state: Arc::clone(&state),
        group,
        conn,
        reader: Mutex::new(Some((reads, Phase::History(START.to_owned())))),
        payload_field,
    };
    pull::open(Arc::new(consumer), state, options)
}

struct Consumer {
    state: Arc<PullState<String>>,
    group: Group,
    conn: MultiplexedConnection,
    /// Taken for the duration of a read, so that canceling the read closes the connection and ends it on the server.
    reader: Mutex<Option<(MultiplexedConnection, Phase)>>,
    payload_field: String,
}

/// The entries that the next read requests.
enum Phase {
    /// Entries that are pending under this consumer's name, after this id.
    History(String),
    /// Entries with expired leases, after this id.
    Expired(String),
    /// New entries, until this time. `end` is the group's last id, if the last read reached the end of the stream.
    New { until: Instant, end: Option<String> },
}

impl Consumer {
    async fn read(&self, limit: usize) -> RedisResult<Vec<Entry>> {
        let Some((mut conn, phase)) = self.reader.lock().take() else {
            return Ok(Vec::new());
        };
        let group = &self.group;
        let expired = || Phase::Expired(START.to_owned());
        let (entries, next) = match phase {
            Phase::History(after) => {
                let entries = group.read_pending(&mut conn, &after, limit).await?;
                let next = entries.last().map(|last| Phase::History(last.id.clone()));
                let next = next.unwrap_or_else(expired);
                (group.recover(&mut conn, entries).await?, next)
            }
            Phase::Expired(after) => {
                let mut ids = group.expired(&mut conn, &after, limit).await?;
                let next = match ids.last().filter(|_| ids.len() == limit) {
                    Some(last) => Phase::Expired(last.clone()),
                    None => Phase::New {
                        until: Instant::now() + MAX_BLOCK.min(group.lease / 6),
                        end: None,
                    },
                };
                // Our own leases have expired too if this process was suspended, or their entries were trimmed.
                let in_flight: HashSet<_> = self.state.unsettled(|_| true).into_iter().collect();
                ids.retain(|id| !in_flight.contains(id));
                let entries = group.claim(&mut conn, &ids, group.lease).await?;
                (group.recover(&mut conn, entries).await?, next)
            }
            Phase::New { until, end } => {
                let left = until.saturating_duration_since(Instant::now());
                // `BLOCK 0` would wait forever.
                let wait = end.as_deref().zip(Some(left + Duration::from_millis(1)));
                let (entries, last) = group.read_new(&mut conn, limit, wait).await?;
                let end = (entries.len() < limit).then_some(last);
                let next = Phase::New { until, end };
                let is_over = Instant::now() >= until;
                (entries, if is_over { expired() } else { next })
            }
        };
        *self.reader.lock() = Some((conn, next));
        Ok(entries)
    }

    fn describe(&self, error: &RedisError) -> String {
        format!("lost {}: {error}", self.group)
    }

    async fn set_idle(&self, ids: &[String], idle: Duration) -> SettleResults {
        let result = self.group.set_idle(&mut self.conn.clone(), ids, idle).await;
        if let Err(error) = &result {
            self.state.fail(self.describe(error));
        }
        let each = |_| result.as_ref().copied().map_err(|_| SettleError::Gone);
        ids.iter().map(each).collect()
    }
}

#[async_trait]
impl PullBroker for Consumer {
    type Handle = String;

    async fn fetch(&self, limit: usize) -> Result<Fetched<String>, String> {
        let cancelled = async {
            self.state.stopped.cancelled().await;
            let _ = timeout(LAST_READ, self.state.ended.cancelled()).await;
        };
        let entries = tokio::select! {
            biased;
            () = cancelled => Vec::new(),
            read = self.read(limit) => read.map_err(|error| self.describe(&error))?,
        };
        let deliver = |entry: Entry| {
            // Claims store this, so its format must not change. An entry's id begins with its time.
            let broker_id = [&*self.group.stream, &entry.id].join(":");
            let envelope = entry.envelope(&self.payload_field).broker_id(broker_id);
            let delivery = Delivery::new(envelope, next_token())
                .redelivered(entry.earlier_deliveries > 0)
                .earlier_deliveries(Some(entry.earlier_deliveries));
            (entry.id, delivery)
        };
        Ok(entries.into_iter().map(deliver).collect())
    }

    async fn ack(self: Arc<Self>, ids: Vec<String>) {
        let permit = self.state.unconfirmed.reserve(ids.len()).await;
        tokio::spawn(async move {
            if let Err(error) = self.group.ack(&mut self.conn.clone(), &ids).await {
                log_limited!(
                    warn,
                    &self.group.stream,
                    stream = %self.group.stream,
                    group = %self.group.name,
                    %error,
                    "an ack was not confirmed; its message may be redelivered"
                );
                self.state.fail(self.describe(&error));
            }
            drop(permit);
        });
    }

    /// Expires the leases. Redis cannot delay an entry.
    async fn nack(&self, entries: Vec<(String, Duration)>) -> SettleResults {
        let ids: Vec<_> = entries.into_iter().map(|(id, _)| id).collect();
        self.set_idle(&ids, self.group.lease).await
    }

    /// Sends the command even for no entries, which keeps the connection open and detects its loss.
    async fn extend(&self, ids: Vec<String>) {
        self.set_idle(&ids, Duration::ZERO).await;
    }
}
