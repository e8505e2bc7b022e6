//! A database session that is reused from one pass to the next.
//!
//! A stage takes the session out, and returns it only in a known state. Every other exit, such as `?` or a panic, drops
//! it. That closes the connection, and the server rolls back.

use std::time::{Duration, Instant};

use inbox_core::__private::ErrorClass;

use super::outcome::Retry;
use super::report::{commit_failed, infrastructure, statement};
use crate::backoff;
use crate::barrier::Records;
use crate::connection::{STATEMENT_LIMIT, release_at, with_timeout};
use crate::context::Context;
use crate::db::{
    ClaimKey, ClaimOutcome, Claims, ExistingClaim, FailureText, InboxDatabase, Server, Session,
};
use crate::observe::AlertKind;

/// The time limit for releasing a session.
const RELEASE_LIMIT: Duration = Duration::from_secs(5);

/// The results of a group's claims, in the order of the claims.
type ClaimResults = Result<Vec<ClaimOutcome>, sqlx::Error>;

pub(crate) struct Connection<'cx, Db: InboxDatabase> {
    pub(crate) cx: &'cx Context<Db>,
    /// `Some` only between transactions.
    session: Option<Session<Db>>,
    /// When the session returns to the pool, even if it is busy.
    release_at: Option<Instant>,
    waits_for_database: bool,
    /// The open transaction of the next group, if it began in the round trip that ended the previous one.
    pub(super) claimed_ahead: Option<(Session<Db>, ClaimResults)>,
    /// The server of the commits since the last [`take_server`](Self::take_server), if they must wait for standbys.
    server: Option<Server>,
    /// The number of handlers that the shutdown has dropped.
    pub(crate) aborted: usize,
}

impl<'cx, Db: InboxDatabase> Connection<'cx, Db> {
    /// Creates a connection that waits out an outage until the shutdown. The session is opened on first use.
    pub(crate) const fn new(cx: &'cx Context<Db>) -> Self {
        Self {
            cx,
            session: None,
            release_at: None,
            waits_for_database: true,
            claimed_ahead: None,
            server: None,
            aborted: 0,
        }
    }

    /// Makes passes end with a retry when the database is unavailable, instead of waiting for it.
    pub(crate) const fn without_waiting(mut self) -> Self {
        self.waits_for_database = false;
        self
    }

    /// Returns how much longer the session may be kept.
    pub(crate) fn time_left(&self) -> Duration {
        self.release_at.map_or(Duration::MAX, |at| {
            at.saturating_duration_since(Instant::now())
        })
    }

    /// Takes the session, or opens one.
    pub(crate) async fn session(&mut self) -> Result<Session<Db>, Retry> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let cx = self.cx;
        let mut failures = 0_u32;
        loop {
            let opened = cx.unless_stopped(self.try_session()).await;
            let opened = opened.ok_or(Retry::REQUEUE)?;
            if opened.is_ok() || !self.waits_for_database {
                return opened;
            }
            failures = failures.saturating_add(1);
            cx.sleep(backoff::reconnect(failures)).await;
        }
    }

    /// Like [`session`](Self::session), but tries once even after the shutdown has begun.
    pub(super) async fn session_despite_shutdown(&mut self) -> Result<Session<Db>, Retry> {
        match self.try_session().await {
            Err(_) if self.waits_for_database => self.session().await,
            session => session,
        }
    }

    /// Takes the session, or tries once to open one.
    pub(super) async fn try_session(&mut self) -> Result<Session<Db>, Retry> {
        let session = self.take_or_open().await;
        session.map_err(|error| infrastructure("taking a connection from the pool", &error))
    }

    /// Like [`try_session`](Self::try_session), but returns the database's error.
    pub(super) async fn take_or_open(&mut self) -> sqlx::Result<Session<Db>> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let opened = Box::pin(self.cx.open_session()).await;
        self.release_at = release_at(&self.cx.pool);
        let database = self.cx.monitor.database();
        opened
            .inspect(|_| database.record_up())
            .inspect_err(|error| database.record_down(error))
    }

    /// Takes back a session that has no open transaction.
    pub(super) fn keep(&mut self, session: Session<Db>) {
        self.session = Some(session);
    }

    /// Takes back a session that has committed, and which may already hold the claims of the next group.
    pub(super) fn keep_committed(&mut self, session: Session<Db>, next: Option<ClaimResults>) {
        if let Some(server) = session.server() {
            // No standby can vouch for commits on two servers.
            let is_same = self.server.is_none_or(|earlier| earlier == server);
            self.server = Some(if is_same { server } else { Server::NONE });
        }
        match next {
            Some(results) => self.claimed_ahead = Some((session, results)),
            None => self.keep(session),
        }
    }

    /// Returns `true` if the next transaction may begin as soon as the current one ends.
    pub(super) fn may_claim_ahead(&self) -> bool {
        // Others are waiting for a pooler's session, and for the lock of a database with one writer.
        let is_shared = self.cx.settings.behind_pooler || Db::MAX_CONCURRENCY == Some(1);
        !is_shared && !self.time_left().is_zero() && !self.cx.stop.is_cancelled()
    }

    /// Returns how much longer a round trip may take if it also makes these claims.
    pub(super) fn claim_time(&self, claims: Option<&Claims<'_>>) -> Duration {
        claims.map_or(Duration::ZERO, |_| self.cx.settings.claim_timeout)
    }

    /// Begins a transaction without claims.
    pub(super) async fn open_transaction(&mut self) -> Result<Session<Db>, Retry> {
        let mut session = self.session().await?;
        statement("BEGIN", session.begin(&self.cx.begin)).await?;
        Ok(session)
    }

    /// Begins a transaction with its claims.
    pub(super) async fn begin(
        &mut self,
        claims: &Claims<'_>,
    ) -> Result<(Session<Db>, Vec<ClaimOutcome>), Retry> {
        let mut session = self.session().await?;
        let limit = self.cx.settings.claim_timeout + STATEMENT_LIMIT;
        let results = with_timeout(limit, "the claim", session.claim(claims)).await;
        self.check_claims(session, results).await
    }

    /// Classifies a failed claim. The cause is a copy in flight elsewhere or the database, never the message.
    pub(super) async fn check_claims(
        &mut self,
        session: Session<Db>,
        results: ClaimResults,
    ) -> Result<(Session<Db>, Vec<ClaimOutcome>), Retry> {
        let error = match results {
            Ok(results) => return Ok((session, results)),
            Err(error) => Db::explain_sequence_error(error),
        };
        let text = FailureText::of_error(&error);
        let alerts = self.cx.monitor.alerts();
        Err(match Db::classify(&error) {
            ErrorClass::Transient => {
                tracing::debug!(
                    error = text.as_str(),
                    "a copy of the message is in flight elsewhere"
                );
                self.roll_back(session).await;
                Retry::IN_PROGRESS_ELSEWHERE
            }
            ErrorClass::Outage | ErrorClass::Connection => infrastructure("the claim", &error),
            _ if Db::is_missing_partition(&error) => {
                let what = "a partition of claims is missing; if this lasts and `inbox status` shows no cause, end long \
                    transactions, and run `inbox partitions create` and `inbox purge --consumer NAME` as the \
                    owner of the tables";
                alerts.report_fault(AlertKind::ClaimWithoutPartition, what, text.as_str());
                self.roll_back(session).await;
                Retry::INFRASTRUCTURE
            }
            _ => {
                let what = "the claim failed because of the schema, the privileges or the session's settings";
                alerts.report_fault(AlertKind::ClaimFailed, what, text.as_str());
                Retry::INFRASTRUCTURE.after(backoff::misconfigured(1))
            }
        })
    }

    /// Rolls back. If that fails, the session is closed, which has the same effect.
    pub(crate) async fn roll_back(&mut self, mut session: Session<Db>) {
        if with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back())
            .await
            .is_ok()
        {
            self.keep(session);
        }
    }

    /// Commits a transaction in which no handler ran, and which has written or locked a row.
    pub(crate) async fn commit(&mut self, session: Session<Db>) -> Result<(), Retry> {
        self.commit_with(session, false).await
    }

    /// Like [`commit`](Self::commit). With `has_found`, the transaction may only have found rows.
    pub(crate) async fn commit_with(
        &mut self,
        mut session: Session<Db>,
        has_found: bool,
    ) -> Result<(), Retry> {
        let limit = self.cx.settings.commit_timeout;
        let committed = with_timeout(limit, "COMMIT", session.commit_with(has_found)).await;
        committed.map_err(|error| commit_failed::<Db>("COMMIT", &error))?;
        self.keep_committed(session, None);
        Ok(())
    }

    /// Returns the session to the pool.
    pub(crate) async fn release(&mut self) {
        if let Some(session) = self.session.take() {
            let _ = tokio::time::timeout(RELEASE_LIMIT, session.release()).await;
        }
    }
}

/// Durability. Every finished outcome follows a commit on this connection, even if it rests on a row that was only
/// found. That commit satisfies the primary's rules, and the caller waits for the standbys.
impl<Db: InboxDatabase> Connection<'_, Db> {
    /// Makes a claim durable that was found outside the `skip` stage.
    pub(super) async fn confirm_claim(&mut self, key: ClaimKey<'_>) -> Result<(), Retry> {
        let mut session = self.open_transaction().await?;
        let (existing, _) = statement("confirming the claim", session.skip(&[key], None)).await?;
        self.keep_committed(session, None);
        match existing.first() {
            Some(ExistingClaim::Claim { .. }) => Ok(()),
            _ => Err(Retry::INFRASTRUCTURE),
        }
    }

    /// Returns the server whose standbys must have the commits since the last call, before anything acts on them.
    pub(crate) const fn take_server(&mut self) -> Option<Server> {
        self.server.take()
    }

    /// Waits until the standbys have the commits so far. Returns `false` if that is not certain within `limit`.
    pub(crate) async fn is_replicated(&mut self, limit: Duration) -> bool {
        let Some(server) = self.server else {
            return true;
        };
        // Unlike workers, direct calls can take every connection of the pool, and the barrier needs one.
        if !self.waits_for_database {
            Box::pin(self.release()).await;
        }
        self.cx
            .barrier
            .is_replicated(Records::Own, server, limit)
            .await
    }
}
