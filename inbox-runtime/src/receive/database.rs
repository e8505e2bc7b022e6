//! Receives messages that wait in the database: parked ones that are due, and replayed ones.
//!
//! To the other stages it is one more source. A lease stands for the delivery: if the process dies, the lease runs out
//! and the message comes again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{
    Capabilities, Delivery, Envelope, ErrorClass, InboxDatabase, LeaseTerms, LeasedMessage,
    MessageId,
};
use tokio::sync::OwnedSemaphorePermit;

use super::leases::Leases;
use super::prefetch::Prefetch;
use super::routing;
use crate::connection::{ClosedUnlessDone, STATEMENT_LIMIT, limited};
use crate::model::{Context, Job, Receipt, Route, Stored};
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
    prefetch: Prefetch,
    /// What this process is called in the rows that it leases.
    name: String,
}

/// When to poll again.
enum Again {
    After(Duration),
    WhenThereIsRoom,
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
        Self {
            routes: routes.map(|route| (route.source.clone(), route)).collect(),
            any_source: any_source.with(capabilities),
            leases: Arc::new(Leases::new(cx.pool.clone(), Arc::clone(&cx.layout))),
            prefetch: Prefetch::new(cx.prefetch),
            name: format!("{}-{:08x}", std::process::id(), fastrand::u32(..)),
            cx,
        }
    }

    /// Runs until the shutdown, and then until every lease is settled.
    pub(crate) async fn run(self) {
        // Only the end of the grace period interrupts a poll: what it leases would wait for the lease to run out.
        let cut_off = &self.cx.cut_off;
        cut_off.run_until_cancelled(self.poll_until_stopped()).await;
        self.prefetch.all_settled().await;
        let catching_up = async {
            while self.leases.catch_up().await.is_err() {
                tokio::time::sleep(backoff::reconnect(1)).await;
            }
        };
        cut_off
            .run_until_cancelled(tokio::time::timeout(STATEMENT_LIMIT, catching_up))
            .await;
    }

    async fn poll_until_stopped(&self) {
        let cx = &self.cx;
        let mut failures = 0_u32;
        let mut redated = None;
        while !cx.stop.is_cancelled() {
            let again = match limited(STATEMENT_LIMIT, "the poll", self.poll(&mut redated)).await {
                Ok(None) => return,
                Ok(Some(again)) => {
                    failures = 0;
                    cx.monitor.database().note_up();
                    again
                }
                // SQLite's one writer is busy.
                Err(error) if Db::classify(&error) == ErrorClass::Transient => {
                    Again::After(cx.settings.poll_interval)
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    cx.monitor.database().note_down(&error);
                    tracing::warn!(
                        failures,
                        error = &error as &dyn std::error::Error,
                        "the messages that wait in the database cannot be read; trying again"
                    );
                    Again::After(backoff::reconnect(failures))
                }
            };
            match again {
                Again::After(pause) => tokio::select! {
                    _ = cx.pause(pause) => {}
                    () = cx.parked.notified() => {}
                },
                Again::WhenThereIsRoom => tokio::select! {
                    _ = cx.pause(cx.settings.poll_interval) => {}
                    _ = self.prefetch.slot() => {}
                },
            }
        }
    }

    /// Leases and queues what is due, as far as there is room. `None`: the shutdown came first.
    ///
    /// The first poll, and the first after each jump of the clock, corrects dates; `redated` counts those jumps.
    async fn poll(&self, redated: &mut Option<u64>) -> Result<Option<Again>, sqlx::Error> {
        let (cx, statements) = (&self.cx, self.cx.layout.statements());
        self.leases.catch_up().await?;
        let Some(conn) = cx.unless_stopped(cx.pool.acquire()).await else {
            return Ok(None);
        };
        let mut conn = ClosedUnlessDone::new(conn?);
        let terms = LeaseTerms {
            consumers: &self.consumers(),
            worker: &self.name,
            duration: cx.lease,
            most: self.prefetch.free(),
        };
        let leased = match terms.most {
            0 => Vec::new(),
            _ => Db::lease(&mut conn.conn, statements, &terms).await?,
        };
        let is_full = leased.len() >= terms.most;
        for message in leased {
            if let Some(slot) = self.prefetch.slot().await {
                cx.queue.push(self.job(message, slot));
            }
        }
        // Asked without room too: the health report wants to know whether the database answers.
        let asking = Db::next_due(&mut conn.conn, statements, terms.consumers);
        let Some((now, due)) = cx.unless_stopped(asking).await.transpose()? else {
            return Ok(None);
        };
        cx.clock.note(now);
        let jumps = Some(cx.clock.jumps());
        if *redated != jumps {
            Db::redate(&mut conn.conn, statements, Clock::TOLERANCE).await?;
            *redated = jumps;
        }
        conn.done();
        if is_full {
            return Ok(Some(Again::WhenThereIsRoom));
        }
        let pause = due.unwrap_or(Duration::MAX).max(SHORTEST_PAUSE);
        Ok(Some(Again::After(pause.min(cx.settings.poll_interval))))
    }

    /// The consumers of this process, and `""` for messages that go to whoever takes their type.
    fn consumers(&self) -> Vec<&str> {
        let consumers = self
            .any_source
            .handlers
            .iter()
            .map(|handler| handler.consumer.as_str());
        BTreeSet::from_iter(consumers.chain([""]))
            .into_iter()
            .collect()
    }

    fn job(&self, message: LeasedMessage, slot: OwnedSemaphorePermit) -> Job<Db> {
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
            unreadable,
        };
        let route = match self.routes.get(&message.source) {
            Some(route) => Arc::clone(route),
            None => Arc::new(Route {
                source: message.source,
                ..self.any_source.with(self.any_source.capabilities.clone())
            }),
        };
        let token = self.leases.add(message.lease);
        let delivery = Delivery::new(envelope, token).redelivered(message.is_taken_over);
        let receipt = Receipt::new(Arc::clone(&self.leases) as _, slot, Some(stored));
        routing::job(route, delivery, receipt)
    }
}
