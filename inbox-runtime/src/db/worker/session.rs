//! The runtime's side of a worker's connection.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures_util::FutureExt as _;
use inbox_core::__internal::{
    Cause, ConsumerName, ErrorClass, Published, RunningCall, StatementFault, Target, WorkerTx,
    chain,
};
use inbox_core::adapter::Publisher;
use inbox_core::{HandlerError, Tx};
use sqlx::{Connection as _, Pool};

use super::commit::{CommitOutcome, CommitRequest};
use super::durability::Server;
use super::rerun;
use crate::db::database::{Backend, InboxDatabase};
use crate::db::driver::begin::Begin;
use crate::db::driver::query::check_depth;
use crate::db::tables::attempts;
use crate::db::tables::claim::{
    self, AttemptCounts, Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim,
    FoundClaim, NextClaimed,
};
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::outbox::{OutboxRows, RELAY_LOCK};
use crate::db::tables::rate_limits::RateLimitRows;
use crate::db::tables::relay::RelayRows;
use crate::db::tables::reports::ReportRows;
use crate::db::tables::steps::{self, StepKey, StepRows, StepState, StepWrite};
use crate::db::tables::stored::{LeaseTerms, LeasedMessage, StoredRows};
use crate::db::values::dead_letter::{DeadLetter, ExistingEntry};
use crate::db::values::failure_text::FailureText;

/// A commit that loses its connection after this long was probably stalled, and may still be.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// How often a schema error closes its connection. A new one also has the role's latest settings and privileges.
const REPLACE_INTERVAL: Duration = Duration::from_secs(5);

/// The statements of one inbox, resolved at startup, and the knowledge about the server that its sessions share.
pub struct SessionConfig<Db: InboxDatabase> {
    statements: Arc<Db::Statements>,
    target: Arc<Target>,
    fault: Option<Arc<StatementFault>>,
    has_hooks: bool,
    /// The server to which the pool's address no longer leads.
    former_primary: AtomicI64,
    has_stalled_commit: AtomicBool,
    /// When a schema error last closed a connection.
    replaced_at: Mutex<Option<Instant>>,
}

impl<Db: InboxDatabase> SessionConfig<Db> {
    /// Creates the configuration from the statements that the inspection returned.
    pub(crate) fn new(statements: Arc<Db::Statements>) -> Self {
        let target = Arc::new(Target::new::<Db>(&Db::table_names(&statements).plain));
        Self {
            statements,
            target,
            fault: None,
            has_hooks: false,
            former_primary: AtomicI64::new(Server::NONE.0),
            has_stalled_commit: AtomicBool::new(false),
            replaced_at: Mutex::default(),
        }
    }

    /// Sets the namespace of outgoing messages, the publisher that validates them, their size limit, and whether to
    /// notify other processes.
    pub(crate) fn publishing(
        mut self,
        namespace: String,
        tenant_header: Option<String>,
        publisher: Option<Arc<dyn Publisher>>,
        max_payload: u64,
        notifies: bool,
    ) -> Self {
        self.target = Arc::new(Target {
            publisher,
            notifies,
            max_payload,
            namespace,
            tenant_header,
            ..Target::clone(&self.target)
        });
        self
    }

    /// Lets a test inject faults into handlers' statements.
    pub(crate) fn with_fault(mut self, fault: Option<Arc<StatementFault>>) -> Self {
        self.fault = fault;
        self
    }

    pub(crate) const fn with_hooks(mut self, has_hooks: bool) -> Self {
        self.has_hooks = has_hooks;
        self
    }

    /// Returns `true` if the pool's hooks must run between messages.
    pub(crate) const fn has_hooks(&self) -> bool {
        self.has_hooks
    }

    pub(crate) fn statements(&self) -> &Db::Statements {
        &self.statements
    }

    pub(crate) fn tenant_header(&self) -> Option<&str> {
        self.target.tenant_header.as_deref()
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.target.namespace
    }

    /// Returns the largest value that the database can store, in bytes.
    pub(crate) fn max_payload(&self) -> u64 {
        self.target.max_payload
    }

    /// Keeps the sessions on this server from beginning transactions.
    pub(crate) fn record_former_primary(&self, server: Server) {
        self.former_primary.store(server.0, Relaxed);
    }

    /// Undoes [`record_former_primary`](Self::record_former_primary) if the address has moved back to this server.
    pub(crate) fn record_primary(&self, server: Server) {
        let _ = self
            .former_primary
            .compare_exchange(server.0, Server::NONE.0, Relaxed, Relaxed);
    }

    /// Returns `true` at most once in each [`REPLACE_INTERVAL`].
    fn take_turn_to_replace(&self) -> bool {
        let mut last = self
            .replaced_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|at| at.elapsed() >= REPLACE_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    /// Returns `true` if an abandoned commit may still hold a session on the server.
    pub(crate) fn has_stalled_commit(&self) -> bool {
        self.has_stalled_commit.load(Relaxed)
    }

    pub(crate) fn set_stalled_commit(&self, is_stalled: bool) {
        self.has_stalled_commit.store(is_stalled, Relaxed);
    }
}

impl<Db: InboxDatabase> fmt::Debug for SessionConfig<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SessionConfig")
            .field(&self.statements)
            .finish()
    }
}

/// A worker's connection from checkout to release.
///
/// Only the runtime holds a session, and a handler sees the [`Tx`] inside it. Dropping a session closes its connection,
/// and the server rolls back. Only [`Session::release`] returns the connection to the pool.
///
/// # Errors
///
/// Methods return the error from the pool or the database. After an error, either drop the session, or call
/// [`roll_back`](Self::roll_back) and drop it if that fails too.
pub struct Session<Db: InboxDatabase> {
    backend: Backend<Db>,
    config: Arc<SessionConfig<Db>>,
    /// Whether the open transaction holds a claim that an earlier one committed.
    holds_committed_claim: bool,
    /// Whether a handler may have used the open transaction.
    was_lent: bool,
    is_interrupted: bool,
    has_met_schema_error: bool,
    /// When a commit began that may still be running on the server.
    commit_began: Option<Instant>,
}

/// Checkout and release.
impl<Db: InboxDatabase> Session<Db> {
    /// Takes a connection from the pool and prepares it.
    pub async fn open(pool: &Pool<Db>, config: Arc<SessionConfig<Db>>) -> sqlx::Result<Self> {
        // This future is large, and each caller's stack frame would hold several copies of it in a debug build.
        let conn = pool.acquire().boxed().await?;
        let tx = WorkerTx::new(conn, Arc::clone(&config.target), config.fault.clone());
        let backend = Db::prepare(tx, Arc::clone(&config.statements), pool).await?;
        Ok(Self {
            backend,
            config,
            holds_committed_claim: false,
            was_lent: false,
            is_interrupted: false,
            has_met_schema_error: false,
            commit_began: None,
        })
    }

    /// Resets the connection and returns it to the pool. Closes it if the reset fails.
    pub async fn release(mut self) {
        if !self.is_on_former_primary() {
            let _ = self.backend.release().await;
        }
    }

    /// Closes the connection and cancels its running statement. Dropping the session cancels in a background task,
    /// which an exiting process does not wait for.
    pub(crate) async fn close(mut self) {
        if let Some(interruption) = Db::interrupt(&self.backend.state) {
            self.is_interrupted = true;
            // Close first, because a pooler may have no room for another connection.
            drop(self);
            interruption.await;
        }
    }
}

/// Durability.
impl<Db: InboxDatabase> Session<Db> {
    /// Returns the server of the last commit, if the inbox waits for standbys.
    pub(crate) fn server(&self) -> Option<Server> {
        Db::server(&self.backend.state)
    }

    /// Asks for the server of the open transaction.
    pub(crate) async fn read_server(&mut self) -> sqlx::Result<Server> {
        Db::read_server(self.backend.tx.conn()).await
    }

    pub(crate) fn is_on_former_primary(&self) -> bool {
        self.server()
            .is_some_and(|server| server.0 == self.config.former_primary.load(Relaxed))
    }

    fn check_primary(&self) -> sqlx::Result<()> {
        if self.is_on_former_primary() {
            return Err(io::Error::other("the connection leads to a former primary").into());
        }
        Ok(())
    }

    fn end_commit(&mut self, is_decided: bool) {
        self.commit_began
            .take_if(|began| is_decided || began.elapsed() < STALLED_AFTER);
    }
}

/// The handlers' transaction.
impl<Db: InboxDatabase> Session<Db> {
    /// Begins a transaction with the insert of the claims. Returns the outcomes in the order of the claims.
    pub async fn claim(&mut self, claims: &Claims<'_>) -> sqlx::Result<Vec<ClaimOutcome>> {
        self.check_primary()?;
        self.forget_transaction();
        let outcomes = Db::claim(&mut self.backend, claims).await?;
        if let [claim] = claims.claims
            && let Some(name) = claim.rerun
        {
            let outcome = rerun::lock::<Db>(&mut self.backend, claim.key, name)
                .boxed()
                .await?;
            self.holds_committed_claim = outcomes == [ClaimOutcome::Duplicate];
            return Ok(vec![outcome]);
        }
        Ok(outcomes)
    }

    /// Returns `true` if the claim of a rerun was found rather than inserted.
    pub(crate) const fn holds_committed_claim(&self) -> bool {
        self.holds_committed_claim
    }

    /// Records in a rerun's claim that the rerun has taken effect. Only its handler's transaction may commit that.
    pub(crate) async fn record_rerun(
        &mut self,
        claim: &Claim<'_>,
        mark: ClaimMark,
    ) -> sqlx::Result<()> {
        let (conn, statements) = self.backend.parts();
        rerun::record::<Db>(conn, statements, claim, mark).await
    }

    /// Reads the existing claims under keys that could not be claimed, in order.
    pub(crate) async fn existing(
        &mut self,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
        Db::existing(&mut self.backend, keys).await
    }

    /// Ends a transaction that won no claim. Reads the existing claims, makes them durable, and claims `next`.
    pub async fn skip(
        &mut self,
        keys: &[ClaimKey<'_>],
        next: Option<&Claims<'_>>,
    ) -> sqlx::Result<(Vec<Option<ExistingClaim>>, NextClaimed)> {
        let ahead = next.filter(|_| !self.is_on_former_primary());
        self.commit_began = Some(Instant::now());
        let skipped = Db::skip(&mut self.backend, keys, ahead).await;
        self.end_commit(skipped.is_ok());
        let (existing, claimed) = skipped?;
        Ok((existing, self.claim_next(next, claimed).await))
    }

    /// Returns the transaction to pass to the handler.
    pub const fn tx(&mut self) -> &mut Tx<Db> {
        self.was_lent = true;
        self.backend.tx.for_handler()
    }

    /// Marks the connection as a handler's. The session must not move until the result is dropped.
    pub(crate) fn start_call(&self) -> RunningCall {
        self.backend.tx.start_call()
    }

    /// Sets the messages of the next handler call, from which published messages get their ids and metadata.
    pub(crate) fn set_causes(
        &mut self,
        consumer: &ConsumerName,
        is_batch: bool,
        causes: impl Iterator<Item = Cause>,
    ) {
        self.backend.tx.set_causes(consumer, is_batch, causes);
    }

    /// Returns what the open transaction may have written to the outbox.
    pub(crate) fn published(&self) -> Published {
        self.backend.tx.published()
    }

    /// Returns how long an insert into the outbox has been running, or zero if none is.
    pub(crate) fn outbox_write_time(&self) -> Duration {
        self.backend.tx.outbox_write_time()
    }

    /// Proves that the transaction is the one that made the claims, commits it, and then claims `next`. This takes one
    /// round trip if the database allows it. Dropping this future leaves the commit in doubt.
    ///
    /// Unless the outcome is [`CommitOutcome::Committed`] or [`CommitOutcome::Refused`], the session must be dropped.
    pub async fn fence_and_commit(
        &mut self,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        let ahead = next.filter(|_| !self.is_on_former_primary());
        self.commit_began = Some(Instant::now());
        let (outcome, claimed) = Db::fence_and_commit(&mut self.backend, done, ahead).await;
        self.end_commit(!matches!(outcome, CommitOutcome::Unknown(_)));
        let is_committed = matches!(outcome, CommitOutcome::Committed);
        let claimed = self
            .claim_next(next.filter(|_| is_committed), claimed)
            .await;
        // The handler's transaction may still need its rollback.
        self.was_lent = !is_committed;
        self.has_met_schema_error &= !is_committed;
        (outcome, claimed)
    }

    /// Returns `true` if a canceled [`fence_and_commit`](Self::fence_and_commit) may have sent COMMIT.
    pub(crate) fn may_have_committed(&self) -> bool {
        Db::may_have_committed(&self.backend.state)
    }

    /// Rolls back any open transaction.
    pub async fn roll_back(&mut self) -> sqlx::Result<()> {
        if self.was_lent {
            Db::roll_back(&mut self.backend).await
        } else {
            Db::roll_back_own(&mut self.backend).await
        }
    }

    /// Claims `next`, unless the database already did so in the round trip that ended the last transaction.
    async fn claim_next(&mut self, next: Option<&Claims<'_>>, claimed: NextClaimed) -> NextClaimed {
        self.forget_transaction();
        match claimed {
            None => Some(self.claim(next?).await),
            claimed => claimed,
        }
    }

    fn forget_transaction(&mut self) {
        self.backend.tx.forget_transaction();
        self.holds_committed_claim = false;
        self.was_lent = false;
    }
}

/// Bookkeeping around a failure.
impl<Db: InboxDatabase> Session<Db> {
    /// Classifies the database error that made a handler fail, if any. Searches the returned error's source chain, and
    /// then the last statement error in [`Tx`]. `returned` is `None` if the handler panicked.
    pub(crate) fn error_class(&self, returned: Option<&HandlerError>) -> Option<ErrorClass> {
        let errors = || returned.into_iter().flat_map(|error| chain(error.inner()));
        if let Some(class) = errors().find_map(Db::classify_source) {
            return Some(class);
        }
        let (class, text) = self.backend.tx.last_error()?;
        // A handler may catch a constraint violation and continue, so it is the cause only if the error quotes it.
        let is_quoted = || errors().any(|error| error.to_string().contains(text));
        (*class != ErrorClass::Statement || is_quoted()).then_some(*class)
    }

    /// Returns `true` if a schema error has cleared the driver's cached statements, and no handler has committed since.
    pub(crate) const fn has_met_schema_error(&self) -> bool {
        self.has_met_schema_error
    }

    /// Rolls back, and clears the driver's cached statements, which a migration may have made stale. Returns `false`
    /// if the connection is due to be closed instead.
    pub(crate) async fn recover_from_schema_error(&mut self) -> sqlx::Result<bool> {
        self.roll_back().await?;
        if self.config.take_turn_to_replace() {
            return Ok(false);
        }
        self.has_met_schema_error = true;
        self.clear_cache().await.and(Ok(true))
    }

    /// Makes the driver forget its prepared statements and types.
    pub(crate) async fn clear_cache(&mut self) -> sqlx::Result<()> {
        self.backend.tx.conn().clear_cached_statements().await
    }

    /// Returns `true` if the driver has sent a COMMIT or ROLLBACK for the handler's transaction.
    pub(crate) fn was_ended_by_driver(&self) -> bool {
        self.backend.tx.depth() == 0
    }

    /// Returns `true` if a statement through [`Tx`] met a conflict in the open transaction.
    pub(crate) const fn met_conflict(&self) -> bool {
        self.backend.tx.met_conflict()
    }

    /// Returns the error text of the last statement through [`Tx`], if it failed.
    pub(crate) fn last_statement_error(&self) -> Option<&str> {
        self.backend.tx.last_error().map(|(_, text)| text.as_str())
    }

    /// Checks whether a claim was committed, and by the transaction with this `mark`. No transaction may be open.
    pub async fn find_claim(
        &mut self,
        key: ClaimKey<'_>,
        mark: Option<ClaimMark>,
    ) -> sqlx::Result<FoundClaim> {
        let found = Db::committed_nonce(&mut self.backend, key, mark).await?;
        Ok(match found {
            None => FoundClaim::Absent,
            Some(found) if mark.is_none_or(|mark| mark.nonce == found) => FoundClaim::Ours,
            Some(_) => FoundClaim::Foreign,
        })
    }

    /// Begins a transaction without claims.
    pub async fn begin(&mut self, begin: &Begin) -> sqlx::Result<()> {
        self.check_primary()?;
        self.forget_transaction();
        Db::begin(&mut self.backend, begin).await
    }

    /// Commits a transaction in which no handler ran. The commit is in doubt if this future is dropped, or if it
    /// returns an error that `Storage::is_known_rollback` does not recognize.
    pub async fn commit(&mut self) -> sqlx::Result<()> {
        self.commit_with(false).await
    }

    /// Like [`commit`](Self::commit). With `has_found`, the rows that the transaction found become durable too, which
    /// is otherwise only the case if it wrote something.
    pub(crate) async fn commit_with(&mut self, has_found: bool) -> sqlx::Result<()> {
        check_depth(&self.backend.tx)?;
        self.commit_began = Some(Instant::now());
        let committed = if has_found {
            Db::commit_found(&mut self.backend).await
        } else {
            Db::commit(&mut self.backend).await
        };
        self.end_commit(committed.is_ok());
        committed
    }

    /// Deletes the claim that the open transaction inserted, and fails if no row was deleted. A committed claim stays.
    pub async fn withdraw_claim(&mut self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        if self.holds_committed_claim {
            return Ok(());
        }
        let (conn, statements) = self.backend.parts();
        claim::withdraw::<Db>(conn, statements, key).await
    }

    /// Like [`withdraw_claim`](Self::withdraw_claim), for the claims of a group.
    pub(crate) async fn withdraw_claims(&mut self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        if self.holds_committed_claim {
            return Ok(());
        }
        let (conn, statements) = self.backend.parts();
        claim::withdraw_all::<Db>(conn, statements, keys).await
    }

    /// Counts a failure in the open transaction, and returns the number of attempts used. With `ends_start`, the
    /// failure replaces a recorded start.
    pub async fn record_failure(
        &mut self,
        key: ClaimKey<'_>,
        failure: &FailureText,
        ends_start: bool,
    ) -> sqlx::Result<u32> {
        let (conn, statements) = self.backend.parts();
        let starts = -i8::from(ends_start);
        let counted = attempts::record::<Db>(conn, statements, key, Some(failure), starts).await?;
        Ok(counted.all())
    }

    /// Returns the time since a message's first counted failure, in the open transaction.
    pub(crate) async fn failing_for(&mut self, key: ClaimKey<'_>) -> sqlx::Result<Duration> {
        let (conn, statements) = self.backend.parts();
        attempts::failing_for::<Db>(conn, statements, key).await
    }

    /// Returns the text of a message's last counted failure.
    pub(crate) async fn last_failure(&mut self, key: ClaimKey<'_>) -> sqlx::Result<FailureText> {
        let (conn, statements) = self.backend.parts();
        attempts::last_failure::<Db>(conn, statements, key).await
    }

    /// Records the start of an attempt in its own transaction, and returns the new counts.
    ///
    /// Records nothing and returns `None` if, with those counts, the message `must_wait` for an exclusive run.
    pub(crate) async fn record_start(
        &mut self,
        begin: &Begin,
        key: ClaimKey<'_>,
        must_wait: impl FnOnce(AttemptCounts) -> bool,
    ) -> sqlx::Result<Option<AttemptCounts>> {
        self.begin(begin).await?;
        let (conn, statements) = self.backend.parts();
        let counted = attempts::record::<Db>(conn, statements, key, None, 1).await?;
        if must_wait(counted) {
            self.roll_back().await?;
            return Ok(None);
        }
        self.commit().await?;
        Ok(Some(counted))
    }

    /// Records in its own transaction that a start has finished. Deletes all counts if the message was processed.
    pub(crate) async fn forget_start(
        &mut self,
        begin: &Begin,
        key: ClaimKey<'_>,
        is_processed: bool,
    ) -> sqlx::Result<()> {
        self.begin(begin).await?;
        let (conn, statements) = self.backend.parts();
        if is_processed {
            attempts::forget::<Db>(conn, statements, key).await?;
        } else {
            attempts::forget_start::<Db>(conn, statements, key).await?;
        }
        self.commit().await
    }

    /// Stores a dead letter in the open transaction.
    pub async fn store_dead_letter(
        &mut self,
        letter: &DeadLetter<'_>,
        existing: ExistingEntry,
    ) -> sqlx::Result<()> {
        self.dead_letters().store(letter, existing).await
    }
}

/// Messages that wait in the database.
impl<Db: InboxDatabase> Session<Db> {
    /// Returns the messages table, in the open transaction.
    pub(crate) fn messages(&mut self) -> StoredRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        StoredRows::new(conn, statements)
    }

    /// Returns the table of dead letters, in the open transaction.
    pub(crate) fn dead_letters(&mut self) -> DeadLetterRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        DeadLetterRows::new(conn, statements)
    }

    /// Returns the consumers table, in the open transaction.
    pub(crate) fn consumers(&mut self) -> ConsumerRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        ConsumerRows::new(conn, statements)
    }

    /// Returns the reports table, in the open transaction.
    pub(crate) fn reports(&mut self) -> ReportRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        ReportRows::new(conn, statements)
    }

    /// Returns the rate limits, in the open transaction.
    pub(crate) fn rate_limits(&mut self) -> RateLimitRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        RateLimitRows::new(conn, statements)
    }

    /// Returns the relay table, in the open transaction.
    pub(crate) fn relay(&mut self) -> RelayRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        RelayRows::new(conn, statements)
    }

    /// Returns the outbox table, in the open transaction.
    pub(crate) fn outbox(&mut self) -> OutboxRows<'_, Db> {
        let (conn, statements) = self.backend.parts();
        OutboxRows::new(conn, statements)
    }

    /// Begins a transaction that holds the outbox [lock](OutboxRows::lock).
    pub(crate) async fn begin_round(&mut self, begin: &Begin) -> sqlx::Result<()> {
        self.check_primary()?;
        self.forget_transaction();
        Db::begin_locked(&mut self.backend, begin, RELAY_LOCK).await
    }

    /// Leases a step or stores its result, in its own transaction. A result that it finds becomes durable too. The
    /// transaction is in doubt in the same cases as a [`commit`](Self::commit).
    pub(crate) async fn write_step(
        &mut self,
        begin: &Begin,
        write: &StepWrite<'_>,
    ) -> sqlx::Result<StepState> {
        self.check_primary()?;
        self.commit_began = Some(Instant::now());
        let committed = Db::commit_step(&mut self.backend, begin, write).await;
        // A lease can time out at a lock before its COMMIT, and then leaves nothing running.
        let has_ended =
            |error| Db::is_known_rollback(error) || Db::classify(error) == ErrorClass::Transient;
        self.end_commit(committed.as_ref().err().is_none_or(has_ended));
        if let Some(state) = committed? {
            return Ok(state);
        }
        self.begin(begin).await?;
        let state = self.steps(write.key).write(write).await?;
        self.commit().await.and(Ok(state))
    }

    /// Returns the steps of a message, in the open transaction.
    pub(crate) fn steps<'s>(&'s mut self, key: ClaimKey<'s>) -> StepRows<'s, Db> {
        let (conn, statements) = self.backend.parts();
        StepRows::new(conn, statements, key)
    }

    /// Returns the numbers of the `steps` that have a result or are leased, in the open transaction.
    pub(crate) async fn steps_without_call(
        &mut self,
        steps: &[(usize, &StepKey)],
        max_lease: Duration,
    ) -> sqlx::Result<Vec<usize>> {
        let (conn, statements) = self.backend.parts();
        steps::without_call::<Db>(conn, statements, steps, max_lease).await
    }

    /// Advances ordering keys and leases the messages that have been due longest, in its own transaction.
    pub(crate) async fn lease(
        &mut self,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        self.check_primary()?;
        Db::lease(&mut self.backend, terms).await
    }
}

impl<Db: InboxDatabase> Drop for Session<Db> {
    fn drop(&mut self) {
        if self.commit_began.is_some() {
            self.config.set_stalled_commit(true);
        }
        // After a reset there is nothing left that could be interrupted.
        if !self.is_interrupted
            && let Some(interruption) = Db::interrupt(&self.backend.state)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(interruption);
        }
    }
}

impl<Db: InboxDatabase> fmt::Debug for Session<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("state", &self.backend.state)
            .finish_non_exhaustive()
    }
}
