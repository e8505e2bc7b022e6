//! The prepared sessions that workers, steps, `process` and the storing task share.
//!
//! A task needs a [`SessionSlot`] to hold a session, and opens one only if none is idle. The slots therefore limit how much of
//! the application's pool the sessions take.
//!
//! Idle sessions are not tested before use. When a task loses a session, the idle ones may be dead too, so they all
//! return to the pool, which closes those that cannot be reset.
//!
//! If the pool has hooks, no session is kept. Each returns to the pool with its slot, so that the hooks run.
//!
//! A task takes its [`Permit`](super::Permit) before its slot, and never waits for a permit while it has a slot.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use sqlx::Pool;
use sqlx::pool::CloseEvent;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::write_pause::{WritePause, WriteTurn};
use crate::connection::{RELEASE_AFTER, release_at};
use crate::db::{InboxDatabase, Session, SessionConfig};
use crate::task::timeout;

/// The time limit for resetting a session.
const RESET_LIMIT: Duration = Duration::from_secs(5);

/// How often a task that waits for the pool looks for a session that has become idle.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// What a session is needed for, which decides the limits that apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionPurpose {
    Worker,
    /// A call of `Inbox::process`.
    Direct,
    /// The lease or the result of a step.
    Step,
    /// The storing task, which never waits for handlers. The check of the pool's size accounts for it.
    Storing,
}

/// The numbers of slots. Each includes the one before it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionLimits {
    pub(crate) workers: usize,
    /// For workers and `process` together.
    pub(crate) handlers: usize,
    /// Steps can also use the rest, so that they need not wait for a handler's transaction.
    pub(crate) total: usize,
}

/// The right to hold one session, and to replace it if it is lost.
pub(crate) struct SessionSlot<'s> {
    _permits: [Option<SemaphorePermit<'s>>; 3],
    /// If this is set and the task has no session, it has lost one.
    has_taken_session: bool,
    /// When the session returns to the pool, even if it is busy.
    release_at: Option<Instant>,
}

pub(crate) struct Sessions<Db: InboxDatabase> {
    pool: Pool<Db>,
    config: Arc<SessionConfig<Db>>,
    /// One for each of the [`SessionLimits`], in the order in which they are acquired.
    limits: [Arc<Semaphore>; 3],
    /// Counts the tasks that wait for a slot.
    waiting: TaskTracker,
    write_pause: Option<Arc<WritePause>>,
    /// A task owns them, because sqlx panics if a connection is dropped outside a runtime, as an inbox may be.
    idle: Weak<IdleSessions<Db>>,
    tasks: TaskTracker,
    closed: CancellationToken,
}

impl<Db: InboxDatabase> Sessions<Db> {
    pub(crate) fn new(
        pool: Pool<Db>,
        config: Arc<SessionConfig<Db>>,
        limits: SessionLimits,
    ) -> Self {
        let (tasks, closed) = (TaskTracker::new(), CancellationToken::new());
        let owned = Arc::new(IdleSessions {
            stack: Mutex::default(),
            tasks: tasks.clone(),
        });
        let idle = Arc::downgrade(&owned);
        tasks.spawn(owned.expire(closed.clone(), pool.close_event()).boxed());
        Self {
            pool,
            config,
            limits: [limits.workers, limits.handlers, limits.total]
                .map(|limit| Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)))),
            waiting: TaskTracker::new(),
            write_pause: (Db::MAX_CONCURRENCY == Some(1)).then(WritePause::new),
            idle,
            tasks,
            closed,
        }
    }

    /// Waits for a slot, in order of arrival. Cancel safe.
    pub(crate) async fn slot(&self, purpose: SessionPurpose) -> SessionSlot<'_> {
        let _waiting = self.waiting.token();
        let [workers, handlers, total] = &self.limits;
        let limits: &[&Arc<Semaphore>] = match purpose {
            SessionPurpose::Worker => &[workers, handlers, total],
            SessionPurpose::Direct => &[handlers, total],
            SessionPurpose::Step => &[total],
            SessionPurpose::Storing => &[],
        };
        let mut permits = [None, None, None];
        for (permit, &limit) in permits.iter_mut().zip(limits) {
            *permit = limit.acquire().await.ok();
        }
        // The storing task has had its pause with its turn.
        if let Some(pause) = self.write_pause.as_ref().filter(|_| !limits.is_empty()) {
            pause.before_write(&self.pool).await;
        }
        SessionSlot {
            _permits: permits,
            has_taken_session: false,
            release_at: None,
        }
    }

    /// Takes an idle session and a slot like a step's, if both are there without a wait.
    pub(crate) fn try_borrow(&self) -> Option<(SessionSlot<'_>, Session<Db>)> {
        let [.., total] = &self.limits;
        let mut slot = SessionSlot {
            _permits: [Some(total.try_acquire().ok()?), None, None],
            has_taken_session: false,
            release_at: None,
        };
        let session = self.take_idle(&mut slot)?;
        Some((slot, session))
    }

    /// On a database with one writer, keeps the slot from being used. Like a step, the caller passes the messages that
    /// wait.
    pub(super) async fn occupy_slot(&self) -> Option<WriteTurn> {
        let (pause, [.., total]) = (Arc::clone(self.write_pause.as_ref()?), &self.limits);
        let slot = Arc::clone(total).acquire_owned().await.ok()?;
        pause.before_write(&self.pool).await;
        Some(WriteTurn { pause, _slot: slot })
    }

    /// Returns `true` if a slot and its session may be kept for another message.
    pub(crate) fn may_keep(&self, slot: &SessionSlot<'_>) -> bool {
        !self.config.has_hooks()
            && self.waiting.is_empty()
            && slot.release_at.is_none_or(|at| at > Instant::now())
    }

    /// Takes the idle session that was used last, so that the others can expire.
    pub(crate) fn take_idle(&self, slot: &mut SessionSlot<'_>) -> Option<Session<Db>> {
        let idle = self.idle.upgrade()?;
        // Only opening a session finds out whether commits work again.
        if std::mem::take(&mut slot.has_taken_session) || self.config.has_stalled_commit() {
            idle.return_all();
            return None;
        }
        idle.return_if(Idle::is_stale);
        let last = idle.stack.lock().pop()?;
        (slot.has_taken_session, slot.release_at) = (true, last.release_at);
        Some(last.session)
    }

    /// Waits for a new session, or for one that becomes idle while the application holds the rest of the pool.
    pub(crate) async fn take_new(
        &self,
        slot: &mut SessionSlot<'_>,
        opening: impl Future<Output = sqlx::Result<Session<Db>>>,
    ) -> sqlx::Result<Session<Db>> {
        let mut opening = pin!(opening);
        loop {
            if let Ok(opened) = tokio::time::timeout(RECHECK_INTERVAL, &mut opening).await {
                (slot.has_taken_session, slot.release_at) =
                    (opened.is_ok(), release_at(&self.pool));
                return opened;
            }
            // Canceling a trial commit would count as another stalled commit.
            if !self.config.has_stalled_commit()
                && let Some(session) = self.take_idle(slot)
            {
                return Ok(session);
            }
        }
    }

    /// Frees a slot. Its session, unless it was lost, must have no open transaction.
    pub(crate) fn release(&self, slot: SessionSlot<'_>, session: Option<Session<Db>>) {
        if let Some(pause) = &self.write_pause {
            pause.after_write();
        }
        match (session, self.idle.upgrade()) {
            (Some(session), Some(idle)) if !self.config.has_hooks() => {
                idle.stack.lock().push(Idle {
                    session,
                    since: Instant::now(),
                    release_at: slot.release_at,
                })
            }
            (Some(session), _) => return_to_pool(&self.tasks, session),
            (None, Some(idle)) if slot.has_taken_session => idle.return_all(),
            (None, _) => {}
        }
        // Last, so that the next task finds the session.
        drop(slot);
    }

    /// Returns a slot's session to the pool instead of sharing it.
    pub(crate) fn return_to_pool(&self, slot: &mut SessionSlot<'_>, session: Session<Db>) {
        slot.has_taken_session = false;
        return_to_pool(&self.tasks, session);
    }

    /// Returns the idle sessions to the pool, and keeps no more.
    pub(crate) async fn close(&self) {
        self.closed.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl<Db: InboxDatabase> Drop for Sessions<Db> {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

struct IdleSessions<Db: InboxDatabase> {
    /// The longest idle comes first.
    stack: Mutex<Vec<Idle<Db>>>,
    tasks: TaskTracker,
}

struct Idle<Db: InboxDatabase> {
    session: Session<Db>,
    since: Instant,
    release_at: Option<Instant>,
}

impl<Db: InboxDatabase> Idle<Db> {
    fn is_stale(&self) -> bool {
        let now = Instant::now();
        self.since + RELEASE_AFTER <= now
            || self.release_at.is_some_and(|at| at <= now)
            || self.session.is_on_former_primary()
    }
}

impl<Db: InboxDatabase> IdleSessions<Db> {
    /// Returns sessions to the pool as they expire, and all of them at the end. `Pool::close` waits for that.
    async fn expire(self: Arc<Self>, closed: CancellationToken, mut pool_closed: CloseEvent) {
        loop {
            let since = self
                .stack
                .lock()
                .first()
                .map_or_else(Instant::now, |idle| idle.since);
            tokio::select! {
                () = tokio::time::sleep(RELEASE_AFTER.saturating_sub(since.elapsed())) => self.return_if(Idle::is_stale),
                () = closed.cancelled() => break,
                () = &mut pool_closed => break,
            }
        }
        self.return_all();
    }

    fn return_all(&self) {
        self.return_if(|_| true);
    }

    fn return_if(&self, condition: fn(&Idle<Db>) -> bool) {
        for idle in self.stack.lock().extract_if(.., |idle| condition(idle)) {
            return_to_pool(&self.tasks, idle.session);
        }
    }
}

fn return_to_pool<Db: InboxDatabase>(tasks: &TaskTracker, session: Session<Db>) {
    tasks.spawn(timeout(RESET_LIMIT, session.release()).map(drop).boxed());
}
