//! Receives messages that wait in the database: parked ones that are due, and replayed ones.
//!
//! To the other stages it is one more source. A lease stands for the delivery: if the process dies, the lease runs out
//! and the message comes again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use inbox_core::{
    Capabilities, Delivery, Envelope, ErrorClass, InboxDatabase, LeaseTerms, LeasedMessage,
    MessageId,
};
use tokio::sync::OwnedSemaphorePermit;

use super::leases::Leases;
use super::prefetch::Prefetch;
use super::routing;
use crate::connection::{ClosedUnlessDone, STATEMENT_LIMIT, limited};
use crate::model::{Context, Route, Stored};
use crate::observe::Clock;
use crate::wait::backoff;

/// The shortest pause after a poll that left room.
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct DatabaseReceiver<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    /// By the source that delivered a message first.
    routes: HashMap<String, Arc<Route<Db>>>,
    /// For sources that are no longer configured.
    any_source: Route<Db>,
    leases: Arc<Leases<Db>>,
    /// One for each consumer, so that a slow one leaves room for the others; `""` for what goes by its type.
    prefetch: BTreeMap<String, Prefetch>,
    /// Consumers that work again, and since when, until all their messages are woken.
    recovered: BTreeMap<String, Instant>,
    /// How often the clock had jumped when dates were last corrected. The first poll corrects them too.
    redated: Option<u64>,
    /// What this process is called in the rows that it leases.
    name: String,
}

/// When to poll again: after a pause, or as soon as one of the consumers that are full has room.
struct Again {
    after: Duration,
    full: Vec<String>,
}

impl Again {
    const fn after(pause: Duration) -> Self {
        Self {
            after: pause,
            full: Vec::new(),
        }
    }
}

impl<Db: InboxDatabase> DatabaseReceiver<Db> {
    pub(crate) fn new<'r>(
        cx: Arc<Context<Db>>,
        routes: impl Iterator<Item = &'r Route<Db>>,
        any_source: &Route<Db>,
    ) -> Self {
        // The row itself waits, however long, and nobody counts.
        let capabilities = Capabilities::new()
            .longest_delay(Duration::MAX)
            .counts_hand_backs(false)
            .settle_window(cx.lease);
        let routes = routes.map(|route| Arc::new(route.with(capabilities.clone())));
        let consumers = any_source
            .handlers
            .iter()
            .map(|handler| handler.consumer.as_str());
        let prefetch = |consumer: &str| (consumer.to_owned(), Prefetch::new(cx.prefetch));
        Self {
            routes: routes.map(|route| (route.source.clone(), route)).collect(),
            any_source: any_source.with(capabilities),
            leases: Arc::new(Leases::new(cx.pool.clone(), Arc::clone(&cx.layout))),
            prefetch: consumers.chain([""]).map(prefetch).collect(),
            recovered: BTreeMap::new(),
            redated: None,
            name: format!("{}-{:08x}", std::process::id(), fastrand::u32(..)),
            cx,
        }
    }

    /// Runs until the shutdown, and then until every lease is settled.
    pub(crate) async fn run(mut self) {
        // Only the end of the grace period interrupts a poll: what it leases would wait for the lease to run out.
        let cut_off = self.cx.cut_off.clone();
        cut_off.run_until_cancelled(self.poll_until_stopped()).await;
        for prefetch in self.prefetch.values() {
            prefetch.all_settled().await;
        }
        let catching_up = async {
            while self.leases.catch_up().await.is_err() {
                tokio::time::sleep(backoff::reconnect(1)).await;
            }
        };
        cut_off
            .run_until_cancelled(tokio::time::timeout(STATEMENT_LIMIT, catching_up))
            .await;
    }

    async fn poll_until_stopped(&mut self) {
        let cx = Arc::clone(&self.cx);
        let mut failures = 0_u32;
        while !cx.stop.is_cancelled() {
            let again = match limited(STATEMENT_LIMIT, "the poll", self.poll()).await {
                Ok(None) => return,
                Ok(Some(again)) => {
                    failures = 0;
                    cx.monitor.database().note_up();
                    again
                }
                // SQLite's one writer is busy.
                Err(error) if Db::classify(&error) == ErrorClass::Transient => {
                    Again::after(cx.settings.poll_interval)
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    cx.monitor.database().note_down(&error);
                    tracing::warn!(
                        failures,
                        error = &error as &dyn std::error::Error,
                        "the messages that wait in the database cannot be read; trying again"
                    );
                    Again::after(backoff::reconnect(failures))
                }
            };
            let full = again
                .full
                .iter()
                .filter_map(|consumer| self.prefetch.get(consumer));
            let mut room: FuturesUnordered<_> = full.map(Prefetch::slot).collect();
            tokio::select! {
                _ = cx.pause(again.after) => {}
                () = cx.parked.notified() => {}
                Some(_) = room.next() => {}
            }
        }
    }

    /// Leases and queues what is due, as far as there is room. `None`: the shutdown came first.
    async fn poll(&mut self) -> Result<Option<Again>, sqlx::Error> {
        let cx = Arc::clone(&self.cx);
        let statements = cx.layout.statements();
        self.leases.catch_up().await?;
        let Some(conn) = cx.unless_stopped(cx.pool.acquire()).await else {
            return Ok(None);
        };
        let mut conn = ClosedUnlessDone::new(conn?);
        self.wake(&mut conn.conn).await?;
        let all = self.prefetch.keys().map(String::as_str);
        let free = |consumer: &&str| self.prefetch.get(*consumer).map_or(0, Prefetch::free);
        let (full, with_room): (Vec<_>, Vec<_>) = all.partition(|consumer| free(consumer) == 0);
        let terms = LeaseTerms {
            consumers: &with_room,
            worker: &self.name,
            duration: cx.lease,
            most: with_room.iter().map(free).min().unwrap_or(1),
        };
        let leased = Db::lease(&mut conn.conn, statements, &terms).await?;
        let may_be_more = leased.len() >= terms.most;
        for message in leased {
            if let Some(prefetch) = self.prefetch.get(&message.consumer)
                && let Some(slot) = prefetch.slot().await
            {
                self.enqueue(message, slot);
            }
        }
        let asking = Db::next_due(&mut conn.conn, statements, terms.consumers);
        let Some((now, due)) = cx.unless_stopped(asking).await.transpose()? else {
            return Ok(None);
        };
        cx.clock.note(now);
        let jumps = Some(cx.clock.jumps());
        if self.redated != jumps {
            Db::redate(&mut conn.conn, statements, Clock::TOLERANCE).await?;
            self.redated = jumps;
        }
        conn.done();
        if may_be_more {
            return Ok(Some(Again::after(Duration::ZERO)));
        }
        let pause = due.unwrap_or(Duration::MAX).max(SHORTEST_PAUSE);
        Ok(Some(Again {
            after: pause.min(cx.settings.poll_interval),
            full: full.into_iter().map(str::to_owned).collect(),
        }))
    }

    /// Makes due what waits for a handler that works again, a part with each poll.
    async fn wake(&mut self, conn: &mut Db::Connection) -> Result<(), sqlx::Error> {
        for handler in &self.any_source.handlers {
            if let Some(since) = handler.recovery.take(Instant::now()) {
                let latest = self
                    .recovered
                    .entry(handler.consumer.to_string())
                    .or_insert(since);
                *latest = since.max(*latest);
            }
        }
        // After an error the rest comes when it is due: a wake that keeps failing must not stop the leases.
        for (consumer, since) in std::mem::take(&mut self.recovered) {
            if Db::wake(
                conn,
                self.cx.layout.statements(),
                &consumer,
                since.elapsed(),
            )
            .await?
            {
                self.recovered.insert(consumer, since);
            }
        }
        Ok(())
    }

    fn enqueue(&self, message: LeasedMessage, slot: OwnedSemaphorePermit) {
        let (envelope, unreadable) = match message.envelope {
            Ok(envelope) => (envelope, None),
            Err(error) => (
                Envelope::new(message.payload).id(&message.message_id),
                Some(format!("{error}; row {}", message.lease.row)),
            ),
        };
        let consumer = Some(message.consumer).filter(|consumer| !consumer.is_empty());
        let stored = Stored {
            id: consumer
                .as_ref()
                .and(MessageId::new(&message.message_id).ok()),
            consumer,
            waited: message.waited,
            unreadable,
        };
        let route = match self.routes.get(&message.source) {
            Some(route) => Arc::clone(route),
            None => Arc::new(Route {
                source: message.source,
                ..self.any_source.with(self.any_source.capabilities.clone())
            }),
        };
        let Some(token) = self.leases.add(message.lease) else {
            return;
        };
        let delivery = Delivery::new(envelope, token).redelivered(message.is_taken_over);
        let settle = Arc::clone(&self.leases);
        routing::enqueue(&self.cx, &route, delivery, settle, slot, Some(stored));
    }
}
