//! A worker's connection, and how its transactions begin and end. `tables.rs` has what they read and write.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures_util::FutureExt as _;
use inbox_core::__internal::{
    AfterCommit, Cause, ConsumerName, ErrorClass, Published, RunningCall, WorkerTx, chain,
};
use inbox_core::{HandlerError, Tx};
use sqlx::{Connection as _, Pool};

use super::commit::{CommitOutcome, CommitRequest};
use super::config::SessionConfig;
use super::durability::Server;
use super::rerun;
use crate::db::database::{Backend, InboxDatabase};
use crate::db::driver::begin::Begin;
use crate::db::driver::query::check_depth;
use crate::db::tables::claim::{
    ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim, FoundClaim, NextClaimed,
};
use crate::db::tables::outbox::RELAY_LOCK;
use crate::db::tables::probe::Probe;
use crate::db::tables::steps::{StepGroup, StepState};
use crate::db::tables::stored::{LeaseTerms, LeasedMessage};

/// A commit that loses its connection after this long was probably stalled, and may still be.
const STALLED_AFTER: Duration = Duration::from_secs(1);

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
    pub(super) backend: Backend<Db>,
    config: Arc<SessionConfig<Db>>,
    /// Whether the open transaction holds a claim that an earlier one committed.
    has_committed_claim: bool,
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
        let backend = loop {
            // This future is large, and each caller's stack frame would hold several copies of it in a debug build.
            let conn = pool.acquire().boxed().await?;
            let tx = WorkerTx::new(conn, Arc::clone(&config.target), config.fault.clone());
            let statements = Db::in_force(&config.statements);
            match Db::prepare(tx, Arc::clone(statements), pool).await {
                Err(_) if !Arc::ptr_eq(statements, Db::in_force(&config.statements)) => {}
                prepared => break prepared?,
            }
        };
        Ok(Self {
            backend,
            config,
            has_committed_claim: false,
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
            .is_some_and(|server| self.config.is_former_primary(server))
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
            self.has_committed_claim = outcomes == [ClaimOutcome::Duplicate];
            return Ok(vec![outcome]);
        }
        Ok(outcomes)
    }

    /// Returns `true` if the claim of a rerun was found rather than inserted.
    pub(crate) const fn has_committed_claim(&self) -> bool {
        self.has_committed_claim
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

    /// Removes the futures that wait for the open transaction's commit.
    pub(crate) fn take_after_commit(&mut self) -> AfterCommit {
        self.backend.tx.take_after_commit()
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
        self.backend.tx.reach_commit();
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
            self.take_after_commit();
            Db::roll_back(&mut self.backend).await
        } else {
            Db::roll_back_own(&mut self.backend).await
        }
    }

    /// Rolls back a handler's transaction. Returns `true` if the server says that some of its writes remain.
    pub(crate) async fn roll_back_handler(&mut self) -> sqlx::Result<bool> {
        self.take_after_commit();
        match self.was_lent {
            true => Db::roll_back_handler(&mut self.backend).await,
            false => self.roll_back().await.and(Ok(false)),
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
        self.has_committed_claim = false;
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
}

/// Transactions of other tasks.
impl<Db: InboxDatabase> Session<Db> {
    /// Begins a transaction that has the relay's lock.
    pub(crate) async fn begin_round(&mut self, begin: &Begin) -> sqlx::Result<()> {
        self.check_primary()?;
        self.forget_transaction();
        Db::begin_locked(&mut self.backend, begin, RELAY_LOCK).await
    }

    /// Returns for each probe whether it has found nothing. No transaction stays open.
    pub(crate) async fn find_new(
        &mut self,
        begin: &Begin,
        probes: &[Probe],
    ) -> sqlx::Result<Vec<bool>> {
        self.check_primary()?;
        self.forget_transaction();
        Db::find_new(&mut self.backend, begin, probes).await
    }

    /// Leases steps and stores results, in one transaction. A result that it finds becomes durable too. The transaction
    /// is in doubt in the same cases as a [`commit`](Self::commit).
    pub(crate) async fn write_steps(
        &mut self,
        group: &StepGroup<'_>,
    ) -> sqlx::Result<Vec<StepState>> {
        self.check_primary()?;
        self.forget_transaction();
        self.commit_began = Some(Instant::now());
        let states = Db::write_steps(&mut self.backend, group).await;
        self.end_commit(states.as_ref().err().is_none_or(is_rejected::<Db>));
        states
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

/// Returns `true` if the server has answered with an error that a single row can cause, or has certainly rolled back.
pub(crate) fn is_rejected<Db: InboxDatabase>(error: &sqlx::Error) -> bool {
    Db::is_known_rollback(error)
        || (error.as_database_error().is_some() && !Db::classify(error).is_outage())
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
