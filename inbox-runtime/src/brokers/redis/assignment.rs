//! Reading within the prefetch: the consumer's own pending entries, then those whose lease is over, then new ones.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::future::{BoxFuture, FutureExt as _};
use inbox_core::{Assignment, Deliveries, Delivery, Settle as _, SourceError};
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;

use super::group::START;
use super::message::Entry;
use super::session::Session;
use crate::brokers::common::{NACK, next_token};

/// The longest that a read blocks, and so the longest between two looks for leases that are over.
const LONGEST_BLOCK: Duration = Duration::from_secs(5);

/// For so long after a read, the next waits until a quarter of the prefetch is free. Otherwise each ack would cost a read.
const LINGER: Duration = Duration::from_millis(10);

/// How long a stop waits for the answer to the last read. What comes later waits out its lease.
const LAST_READ: Duration = Duration::from_millis(100);

pub(super) fn new(
    session: Arc<Session>,
    conn: MultiplexedConnection,
    prefetch: usize,
    payload_field: String,
) -> Assignment {
    let deliveries = Box::new(StreamDeliveries {
        session: Arc::clone(&session),
        conn: Some(conn),
        payload_field,
        worth_a_read: prefetch.div_ceil(4),
        phase: Phase::History(START.to_owned()),
        reading: None,
        last_read: Instant::now(),
        ready: VecDeque::new(),
    });
    Assignment {
        deliveries,
        settle: session,
    }
}

/// What the next read asks for.
#[derive(Clone)]
enum Phase {
    /// What is pending under this consumer's name, after this id.
    History(String),
    /// Entries whose lease is over, from this id on.
    Expired(String),
    /// New entries, until this time.
    New(Instant),
}

/// What a read brought, and how to go on.
type Read = (Vec<Entry>, Phase);

async fn read(
    session: Arc<Session>,
    mut conn: MultiplexedConnection,
    phase: Phase,
    room: usize,
) -> RedisResult<Read> {
    let (group, conn) = (&session.group, &mut conn);
    let expired = || Phase::Expired(START.to_owned());
    match phase {
        Phase::History(after) => {
            let entries = group.read(conn, &after, room, LONGEST_BLOCK).await?;
            let next = entries.last().map(|last| Phase::History(last.id.clone()));
            let next = next.unwrap_or_else(expired);
            Ok((group.recover(conn, entries).await?, next))
        }
        Phase::Expired(from) => {
            // Their leases are over too if this process stood still.
            let in_flight: HashSet<_> = session.leases().handles().cloned().collect();
            let (next, mut entries) = group.claim(conn, &from, room).await?;
            entries.retain(|entry| !in_flight.contains(&entry.id));
            let next = match next.as_str() {
                START => Phase::New(Instant::now() + LONGEST_BLOCK.min(group.lease / 6)),
                _ => Phase::Expired(next),
            };
            Ok((group.recover(conn, entries).await?, next))
        }
        Phase::New(until) => {
            let left = until.saturating_duration_since(Instant::now());
            // `BLOCK 0` would wait for ever.
            let block = left + Duration::from_millis(1);
            let entries = group.read(conn, ">", room, block).await?;
            let is_over = Instant::now() >= until;
            Ok((entries, if is_over { expired() } else { phase }))
        }
    }
}

struct StreamDeliveries {
    session: Arc<Session>,
    /// For reads alone; `None` once stopped.
    conn: Option<MultiplexedConnection>,
    payload_field: String,
    worth_a_read: usize,
    phase: Phase,
    /// Kept here, so that its entries are not dropped with a call of `next`.
    reading: Option<BoxFuture<'static, RedisResult<Read>>>,
    last_read: Instant,
    ready: VecDeque<Delivery>,
}

#[async_trait]
impl Deliveries for StreamDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let session = Arc::clone(&self.session);
        let received = tokio::select! {
            biased;
            error = session.lost.wait() => Err(error.clone()),
            received = self.receive() => received,
        };
        received.map_err(|error| {
            session.lose(error.clone());
            SourceError::new(format!("lost {}: {error}", session.group))
        })
    }

    async fn stop(&mut self) {
        self.conn = None;
        if let Some(reading) = self.reading.take()
            && let Ok(Ok(read)) = timeout(LAST_READ, reading).await
        {
            self.take(read);
        }
        let untaken = self.ready.drain(..).map(|one| (one.token, NACK));
        self.session.settle(untaken.collect()).await;
    }
}

impl StreamDeliveries {
    async fn receive(&mut self) -> RedisResult<Option<Delivery>> {
        while let Some(conn) = &self.conn {
            if let Some(delivery) = self.ready.pop_front() {
                return Ok(Some(delivery));
            }
            if let Some(reading) = &mut self.reading {
                let read = reading.await;
                self.reading = None;
                self.take(read?);
                continue;
            }
            let room = self.session.leases().wanted();
            let linger = LINGER.saturating_sub(self.last_read.elapsed());
            match room {
                None => self.session.settled.notified().await,
                Some(room) if room < self.worth_a_read && !linger.is_zero() => {
                    let _ = timeout(linger, self.session.settled.notified()).await;
                }
                Some(room) => {
                    let (session, phase) = (Arc::clone(&self.session), self.phase.clone());
                    self.reading = Some(read(session, conn.clone(), phase, room).boxed());
                }
            }
        }
        Ok(None)
    }

    fn take(&mut self, (entries, next): Read) {
        self.phase = next;
        if !entries.is_empty() {
            self.last_read = Instant::now();
        }
        for entry in entries {
            let delivery = Delivery::new(entry.envelope(&self.payload_field), next_token())
                .redelivered(entry.earlier_deliveries > 0)
                .earlier_deliveries(Some(entry.earlier_deliveries));
            let number = delivery.token.number();
            self.session.leases().take(number, entry.id, self.last_read);
            self.ready.push_back(delivery);
        }
    }
}
