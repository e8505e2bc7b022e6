//! Polls the database for due messages and its clock. When idle, that is one request that takes no locks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__internal::ErrorClass;

use crate::backoff;
use crate::connection::{Checkout, STATEMENT_LIMIT, with_timeout};
use crate::context::is_outage;
use crate::db::{
    BuildRows, FailureText, FullPolls, InboxDatabase, Position, StoredRows, Subscriptions,
};
use crate::dispatch::Dispatcher;
use crate::log_limit::log_limited;
use crate::routing::Builds;

/// The shortest pause between two polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Poller<Db: InboxDatabase> {
    dispatcher: Arc<Dispatcher<Db>>,
    /// One for each lane.
    consumers: Vec<Subscriptions>,
    full_polls: FullPolls,
    /// Where the next poll starts, unless it is a full poll.
    position: Position,
    /// One for each source that names its queues.
    builds: Vec<Arc<Builds>>,
    /// The revision of the records that a poll has last given them.
    revision: i64,
}

impl<Db: InboxDatabase> Poller<Db> {
    pub(crate) fn new(dispatcher: Arc<Dispatcher<Db>>, builds: Vec<Arc<Builds>>) -> Self {
        Self {
            consumers: dispatcher.due.subscriptions(),
            full_polls: FullPolls::new(Duration::ZERO),
            position: Position::START,
            dispatcher,
            builds,
            revision: 0,
        }
    }

    /// Runs until the shutdown, which can safely interrupt a poll.
    pub(crate) async fn run(mut self) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let (mut failures, mut health) = (0_u32, dispatcher.cx.task_health("poll"));
        while let Some(polled) = dispatcher
            .cx
            .unless_stopped(with_timeout(STATEMENT_LIMIT, "the poll", self.poll()))
            .await
        {
            dispatcher.cx.record_run(&mut health, &polled);
            let pause = match polled {
                Ok(next) => {
                    failures = 0;
                    dispatcher.cx.monitor.database().record_up();
                    next.min(dispatcher.cx.settings.poll_interval)
                }
                // SQLite's one writer is busy.
                Err(error) if Db::classify(&error) == ErrorClass::Transient => {
                    dispatcher.cx.settings.poll_interval
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    match is_outage::<Db>(&error) {
                        true => dispatcher.cx.monitor.database().record_down(&error),
                        false => dispatcher.cx.monitor.database().record_up(),
                    }
                    log_limited!(
                        warn,
                        (),
                        failures,
                        error = FailureText::of_error(&error).masked(),
                        "polling the database for waiting messages failed; trying again"
                    );
                    backoff::reconnect(failures)
                }
            };
            dispatcher.cx.sleep(MIN_POLL_INTERVAL).await;
            tokio::select! {
                _ = dispatcher.cx.sleep(pause.saturating_sub(MIN_POLL_INTERVAL)) => {}
                () = dispatcher.due.scheduled.notified() => {}
            }
        }
    }

    /// Flags the lanes that are due, and returns the time until the next poll is needed.
    async fn poll(&mut self) -> sqlx::Result<Duration> {
        let dispatcher = Arc::clone(&self.dispatcher);
        let lanes = &dispatcher.due.lanes;
        let mut conn = Checkout::with_own_limits(&dispatcher.cx.pool).await?;
        let mut rows = StoredRows::<Db>::new(conn.get(), dispatcher.cx.session_config.statements());
        let began = Instant::now();
        let is_full =
            dispatcher.due.needs_full_poll.take() || self.full_polls.time_left().is_zero();
        let from = if is_full {
            Position::START
        } else {
            self.position
        };
        let found = rows.poll(&self.consumers, from).await?;
        let mut pause = found.next_due.unwrap_or(Duration::MAX);
        if is_full {
            // `has_stale` is no reason to poll sooner. On a busy consumer, some head has always just finished.
            self.full_polls.record(began.elapsed());
        } else {
            // The work that this poll was woken for may be behind its position.
            pause = pause.min(self.full_polls.time_left());
        }
        self.position = found.horizon;
        dispatcher.due.record_horizon(found.horizon);
        dispatcher.cx.clock.record(found.now);
        dispatcher.apply_controls(found.paused, found.standbys, began);
        dispatcher.breakers.apply_closings(found.breaker_closings);
        let all_rows = lanes.iter().flat_map(|lane| [&lane.new, &lane.retries]);
        for (rows, first_due) in all_rows.zip(found.first_due.into_flattened()) {
            if let Some(position) = first_due {
                rows.cursor.rewind(position);
                dispatcher.due.record_due(rows);
            }
        }
        if found.has_stale {
            dispatcher.due.record_stale();
        }
        if found.builds != self.revision && !self.builds.is_empty() {
            let (statements, began) = (dispatcher.cx.session_config.statements(), Instant::now());
            let records = BuildRows::<Db>::new(conn.get(), statements).all().await?;
            self.builds.iter().for_each(|it| it.apply(&records, began));
            self.revision = records.revision;
        }
        conn.finish().await?;
        Ok(pause)
    }
}
