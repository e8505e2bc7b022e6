//! Connects the pull loop to a consumer group. Any command that fails ends the assignment.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::adapter::{Assignment, Delivery, SettleError};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, RedisResult};
use tokio::time::timeout;

use super::group::{Group, START};
use super::message::Entry;
use super::turn::Turn;
use crate::brokers::common::next_token;
use crate::brokers::pull::{self, Fetched, PullBroker, PullOptions, PullState, SettleResults};
use crate::log_limit::log_limited;

/// The maximum time that a read blocks, and therefore the maximum time between scans for expired leases.
const MAX_BLOCK: Duration = Duration::from_secs(5);

/// How long a stop waits for the last read. Entries that arrive later wait until their leases expire.
const LAST_READ: Duration = Duration::from_millis(100);

/// How often a reader asks for the turn.
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);

/// Starts consuming. `reads` is a separate connection, so that no ack waits behind a blocking read.
pub(super) fn open(
    group: Group,
    conn: MultiplexedConnection,
    reads: MultiplexedConnection,
    prefetch: NonZeroUsize,
    payload_field: String,
    needs_order: bool,
) -> Assignment {
    let turn = needs_order.then(|| Turn::new(&group));
    let (phase, lease) = match &turn {
        Some(turn) => (Phase::Standby, turn.lease),
        None => (Phase::History(START.to_owned()), group.lease),
    };
    let options = PullOptions {
        // Extend at least every ten seconds, because servers and proxies close idle connections.
        lease: Some(lease.min(Duration::from_mins(1))),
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
        reader: Mutex::new(Some((reads, phase, START.to_owned()))),
        turn,
        payload_field,
    };
    pull::open(Arc::new(consumer), state, options)
}

struct Consumer {
    state: Arc<PullState<String>>,
    group: Group,
    conn: MultiplexedConnection,
    /// Taken for the duration of a read, so that canceling the read closes the connection and ends it on the server.
    /// The text is the group's last id after the latest read of new entries.
    reader: Mutex<Option<(MultiplexedConnection, Phase, String)>>,
    /// `None` if several readers may share the stream.
    turn: Option<Turn>,
    payload_field: String,
}

/// The entries that the next read requests.
enum Phase {
    /// None, while another reader has the turn.
    Standby,
    /// All pending entries, which earlier readers have left, after this id.
    Takeover(String),
    /// Entries that are pending under this consumer's name, after this id.
    History(String),
    /// Entries with expired leases, after this id.
    Expired(String),
    /// New entries, until this time. `end` is the group's last id, if the last read reached the end of the stream.
    New { until: Instant, end: Option<String> },
}

impl Consumer {
    async fn read(&self, limit: usize) -> RedisResult<Vec<Entry>> {
        let Some((mut conn, phase, mut seen)) = self.reader.lock().take() else {
            return Ok(Vec::new());
        };
        let group = &self.group;
        let expired = || Phase::Expired(START.to_owned());
        let (entries, next) = match phase {
            Phase::Standby => match &self.turn {
                Some(turn) if !turn.take(group, &mut conn).await? => {
                    tokio::time::sleep(STANDBY_INTERVAL).await;
                    (Vec::new(), Phase::Standby)
                }
                _ => (Vec::new(), Phase::Takeover(START.to_owned())),
            },
            Phase::Takeover(after) => {
                let ids = group
                    .pending(&mut conn, &after, limit, Duration::ZERO)
                    .await?;
                let next = ids.last().cloned().map_or_else(expired, Phase::Takeover);
                (self.claim(&mut conn, &ids, Duration::ZERO).await?, next)
            }
            Phase::History(after) => {
                let entries = group.read_pending(&mut conn, &after, limit).await?;
                let next = entries.last().map(|last| Phase::History(last.id.clone()));
                let next = next.unwrap_or_else(expired);
                (group.recover(&mut conn, entries).await?, next)
            }
            Phase::Expired(after) => {
                let mut ids = group.pending(&mut conn, &after, limit, group.lease).await?;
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
                (self.claim(&mut conn, &ids, group.lease).await?, next)
            }
            Phase::New { until, end } => {
                let left = until.saturating_duration_since(Instant::now());
                // `BLOCK 0` would wait forever.
                let wait = end.as_deref().zip(Some(left + Duration::from_millis(1)));
                let turn = self.turn.as_ref().map(|it| it.name.as_str());
                let (entries, last) = group.read_new(&mut conn, limit, wait, &seen, turn).await?;
                if last != "$" {
                    seen.clone_from(&last);
                }
                let end = (entries.len() < limit).then_some(last);
                let next = Phase::New { until, end };
                let is_over = Instant::now() >= until;
                (entries, if is_over { expired() } else { next })
            }
        };
        *self.reader.lock() = Some((conn, next, seen));
        Ok(entries)
    }

    async fn claim(
        &self,
        conn: &mut MultiplexedConnection,
        ids: &[String],
        idle: Duration,
    ) -> RedisResult<Vec<Entry>> {
        let entries = self.group.claim(conn, ids, idle).await?;
        if !entries.is_empty() {
            self.renew_turn(conn).await?;
        }
        self.group.recover(conn, entries).await
    }

    async fn renew_turn(&self, conn: &mut MultiplexedConnection) -> RedisResult<()> {
        match &self.turn {
            Some(turn) if !turn.renew(&self.group, conn).await? => {
                Err((ErrorKind::Client, "another process has taken over").into())
            }
            _ => Ok(()),
        }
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
            let envelope = entry.delivered(&self.group.stream, &self.payload_field);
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
        if let Err(error) = self.renew_turn(&mut self.conn.clone()).await {
            self.state.fail(self.describe(&error));
        }
    }

    async fn leave(&self) {
        if let Some(turn) = &self.turn {
            turn.release(&self.group, &mut self.conn.clone()).await;
        }
    }
}
