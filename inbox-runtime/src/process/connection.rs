//! One task's access to the shared sessions. It holds one from its first use until [`Connection::release`].
//!
//! A stage takes the session out, and returns it only in a known state. Every other exit, such as `?` or a panic, drops
//! it. That closes the connection, and the server rolls back.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_core::__internal::ErrorClass;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use super::failure::{Failure, FailureKind};
use super::outcome::Retry;
use super::report::{commit_failed, infrastructure, statement};
use crate::backoff;
use crate::barrier::Records;
use crate::connection::{STATEMENT_LIMIT, with_timeout, with_timeout_unboxed};
use crate::context::{Context, SessionPurpose, SessionSlot};
use crate::db::{
    ClaimKey, ClaimOutcome, Claims, ExistingClaim, FailureText, InboxDatabase, Server, Session,
};
use crate::observe::{AlertDetail, AlertKind};

/// How long a task still waits for a slot after the shutdown timeout, to record that its attempt has ended.
const WAIT_AFTER_ABORT: Duration = Duration::from_secs(5);

/// A pooler gets its session back only from a round trip that leaves no transaction open, so none is chained after this
/// time. If the transactions take about equally long, that frees it at least every 50 ms.
const POOLER_CHAIN: Duration = Duration::from_millis(25);

/// Lets only one new message of a handler wait for a slot, and one more from a direct call. Work that has begun passes
/// the others, and so do other handlers.
#[derive(Default)]
pub(crate) struct Turnstiles {
    workers: Mutex<()>,
    direct: Mutex<()>,
}

/// The results of a group's claims, in the order of the claims.
type ClaimResults = Result<Vec<ClaimOutcome>, sqlx::Error>;

pub(crate) struct Connection<'cx, Db: InboxDatabase> {
    pub(crate) cx: &'cx Context<Db>,
    /// `Some` only between transactions.
    session: Option<Session<Db>>,
    purpose: SessionPurpose,
    slot: Option<SessionSlot<'cx>>,
    /// The open transaction of the next group, if it began in the round trip that ended the previous one.
    pub(super) claimed_ahead: Option<(Session<Db>, ClaimResults)>,
    /// When the last transaction began that had a round trip of its own for that.
    chained_since: Instant,
    /// The server of the commits since the last [`take_server`](Self::take_server), if they must wait for standbys.
    server: Option<Server>,
    /// The number of handlers that the shutdown has dropped.
    pub(crate) aborted: usize,
}

impl<'cx, Db: InboxDatabase> Connection<'cx, Db> {
    pub(crate) fn new(cx: &'cx Context<Db>, purpose: SessionPurpose) -> Self {
        Self {
            cx,
            session: None,
            purpose,
            slot: None,
            claimed_ahead: None,
            chained_since: Instant::now(),
            server: None,
            aborted: 0,
        }
    }

    /// Waits until a new message may have a session. A direct call waits only as long as it would for the pool.
    pub(super) async fn admit(&mut self, turnstiles: &Turnstiles) -> Result<(), Retry> {
        if self.slot.is_some() {
            return Ok(());
        }
        let (cx, purpose) = (self.cx, self.purpose);
        let (turnstile, limit) = match purpose {
            SessionPurpose::Direct => (&turnstiles.direct, cx.pool.options().get_acquire_timeout()),
            _ => (&turnstiles.workers, Duration::MAX),
        };
        let waiting = tokio::time::timeout(limit, async {
            let _first = turnstile.lock().await;
            cx.sessions.slot(purpose).await
        });
        let slot = cx.unless_stopped(pin!(waiting)).await.and_then(Result::ok);
        self.slot = Some(slot.ok_or(Retry::REQUEUE)?);
        Ok(())
    }

    /// Makes a worker wait until its consumer's share of the sessions has room for the transaction after its steps.
    pub(super) async fn wait_for_share<'s>(
        &mut self,
        share: Option<&'s Semaphore>,
    ) -> Option<SemaphorePermit<'s>> {
        self.release();
        let share = share.filter(|_| self.purpose == SessionPurpose::Worker)?;
        self.cx
            .abort
            .run_until_cancelled(share.acquire())
            .await?
            .ok()
    }

    /// Takes a session. Waits out an outage until the shutdown, except for a direct call.
    pub(crate) async fn session(&mut self) -> Result<Session<Db>, Retry> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let cx = self.cx;
        let mut failures = 0_u32;
        loop {
            let opened = cx.unless_stopped(self.try_session()).await;
            let opened = opened.ok_or(Retry::REQUEUE)?;
            if opened.is_ok() || self.purpose == SessionPurpose::Direct {
                return opened;
            }
            self.release();
            failures = failures.saturating_add(1);
            cx.sleep(backoff::reconnect(failures)).await;
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        self.purpose == SessionPurpose::Direct
    }

    /// Returns `false` for a direct call, and once the shutdown has begun.
    pub(super) fn waits_out_outages(&self) -> bool {
        self.purpose != SessionPurpose::Direct && !self.cx.stop.is_cancelled()
    }

    /// Like [`session`](Self::session), but tries once even after the shutdown has begun.
    pub(super) async fn session_despite_shutdown(&mut self) -> Result<Session<Db>, Retry> {
        match self.try_session().await {
            Err(_) if self.purpose != SessionPurpose::Direct => self.session().await,
            session => session,
        }
    }

    /// Lets the next transaction begin even after the shutdown has begun.
    pub(crate) async fn connect_despite_shutdown(&mut self) -> Result<(), Retry> {
        let session = self.session_despite_shutdown().await?;
        self.keep(session);
        Ok(())
    }

    /// Takes a session, and tries only once to open one.
    pub(super) async fn try_session(&mut self) -> Result<Session<Db>, Retry> {
        self.try_session_for(self.purpose).await
    }

    /// Like [`try_session`](Self::try_session), for the lease or the result of a step.
    pub(super) async fn step_session(&mut self) -> Result<Session<Db>, Retry> {
        self.try_session_for(SessionPurpose::Step).await
    }

    async fn try_session_for(&mut self, purpose: SessionPurpose) -> Result<Session<Db>, Retry> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let cx = self.cx;
        if self.slot.is_none() {
            self.slot = cx
                .unless_aborted(WAIT_AFTER_ABORT, cx.sessions.slot(purpose))
                .boxed()
                .await;
        }
        let slot = self.slot.as_mut().ok_or(Retry::REQUEUE)?;
        if let Some(session) = cx.sessions.take_idle(slot) {
            return Ok(session);
        }
        let opened = cx.sessions.take_new(slot, cx.open_session().boxed()).await;
        let database = cx.monitor.database();
        opened
            .inspect(|_| database.record_up())
            .inspect_err(|error| database.record_down(error))
            .map_err(|error| infrastructure("taking a connection from the pool", &error))
    }

    /// Takes back a session that has no open transaction.
    pub(crate) fn keep(&mut self, session: Session<Db>) {
        self.session = Some(session);
    }

    /// Takes back a session that has committed, and which may already hold the claims of the next group.
    pub(super) fn keep_committed(&mut self, session: Session<Db>, next: Option<ClaimResults>) {
        self.record_server(session.server());
        match next {
            Some(results) => self.claimed_ahead = Some((session, results)),
            None => self.keep(session),
        }
    }

    /// Notes the server of a commit that was made for this task, if the inbox waits for standbys.
    pub(super) fn record_server(&mut self, server: Option<Server>) {
        if let Some(server) = server {
            // No standby can vouch for commits on two servers.
            let is_same = self.server.is_none_or(|earlier| earlier == server);
            self.server = Some(if is_same { server } else { Server::NONE });
        }
    }

    /// Returns `true` if the next transaction may begin as soon as the current one ends.
    pub(super) fn may_claim_ahead(&self) -> bool {
        // Others are waiting for the lock of a database with one writer, and perhaps for a pooler's session.
        let is_shared = Db::MAX_CONCURRENCY == Some(1)
            || (self.cx.is_behind_pooler() && self.chained_since.elapsed() >= POOLER_CHAIN);
        let may_keep = |slot| self.cx.sessions.may_keep(slot);
        !is_shared && self.slot.as_ref().is_some_and(may_keep) && !self.cx.stop.is_cancelled()
    }

    /// Returns how much longer a round trip may take if it also makes these claims.
    pub(super) fn claim_time(&self, claims: Option<&Claims<'_>>) -> Duration {
        claims.map_or(Duration::ZERO, |_| self.cx.settings.claim_timeout)
    }

    /// Begins a transaction without claims.
    pub(crate) async fn open_transaction(&mut self) -> Result<Session<Db>, Retry> {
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
        let results = with_timeout_unboxed(limit, "the claim", session.claim(claims)).await;
        self.chained_since = Instant::now();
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
                    error = text.masked(),
                    "a copy of the message is in flight elsewhere"
                );
                self.roll_back(session).await;
                Retry::IN_PROGRESS_ELSEWHERE
            }
            class if class.is_outage() => infrastructure("the claim", &error),
            _ if Db::is_missing_partition(&error) => {
                let detail = AlertDetail::new("a partition of claims is missing").remedy(
                    "if this lasts and `inbox status` shows no cause, end long transactions, and run \
                     `inbox partitions create` and `inbox purge --consumer NAME` as the owner of the tables",
                );
                alerts.report(AlertKind::ClaimWithoutPartition, detail, text.as_str());
                self.roll_back(session).await;
                Retry::INFRASTRUCTURE
            }
            class => {
                if class == ErrorClass::Schema {
                    self.roll_back_after_schema_error(session).await;
                }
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

    /// Rolls back after a failure, and keeps the session only if the failure leaves no doubt about it. A session that
    /// is closed is rolled back first, so that its locks are released before the retry.
    pub(super) async fn roll_back_after(
        &mut self,
        mut session: Session<Db>,
        failure: &mut Failure,
    ) {
        let limit = match failure.cause {
            // After a missing `bind` on MySQL, sqlx waits forever for the result of a statement that it never sent.
            Some(ErrorClass::Stale) => Duration::from_secs(1),
            _ => STATEMENT_LIMIT,
        };
        match with_timeout(limit, "ROLLBACK", session.roll_back_handler()).await {
            Ok(false) => {}
            Ok(true) => *failure = Failure::not_rolled_back(&failure.text),
            Err(_) => return,
        }
        match (failure.kind, failure.cause) {
            // A panic can interrupt anything. After an outage, the connection may lead to a server that was replaced.
            (FailureKind::Bug | FailureKind::Escaped, _)
            | (_, Some(ErrorClass::Outage | ErrorClass::Connection | ErrorClass::Stale)) => {}
            (_, Some(ErrorClass::Schema)) => {
                failure.is_lasting = session.has_met_schema_error();
                self.roll_back_after_schema_error(session).await;
            }
            _ => self.keep(session),
        }
    }

    async fn roll_back_after_schema_error(&mut self, mut session: Session<Db>) {
        let recovering = session.recover_from_schema_error();
        if let Ok(true) = with_timeout(STATEMENT_LIMIT, "ROLLBACK", recovering).await {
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

    /// Lets other tasks use the session, unless it holds the next claims. Call this before waiting for anything else.
    pub(crate) fn release(&mut self) {
        if let Some(slot) = self.slot.take_if(|_| self.claimed_ahead.is_none()) {
            self.cx.sessions.release(slot, self.session.take());
        }
    }

    /// Returns the session to the application's pool.
    pub(crate) fn return_to_pool(&mut self) {
        if let (Some(slot), Some(session)) = (&mut self.slot, self.session.take()) {
            self.cx.sessions.return_to_pool(slot, session);
        }
    }
}

/// Durability. Every finished outcome follows a commit on this connection, even if it rests on a row that was only
/// found. That commit satisfies the primary's rules, and the caller waits for the standbys.
impl<Db: InboxDatabase> Connection<'_, Db> {
    /// Makes a claim durable that was found outside the `skip` stage, and returns it.
    pub(super) async fn confirm_claim(
        &mut self,
        key: ClaimKey<'_>,
    ) -> Result<ExistingClaim, Retry> {
        let mut session = self.open_transaction().await?;
        let (mut existing, _) =
            statement("confirming the claim", session.skip(&[key], None)).await?;
        self.keep_committed(session, None);
        existing.pop().flatten().ok_or(Retry::INFRASTRUCTURE)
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
        self.release();
        self.cx
            .barrier
            .is_replicated(Records::Own, server, limit)
            .await
    }
}
