//! A worker and its session.
//!
//! A step takes the session out and gives it back when it is in a known state. Every other way out, be it `?` or a
//! panic, drops it: that closes the connection, and the server rolls back.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__private::ErrorClass;

use super::group::{Answers, Group};
use super::report::{infrastructure, statement};
use super::unacked::Unacked;
use crate::connection::{RELEASE_AFTER, STATEMENT_LIMIT, limited, release_at};
use crate::db::{Claim, Claimed, Claims, FailureText, InboxDatabase, Session};
use crate::model::{Context, Job, Retry};
use crate::wait::{Taken, backoff};

/// After so long without work the session is cleaned up, so that the next message need not wait for that.
const CLEAN_UP_AFTER: Duration = Duration::from_millis(1);

/// How long either may take.
const CLEAN_UP_LIMIT: Duration = Duration::from_secs(5);

pub(crate) struct Worker<'cx, Db: InboxDatabase> {
    pub(crate) cx: &'cx Context<Db>,
    pub(crate) number: usize,
    /// Between two transactions.
    session: Option<Session<Db>>,
    /// When its connection returns to the pool, however busy it is.
    release_at: Option<Instant>,
    /// A second connection, open while a message runs that has lost its own before.
    pub(crate) witness: Option<Box<Db::Connection>>,
    /// The group that follows the one in work.
    pub(crate) next: Option<Group<Db>>,
    /// Its open transaction, if that began in the round trip that ended the one before.
    pub(crate) claimed_ahead: Option<(Session<Db>, Answers)>,
    pub(crate) unacked: Unacked<'cx, Db>,
    /// How many of its handlers the shutdown has dropped.
    pub(crate) cut_off: usize,
}

impl<'cx, Db: InboxDatabase> Worker<'cx, Db> {
    pub(crate) const fn new(cx: &'cx Context<Db>, number: usize) -> Self {
        Self {
            cx,
            number,
            session: None,
            release_at: None,
            witness: None,
            next: None,
            claimed_ahead: None,
            unacked: Unacked::new(cx),
            cut_off: 0,
        }
    }

    /// The next job of the queue; `None` at the shutdown.
    pub(crate) async fn take_job(&mut self) -> Option<Taken<Job<Db>>> {
        let cx = self.cx;
        if self.session_time_left().is_zero() {
            Box::pin(self.rest()).await;
        }
        if cx.stop.is_cancelled() {
            return None;
        }
        if let Some(job) = cx.queue.try_take(self.number) {
            return Some(job);
        }
        self.flush().await;
        // One future throughout, so that the worker keeps its place among those that wait.
        let mut taking = pin!(cx.unless_stopped(cx.queue.take(self.number)));
        if let Ok(job) = tokio::time::timeout(CLEAN_UP_AFTER, &mut taking).await {
            return job;
        }
        if let Some(mut session) = self.session.take()
            && limited(CLEAN_UP_LIMIT, "the clean-up", session.clean_up())
                .await
                .is_ok()
        {
            self.keep(session);
        }
        let release_after = RELEASE_AFTER.min(self.session_time_left());
        if let Ok(job) = tokio::time::timeout(release_after, &mut taking).await {
            return job;
        }
        self.rest().await;
        taking.await
    }

    /// For how long it may still keep its session.
    pub(crate) fn session_time_left(&self) -> Duration {
        self.release_at.map_or(Duration::MAX, |at| {
            at.saturating_duration_since(Instant::now())
        })
    }

    /// Lets other workers have the next group.
    pub(crate) fn put_back_next(&mut self) {
        self.claimed_ahead = None;
        if let Some(next) = self.next.take() {
            next.put_back(self.cx);
        }
    }

    /// Its session, or a new one. During an outage it waits here with its messages in hand, until the shutdown.
    pub(crate) async fn session(&mut self) -> Result<Session<Db>, Retry> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let cx = self.cx;
        let mut failures = 0_u32;
        loop {
            let opened = cx.unless_stopped(self.try_session()).await;
            if let Ok(session) = opened.ok_or(Retry::Requeue)? {
                return Ok(session);
            }
            failures = failures.saturating_add(1);
            cx.pause(backoff::reconnect(failures)).await;
        }
    }

    /// The same, for what must be finished: it tries once even after the shutdown.
    pub(crate) async fn session_despite_shutdown(&mut self) -> Result<Session<Db>, Retry> {
        match self.try_session().await {
            Err(_) => self.session().await,
            session => session,
        }
    }

    /// Its session, or a new one if the database gives it at the first try.
    pub(crate) async fn try_session(&mut self) -> Result<Session<Db>, Retry> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        self.unacked.note_session_lost();
        let what = "taking a connection from the pool";
        let opened = Box::pin(self.cx.open_session()).await;
        self.release_at = release_at(&self.cx.pool);
        let database = self.cx.monitor.database();
        match &opened {
            Ok(_) => database.record_up(),
            Err(error) => database.record_down(error),
        }
        opened.map_err(|error| infrastructure(what, &error))
    }

    /// Takes back a session that has no open transaction.
    pub(crate) fn keep(&mut self, session: Session<Db>) {
        self.session = (!session.is_spent()).then_some(session);
    }

    /// Begins a transaction without claims.
    pub(crate) async fn open_transaction(&mut self) -> Result<Session<Db>, Retry> {
        let mut session = self.session().await?;
        statement("BEGIN", session.begin(&self.cx.begin)).await?;
        Ok(session)
    }

    /// Begins a transaction with its claims.
    pub(crate) async fn begin(
        &mut self,
        begin: &Arc<str>,
        claims: &[Claim<'_>],
    ) -> Result<(Session<Db>, Vec<Claimed>), Retry> {
        let mut session = self.session().await?;
        let limit = self.cx.settings.claim_timeout + STATEMENT_LIMIT;
        let answers = limited(limit, "the claim", session.claim(&Claims { begin, claims })).await;
        self.check_claims(session, answers).await
    }

    /// A claim fails because of a copy in work elsewhere or because of the database, never because of the message.
    pub(crate) async fn check_claims(
        &mut self,
        session: Session<Db>,
        answers: Answers,
    ) -> Result<(Session<Db>, Vec<Claimed>), Retry> {
        let error = match answers {
            Ok(answers) => return Ok((session, answers)),
            Err(error) => error,
        };
        let text = FailureText::of_error(&error);
        Err(match Db::classify(&error) {
            ErrorClass::Transient => {
                tracing::debug!(
                    error = text.as_str(),
                    "a copy of the message is in work elsewhere"
                );
                self.roll_back(session).await;
                Retry::InProgressElsewhere
            }
            ErrorClass::Outage | ErrorClass::Connection => infrastructure("the claim", &error),
            _ => {
                let what =
                    "the claim failed: the schema, the privileges or the session are at fault";
                self.cx.monitor.report_fault(what, text.as_str());
                Retry::Infrastructure(Some(backoff::misconfigured(1)))
            }
        })
    }

    /// Rolls back. A session that cannot is closed, which comes to the same.
    pub(crate) async fn roll_back(&mut self, mut session: Session<Db>) {
        if limited(STATEMENT_LIMIT, "ROLLBACK", session.roll_back())
            .await
            .is_ok()
        {
            self.keep(session);
        }
    }

    /// Commits a transaction in which no handler ran.
    pub(crate) async fn commit(&mut self, mut session: Session<Db>) -> Result<(), Retry> {
        let limit = self.cx.settings.commit_timeout;
        if let Err(error) = limited(limit, "COMMIT", session.commit()).await {
            let retry = infrastructure("COMMIT", &error);
            let is_known = Db::is_known_rollback(&error);
            return Err(if is_known {
                retry
            } else {
                Retry::UnknownCommit
            });
        }
        self.keep(session);
        Ok(())
    }

    /// Makes durable what may not be, and acks it. Returns whether that worked.
    pub(crate) async fn flush(&mut self) -> bool {
        if !self.unacked.needs_flush() {
            return true;
        }
        if let Some(mut session) = self.session.take() {
            match limited(
                self.cx.settings.commit_timeout,
                "the flush",
                session.flush(),
            )
            .await
            {
                Ok(()) => {
                    self.keep(session);
                    self.unacked.note_flushed();
                    self.unacked.ack_if_durable().await;
                    return true;
                }
                Err(error) => _ = infrastructure("the flush", &error),
            }
        }
        self.unacked.note_session_lost();
        false
    }

    /// Before a long wait: acks what is finished and returns the connection to the pool.
    pub(crate) async fn rest(&mut self) {
        self.flush().await;
        if let Some(session) = self.session.take() {
            let _ = tokio::time::timeout(CLEAN_UP_LIMIT, session.release()).await;
        }
    }
}
