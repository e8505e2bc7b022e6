//! Receives from one source, and reopens it when it is lost or resumed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use inbox_core::adapter::{Assignment, Peer, Source, SourceError};

use super::checks::{SourceChecks, ask};
use super::depth;
use super::gap;
use super::positions::Positions;
#[cfg(feature = "cron")]
use super::schedule;
use super::start::Start;
use crate::backoff;
use crate::context::Context;
use crate::db::{FailureText, InboxDatabase, Received};
use crate::dispatch::{Dispatcher, Intake};
use crate::log_limit::log_limited;
use crate::observe::SourceTracker;
use crate::origin::{Origin, Prefetch};
use crate::routing::Route;
use crate::task::{spawn, timeout};
use tokio_util::task::AbortOnDropHandle;

/// How long a source may take to open, and to stop delivering.
const OPEN_LIMIT: Duration = Duration::from_secs(30);
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// How long a sender's source must be without a request before it stops.
const DRAIN_WAIT: Duration = Duration::from_millis(1);

/// How long a resumed source waits for the deliveries from before its pause.
const RESUME_LIMIT: Duration = Duration::from_mins(1);

pub(crate) struct BrokerReceiver<Db: InboxDatabase> {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) route: Route<Db>,
    pub(crate) checks: SourceChecks,
    pub(crate) tracker: Arc<SourceTracker>,
    pub(crate) positions: Arc<Positions>,
    pub(crate) start: Start,
}

impl<Db: InboxDatabase> BrokerReceiver<Db> {
    /// Runs until the shutdown, and then until every delivery is settled.
    pub(crate) async fn run(mut self, dispatcher: Arc<Dispatcher<Db>>) {
        let (cx, name, source) = (&dispatcher.cx, &self.route.source, &self.source);
        let watching = [
            spawn(gap::watch(
                Arc::clone(cx),
                name.clone(),
                Arc::clone(source),
                Arc::clone(&self.tracker),
            )),
            #[cfg(feature = "cron")]
            spawn(schedule::watch(
                Arc::clone(cx),
                name.clone(),
                Arc::clone(source),
            )),
        ];
        spawn(depth::watch(
            Arc::clone(&dispatcher.cx),
            self.route.source.clone(),
            Arc::clone(&self.source),
            Arc::clone(&self.tracker),
        ));
        // Only a delivery resets this, so a source that is lost right after opening keeps backing off.
        let mut tries = 0_u32;
        while let Some(opened) = dispatcher.cx.unless_stopped(self.open(&dispatcher)).await {
            tries = tries.saturating_add(1);
            let (what, error) = match opened {
                Err(error) => ("the source cannot be opened; trying again", error),
                Ok((assignment, route)) => {
                    match self
                        .receive(&dispatcher, assignment, route, &mut tries)
                        .await
                    {
                        Ok(()) => continue,
                        Err(error) => ("the source was lost; opening it again", error),
                    }
                }
            };
            let text = FailureText::of_error(&error);
            // An error that lasts is repeated by its alert.
            if !self.tracker.health.is_down_with(&text) {
                log_limited!(
                    warn,
                    (&self.route.source, what),
                    source = %self.route.source,
                    system = self.route.system,
                    failures = tries,
                    error = text.masked(),
                    "{what}"
                );
            }
            self.tracker.health.record_down(&error);
            // Back off even after deliveries, because a source whose acks fail would deliver and disconnect in a loop.
            dispatcher.cx.sleep(backoff::reconnect(tries)).await;
        }
        // A gap or a schedule may still have to be recorded.
        let _ = timeout(STOP_LIMIT, join_all(watching)).await;
    }

    /// Opens the source, unless the broker's current settings could lose messages or process them twice.
    async fn open(
        &mut self,
        dispatcher: &Dispatcher<Db>,
    ) -> Result<(Assignment, Arc<Route<Db>>), SourceError> {
        // Brokers limit how long and how often a delivery may go unacknowledged, so a paused source stays closed.
        let has_broker = self.source.capabilities().peer == Peer::Broker;
        let resumed = || dispatcher.wait_for_pause_state(&self.route, false);
        if has_broker && resumed().now_or_never().is_none() {
            // The instance must stay ready, or the deploy that the pause waits for could not be rolled out.
            self.tracker.health.record_up();
            resumed().await;
        }
        // The messages that this process keeps for another build must arrive in order too.
        self.checks.limits.needs_order |= self
            .route
            .builds
            .as_ref()
            .is_some_and(|it| it.keeps_order());
        if has_broker {
            self.wait_for_database(&dispatcher.cx).boxed().await;
        }
        let opening = async {
            let info = self.source.inspect(&self.checks.limits).await?;
            self.checks.warn(&info);
            self.checks.report(&dispatcher.cx, &[]);
            let problems = self.checks.problems(&info);
            if !problems.is_empty() {
                return Err(SourceError::new(problems.join("; ")));
            }
            self.checks
                .check_start(&dispatcher.cx, &*self.source)
                .await?;
            let cx = &*dispatcher.cx;
            if let Some(builds) = &self.route.builds {
                self.start.check(cx, builds).boxed().await?;
            }
            self.positions
                .check(cx, &self.route, &*self.source)
                .boxed()
                .await?;
            #[cfg(feature = "cron")]
            if let Some((resumed, begins)) = schedule::resume(cx, &self.route, &*self.source)
                .boxed()
                .await?
            {
                (self.source, self.route.begins) = (resumed, begins);
            }
            // Reading would move past the gap.
            let gap = ask(self.source.gap()).await;
            let assignment = self.source.open(self.checks.limits.prefetch).await?;
            let route = Arc::new(self.route.with(info.capabilities));
            if let Some(gap) = gap::or_warn(&self.route.source, &self.tracker, gap) {
                // Spawned, so that the source does not wait for the database.
                spawn(gap::report(
                    Arc::clone(&dispatcher.cx),
                    Arc::clone(&route),
                    gap,
                ));
            }
            Ok((assignment, route))
        };
        let opened = timeout(OPEN_LIMIT, opening).await;
        opened.unwrap_or_else(|_| Err(SourceError::new("it did not open in time")))
    }

    /// Keeps the source closed during an outage, as in a pause. A broker may take its deliveries back after a while, and
    /// would count each opening as another try.
    async fn wait_for_database(&self, cx: &Context<Db>) {
        let mut failures = 0_u32;
        while cx.monitor.database().is_down() || cx.session_config.has_stalled_commit() {
            // The outage has its own alert.
            self.tracker.health.record_up();
            if let Ok(session) = cx.open_session().await {
                return drop(timeout(STOP_LIMIT, session.release()).await);
            }
            failures = failures.saturating_add(1);
            tokio::time::sleep(backoff::reconnect(failures)).await;
        }
    }

    /// Queues the assignment's deliveries until it is lost, paused, closed or shut down.
    async fn receive(
        &mut self,
        dispatcher: &Arc<Dispatcher<Db>>,
        mut assignment: Assignment,
        route: Arc<Route<Db>>,
        tries: &mut u32,
    ) -> Result<(), SourceError> {
        let cx = &dispatcher.cx;
        if let Some(builds) = &route.builds
            && let Some(Err(refused)) = cx
                .unless_stopped(self.start.record(cx, builds).boxed())
                .await
        {
            let _ = timeout(STOP_LIMIT, assignment.deliveries.stop()).await;
            return Err(refused);
        }
        tracing::info!(source = %route.source, system = route.system, "consuming");
        self.tracker.health.record_up();
        let (positions, source) = (Arc::clone(&self.positions), Arc::clone(&self.source));
        let _watching = AbortOnDropHandle::new(spawn(positions.watch(
            Arc::clone(cx),
            Arc::clone(&route),
            source,
        )));
        let checking = self
            .checks
            .clone()
            .watch(Arc::clone(cx), Arc::clone(&self.source));
        let _checking = AbortOnDropHandle::new(spawn(checking));
        // Each assignment has its own prefetch, because revoked deliveries of an earlier one may linger.
        let prefetch = Prefetch::new(self.checks.limits.prefetch);
        self.tracker.meters.follow(&prefetch.slots);
        let intake = Intake::new(dispatcher, Arc::clone(&route));
        let mut paused = pin!(dispatcher.wait_for_pause_state(&route, true));
        let mut closed = pin!(route.closed.cancelled());
        let may_gain_order =
            !self.checks.limits.needs_order && !route.capabilities.redelivers_in_order;
        let builds = route
            .builds
            .as_ref()
            .filter(|_| may_gain_order && self.source.log().is_some());
        let mut needs_order = pin!(async {
            while !builds.is_some_and(|it| it.keeps_order()) {
                tokio::time::sleep(cx.settings.poll_interval).await;
            }
        });
        let mut accept = |delivery, slot| {
            *tries = 0;
            self.tracker.meters.consumed.increment(1);
            self.tracker.received.fetch_add(1, Relaxed);
            let settle = Arc::clone(&assignment.settle);
            let (envelope, origin) = Origin::split(delivery, route.capabilities.peer, settle, slot);
            intake.accept(Received::new(envelope), origin);
        };
        loop {
            // Poll the source even while every slot is taken, to notice a lost connection.
            let next = tokio::select! {
                biased;
                () = dispatcher.cx.stop.cancelled() => break,
                () = &mut paused => break route.closed.cancel(),
                () = &mut closed => break,
                () = &mut needs_order, if builds.is_some() => break,
                next = assignment.deliveries.next() => next,
            };
            let delivery = next?.ok_or_else(|| SourceError::new("it ended"))?;
            let Some(slot) = prefetch.slot().await else {
                break;
            };
            accept(delivery, slot);
        }
        // The requests that wait at a sender's source exist nowhere else, so the shutdown parks them too.
        while route.capabilities.peer == Peer::Sender
            && !cx.monitor.database().is_down()
            && let Some(Some(slot)) = cx.abort.run_until_cancelled(prefetch.slot()).await
            && let Ok(Ok(Some(delivery))) = timeout(DRAIN_WAIT, assignment.deliveries.next()).await
        {
            accept(delivery, slot);
        }
        let stopped = timeout(STOP_LIMIT, assignment.deliveries.stop()).await;
        if stopped.is_err() {
            tracing::warn!(source = %route.source, limit = ?STOP_LIMIT, "the source did not stop in time");
        }
        drop(intake);
        // Dropping the assignment closes its channel, so wait for its deliveries unless the source is resumed.
        let resumed = async {
            dispatcher.wait_for_pause_state(&route, false).await;
            // New deliveries would overtake those that have yet to be nacked.
            let keeps_order = builds.is_some_and(|it| it.keeps_order());
            if keeps_order || route.ordered_handlers().any(|spec| !spec.is_stored()) {
                tokio::time::sleep(RESUME_LIMIT).await;
            }
        };
        tokio::select! {
            () = prefetch.all_settled() => {}
            Some(()) = dispatcher.cx.unless_stopped(resumed) => {}
        }
        Ok(())
    }
}
