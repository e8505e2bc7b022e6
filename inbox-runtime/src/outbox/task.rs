//! The relay's main loop. The relays of several processes take turns under a lock, one round at a time.
//!
//! It can be dropped or crash at any await. Messages that were sent but not recorded are sent again with the same id.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__internal::{ErrorClass, Isolation, application_writes};
use inbox_core::adapter::Publisher;
use inbox_core::schema::Tables;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::cursor::RelayCursor;
use super::resends::Resends;
use super::schedule::Schedule;
use super::send::Sender;
use crate::backoff;
use crate::connection::{Checkout, STATEMENT_LIMIT, with_timeout};
use crate::context::Context;
use crate::db::{
    Begin, FailureText, FullPolls, InboxDatabase, OutboxRows, ReportRows, RowCounts, Session,
};
use crate::dispatch::{Dispatcher, DueWork};
use crate::log_limit::log_limited;
use crate::observe::{AlertKind, Alerts, Counters, RelayTracker, TaskHealth, Traces};
use crate::process::Registered;
use crate::task::timeout;

/// How long a round waits for another relay's lock before it retries.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// How long a shutdown waits for the last messages to go out. The next start sends the rest.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of poll intervals between measurements of the outbox.
const POLLS_PER_MEASURE: u32 = 5;

/// Up to this limit, the pause between measurements is stretched so that they take at most 1% of the time.
const MAX_MEASURE_PAUSE: Duration = Duration::from_secs(30);

pub(crate) struct Relay {
    pub(super) sender: Sender,
    pub(crate) watch: Arc<RelayTracker>,
    /// The counters for local messages whose handler is not in this process.
    pub(crate) unrouted: Arc<Counters>,
    writes: watch::Receiver<()>,
}

impl Relay {
    pub(crate) fn new(
        publisher: Option<Arc<dyn Publisher>>,
        tables: &Tables,
        traces: Traces,
        alerts: &Alerts,
    ) -> Self {
        let system = publisher.as_ref().map_or("inbox", |it| it.system());
        Self {
            sender: Sender::new(publisher, traces),
            watch: Arc::new(RelayTracker::new(system)),
            unrouted: Arc::new(Counters::new(alerts.clone())),
            writes: application_writes(tables),
        }
    }

    pub(crate) fn publisher(&self) -> Option<Arc<dyn Publisher>> {
        self.sender.publisher()
    }

    /// Runs until the last handler has ended, then flushes the outbox.
    pub(crate) async fn run<Db: InboxDatabase>(
        self,
        dispatcher: Arc<Dispatcher<Db>>,
        handlers: Vec<Arc<Registered<Db>>>,
        handlers_ended: CancellationToken,
    ) {
        let cx = &*dispatcher.cx;
        let flush_timeout = async {
            handlers_ended.cancelled().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        };
        tokio::select! {
            () = Task::new(cx, &dispatcher.due, &handlers, self).serve(&handlers_ended) => {}
            () = flush_timeout => {}
            () = cx.abort.cancelled() => {}
        }
    }
}

pub(super) struct Task<'cx, Db: InboxDatabase> {
    pub(super) cx: &'cx Context<Db>,
    pub(super) due: &'cx DueWork,
    pub(super) handlers: &'cx [Arc<Registered<Db>>],
    pub(super) relay: Relay,
    pub(super) begin: Begin,
    /// Kept between rounds that follow each other closely.
    pub(super) session: Option<Session<Db>>,
    /// When the session must return to the pool because of its age. `idle_at` is the same for being idle.
    pub(super) release_at: Option<Instant>,
    pub(super) idle_at: Instant,
    pub(super) schedule: Schedule,
    pub(super) cursor: RelayCursor,
    pub(super) resends: Resends,
    full_polls: FullPolls,
    /// Limits the scans that find nothing but the due messages that their filter leaves out, which they have to pass.
    pub(super) empty_scans: FullPolls,
    measure_at: Instant,
    health: TaskHealth,
    pub(super) has_pending: bool,
    pub(super) has_due: bool,
    /// Whether the broker confirmed every message of the last round.
    pub(super) has_sent_all: bool,
    /// Rounds that could not reach the broker, since a message was last sent.
    pub(super) outages: u32,
    /// How long the last round that passed the barrier, or gave up there, waited for a second connection.
    pub(super) connection_wait: Duration,
}

impl<'cx, Db: InboxDatabase> Task<'cx, Db> {
    fn new(
        cx: &'cx Context<Db>,
        due: &'cx DueWork,
        handlers: &'cx [Arc<Registered<Db>>],
        relay: Relay,
    ) -> Self {
        let begin = Begin {
            isolation: Isolation::ReadCommitted,
            lock_timeout: LOCK_WAIT,
            // Limits how long a frozen relay can hold the lock.
            idle_timeout: STATEMENT_LIMIT,
        };
        Self {
            schedule: Schedule::new(cx.settings.poll_interval, Instant::now()),
            cx,
            due,
            handlers,
            relay,
            begin,
            session: None,
            release_at: None,
            idle_at: Instant::now(),
            cursor: RelayCursor::default(),
            resends: Resends::new(cx.settings.poll_interval / 2),
            // Every regular poll can be full, but not the frequent ones that follow a write.
            full_polls: FullPolls::new(cx.settings.poll_interval / 2),
            empty_scans: FullPolls::new(Duration::ZERO),
            measure_at: Instant::now(),
            health: cx.task_health("relay"),
            has_pending: false,
            has_due: false,
            has_sent_all: true,
            outages: 0,
            connection_wait: Duration::ZERO,
        }
    }

    async fn serve(mut self, ended: &CancellationToken) {
        let mut failures = 0;
        while !ended.is_cancelled() {
            let pause = self.try_work(&mut failures).await;
            if !pause.is_zero() {
                ended.run_until_cancelled(tokio::time::sleep(pause)).await;
            }
            ended.run_until_cancelled(self.wait_for_work()).await;
        }
        self.schedule.poll_by(Instant::now());
        while failures == 0 && self.outages == 0 {
            self.try_work(&mut failures).await;
            // A shutdown does not wait for a resend.
            match self.has_pending || self.has_due {
                true => {}
                false if self.relay.sender.is_idle() => break,
                false => self.wait_for_work().await,
            }
        }
        self.release_session().await;
    }

    fn has_work(&self) -> bool {
        self.has_pending || self.has_due || self.resends.position().is_some()
    }

    async fn wait_for_work(&mut self) {
        let release_at = self
            .release_at
            .map_or(self.idle_at, |at| at.min(self.idle_at));
        loop {
            if release_at <= Instant::now() {
                self.release_session().await;
            }
            if self.has_work() {
                return;
            }
            tokio::select! {
                biased;
                () = self.cx.published.notified() => self.has_pending = true,
                () = self.relay.sender.wait_for_late_results() => self.has_due = true,
                () = tokio::time::sleep_until(self.schedule.poll_at().into()) => return,
                Ok(()) = self.relay.writes.changed() => self.has_pending = self.schedule.record_write(Instant::now()),
                () = tokio::time::sleep_until(release_at.into()), if self.session.is_some() => {}
            }
        }
    }

    async fn release_session(&mut self) {
        if let Some(session) = self.session.take() {
            let _ = timeout(STATEMENT_LIMIT, session.release()).await;
        }
    }

    /// Returns how long to pause.
    async fn try_work(&mut self, failures: &mut u32) -> Duration {
        let error = match self.work().await {
            Ok(pause) => {
                *failures = 0;
                self.health.record_success();
                return pause;
            }
            Err(error) => error,
        };
        let (what, text) = (
            "the outbox cannot be relayed",
            FailureText::of_error(&error),
        );
        match Db::classify(&error) {
            ErrorClass::Transient => {
                self.cx.record_failure(&mut self.health, &error);
                tracing::debug!(error = text.masked(), "{what} yet");
            }
            class if class.is_outage() => {
                self.cx.record_failure(&mut self.health, &error);
                // After a failover, ids that the cursor has passed may be used again.
                self.cursor = RelayCursor::default();
                self.cx.monitor.database().record_down(&error);
                log_limited!(warn, what, error = text.masked(), "{what}; trying again");
            }
            _ => {
                let alerts = self.cx.monitor.alerts();
                alerts.report_fault(AlertKind::RelayFailed, what, text.as_str());
            }
        }
        *failures = failures.saturating_add(1);
        self.schedule.poll_by(Instant::now());
        backoff::reconnect(*failures)
    }

    async fn work(&mut self) -> sqlx::Result<Duration> {
        if self.schedule.poll_at() <= Instant::now() {
            with_timeout(STATEMENT_LIMIT, "polling the outbox", self.poll()).await?;
        }
        if self.has_work() {
            return self.round().await;
        }
        Ok(Duration::ZERO)
    }

    /// When the outbox is empty, this is one request that takes no locks and needs no session.
    async fn poll(&mut self) -> sqlx::Result<()> {
        self.schedule.record_poll(Instant::now());
        let is_full = self.full_polls.time_left().is_zero();
        if let Some(mut session) = self.session.take() {
            self.poll_on(session.tx(), is_full).await?;
            self.session = Some(session);
        } else {
            let mut conn = Checkout::with_own_limits(&self.cx.pool).await?;
            self.poll_on(conn.get(), is_full).await?;
            conn.finish().await?;
        }
        if is_full && self.measure_at <= Instant::now() {
            // The relay holds one connection at a time.
            self.release_session().await;
            self.measure().await?;
        }
        Ok(())
    }

    async fn poll_on(&mut self, conn: &mut Db::Connection, is_full: bool) -> sqlx::Result<()> {
        let (cx, has_publisher) = (self.cx, self.relay.sender.has_publisher());
        let mut rows =
            OutboxRows::<Db>::new(conn, cx.session_config.statements()).for_relay(has_publisher);
        let began = Instant::now();
        let status = self.cursor.poll(&mut rows, is_full).await?;
        cx.monitor.database().record_up();
        self.has_pending |= status.first_pending.is_some();
        self.has_due |= status.first_due.is_some();
        self.resends
            .record_poll(status.has_resends && has_publisher);
        if is_full {
            self.full_polls.record(began.elapsed());
        }
        Ok(())
    }

    /// Updates the outbox's size from the latest report, and counts only if that is stale.
    async fn measure(&mut self) -> sqlx::Result<()> {
        let (cx, statements, began) =
            (self.cx, self.cx.session_config.statements(), Instant::now());
        // A count that times out must not keep the relay from sending.
        self.measure_at = began + MAX_MEASURE_PAUSE;
        let mut checkout = Checkout::new(&cx.pool, statements).await?;
        let conn = checkout.get();
        let reported = ReportRows::<Db>::new(conn, statements)
            .get::<RowCounts>("")
            .await?;
        let (size, counted_at) = match reported {
            Some((counts, now)) if counts.is_fresh(now) => {
                (counts.unfinished.outbox, counts.counted_at)
            }
            _ => {
                let now = Db::now(conn).await?;
                (OutboxRows::<Db>::new(conn, statements).size().await?, now)
            }
        };
        checkout.finish().await?;
        self.relay
            .watch
            .record_size(size, counted_at, cx.monitor.alerts());
        let by_cost = (began.elapsed() * 100).min(MAX_MEASURE_PAUSE);
        self.measure_at =
            Instant::now() + by_cost.max(cx.settings.poll_interval * POLLS_PER_MEASURE);
        Ok(())
    }
}
