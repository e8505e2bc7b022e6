//! The database, settings and signals that all parts of one inbox share.

mod classifiers;
mod exclusive;
mod rate_limits;
mod sessions;
mod steps;
mod tasks;
mod write_pause;
mod writer;

use std::num::NonZeroUsize;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::__internal::{Mode, Published, StateMap};
use sqlx::Pool;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use self::classifiers::Classifiers;
pub(crate) use self::exclusive::{Exclusive, Permit};
pub(crate) use self::rate_limits::{
    LimitReply, LimitRequest, LimitRequestKind, RateLimit, RateLimits,
};
pub(crate) use self::sessions::{SessionLimits, SessionPurpose, SessionSlot, Sessions};
pub(crate) use self::steps::{StepWriters, WriteFailed, Written};
pub(crate) use self::tasks::{is_busy, is_outage};
use self::write_pause::WriteTurn;
pub(crate) use self::writer::{Next, Queued, Turn};
use crate::barrier::{Barrier, try_commit};
use crate::connection::{STATEMENT_LIMIT, read, read_consumers, timed_out, with_timeout};
use crate::db::{
    Begin, BuildRecords, BuildRows, ConsumerRow, InboxDatabase, Session, SessionConfig,
};
use crate::observe::{AlertDetail, AlertKind, Clock, FailPointHook, Monitor, Traces};
use crate::settings::Settings;
use crate::task::timeout;
use futures_util::future::BoxFuture;
use std::time::SystemTime;

const POOL_WAIT: Duration = Duration::from_millis(250);

/// The time that a trial commit gets regardless of the timeouts, including that of the shutdown.
const MIN_TRIAL_TIME: Duration = Duration::from_secs(1);

pub(crate) struct Context<Db: InboxDatabase> {
    /// For a task that outlives the borrow from which it is spawned.
    pub(crate) this: Weak<Self>,
    pub(crate) settings: Settings,
    pub(crate) concurrency: NonZeroUsize,
    pub(crate) state: StateMap,
    pub(crate) classifiers: Classifiers,
    pub(crate) propagated_headers: Vec<String>,
    pub(crate) rate_limits: RateLimits,
    pub(crate) steps: StepWriters,

    pub(crate) pool: Pool<Db>,
    pub(crate) sessions: Sessions<Db>,
    pub(crate) session_config: Arc<SessionConfig<Db>>,
    /// The options of a transaction in which no handler runs.
    pub(crate) begin: Begin,
    pub(crate) barrier: Arc<Barrier<Db>>,

    /// One for inline handlers, and one for stored handlers.
    pub(crate) exclusive: [Exclusive; 2],
    /// Wakes the relay when a transaction that wrote to the outbox has committed.
    pub(crate) published: Notify,
    /// The tasks that run the code that handlers have left for after their commits.
    pub(crate) after_commit: TaskTracker,
    /// `Some` if the inbox cannot send to a broker. Guards the warning about that.
    pub(crate) without_publisher: Option<Once>,

    pub(crate) clock: Clock,
    pub(crate) monitor: Monitor,
    pub(crate) traces: Traces,
    pub(crate) hook: FailPointHook,

    /// Canceled when the shutdown begins. No transaction starts after that.
    pub(crate) stop: CancellationToken,
    /// Canceled when the shutdown timeout expires. Running handlers are then dropped.
    pub(crate) abort: CancellationToken,
}

impl<Db: InboxDatabase> Context<Db> {
    /// Opens a session for a task that keeps its connection for a while.
    ///
    /// After a stalled commit, this fails until commits work again. Each task can therefore abandon only one session.
    pub(crate) async fn open_session(&self) -> sqlx::Result<Session<Db>> {
        let opening = Session::open(&self.pool, Arc::clone(&self.session_config));
        let what = "taking a connection from the pool";
        let mut session = with_timeout(STATEMENT_LIMIT, what, opening).await?;
        if session.is_on_former_primary() {
            // The address may have moved back.
            self.barrier.check_address(&[]).boxed().await;
        }
        if self.session_config.has_stalled_commit() {
            self.check_commits(&mut session).boxed().await?;
        }
        Ok(session)
    }

    async fn check_commits(&self, session: &mut Session<Db>) -> sqlx::Result<()> {
        const WHAT: &str = "the trial commit";
        self.update_commit_alert();
        let limit = self.settings.claim_timeout + self.settings.commit_timeout;
        let committing = with_timeout(
            limit.max(MIN_TRIAL_TIME),
            WHAT,
            try_commit(session, &self.begin),
        );
        let committed = self.unless_aborted(MIN_TRIAL_TIME, committing).await;
        let committed = committed.unwrap_or_else(|| Err(timed_out(WHAT)));
        if committed.is_ok() {
            self.session_config.set_stalled_commit(false);
        }
        self.update_commit_alert();
        committed
    }

    fn update_commit_alert(&self) {
        // Another task's trial may succeed at any time.
        let detail = || {
            self.session_config.has_stalled_commit().then(|| {
                AlertDetail::new(
                    "a commit timed out, and the database has confirmed no trial commit since",
                )
                .remedy("on PostgreSQL, `pg_stat_activity` shows what they wait for")
            })
        };
        self.monitor
            .alerts()
            .set_with(AlertKind::CommitsStalled, None, detail);
    }

    pub(crate) fn is_behind_pooler(&self) -> bool {
        Db::is_behind_pooler(self.session_config.statements())
    }

    /// Reads the records of all consumers, on a connection of its own.
    pub(crate) async fn consumer_records(&self) -> sqlx::Result<Vec<ConsumerRow>> {
        let reading = read_consumers::<Db>(&self.pool, self.session_config.statements());
        with_timeout(STATEMENT_LIMIT, "reading the consumer records", reading).await
    }

    /// Reads the records of all builds, on a connection of its own.
    pub(crate) async fn build_records(&self) -> sqlx::Result<BuildRecords> {
        let reading = read(
            &self.pool,
            self.session_config.statements(),
            |conn, statements| {
                Box::pin(async move { BuildRows::<Db>::new(conn, *statements).all().await })
            },
        );
        with_timeout(STATEMENT_LIMIT, "reading the builds' records", reading).await
    }

    /// Reads the database's clock.
    pub(crate) async fn now(&self) -> sqlx::Result<SystemTime> {
        let reading = read(&self.pool, self.session_config.statements(), |conn, _| {
            Box::pin(Db::now(conn))
        });
        with_timeout(STATEMENT_LIMIT, "reading the time", reading).await
    }

    /// Runs a short transaction of a background task. The second parameter of `write` only bounds its borrows.
    pub(crate) async fn transact<'a, T: Send + 'a>(
        &'a self,
        what: &'static str,
        write: impl for<'s> FnOnce(&'s mut Session<Db>, &'s &'a ()) -> BoxFuture<'s, sqlx::Result<T>>
        + Send
        + 'a,
    ) -> sqlx::Result<T> {
        let _turn = self.write_permit().await;
        let mut session = self.open_session().await?;
        let writing = async {
            session.begin(&self.begin).await?;
            let result = write(&mut session, &&()).await?;
            session.commit().await?;
            session.release().await;
            Ok(result)
        };
        with_timeout(
            STATEMENT_LIMIT.saturating_add(self.settings.claim_timeout),
            what,
            writing,
        )
        .await
    }

    /// Wakes the relay for the messages that a handler has committed.
    pub(crate) fn record_published(&self, published: Published) {
        match (published, &self.without_publisher) {
            (Published::Nothing, _) => return,
            (Published::ForBroker, Some(once)) => once.call_once(|| {
                tracing::warn!(
                    "a handler published a message, but this inbox has no relay to a broker; add \
                     `.relay(publisher)` unless another process has one, or publish with `.local()`"
                );
            }),
            _ => {}
        }
        self.published.notify_one();
    }

    /// Returns the lock for running a message exclusively. Each mode has its own, so that an inline handler never waits
    /// for a slow stored one. With a single worker, they share one.
    pub(crate) fn exclusive_among(&self, mode: Mode) -> &Exclusive {
        &self.exclusive[usize::from(mode == Mode::Stored && self.concurrency.get() > 1)]
    }

    /// On a database with one writer, waits for the turn of a background task. SQLite's own lock is unfair, so a busy
    /// worker would starve it. There is only one [`SessionSlot`], so a task that has it must not call this.
    pub(crate) async fn write_permit(&self) -> Option<WriteTurn> {
        self.sessions.occupy_slot().await
    }

    /// Acquires the [write permit](Self::write_permit) and a connection for low-priority work. The permit blocks the
    /// worker, so this fails quickly if the pool is busy.
    pub(crate) async fn write_permit_with<T>(
        &self,
        connecting: impl Future<Output = sqlx::Result<T>> + Send,
    ) -> sqlx::Result<(Option<WriteTurn>, T)> {
        let permit = self.write_permit().await;
        let limit = if permit.is_some() {
            POOL_WAIT
        } else {
            Duration::MAX
        };
        let connected = timeout(limit, connecting).await;
        Ok((permit, connected.or(Err(sqlx::Error::PoolTimedOut))??))
    }

    /// Returns the output of `future`, or `None` if the shutdown begins first.
    pub(crate) async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            output = future => Some(output),
        }
    }

    /// Returns the output of `future`, or `None` once it has run for `extra_time` after the shutdown timeout.
    pub(crate) async fn unless_aborted<T>(
        &self,
        extra_time: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let aborted = async {
            self.abort.cancelled().await;
            tokio::time::sleep(extra_time).await;
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            () = aborted => None,
        }
    }

    /// Sleeps, and returns `None` if the shutdown begins first.
    pub(crate) async fn sleep(&self, time: Duration) -> Option<()> {
        self.unless_stopped(tokio::time::sleep(time)).await
    }
}
