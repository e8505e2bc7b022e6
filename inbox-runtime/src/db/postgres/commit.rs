//! Sends the fence, COMMIT and the next claims in one round trip. The count of completed statements gives the outcome.

use inbox_core::__internal::{Isolation, driver};
use sqlx::Postgres;

use super::claim::push_claims;
use super::durability::{push_commit, record_server};
use super::errors::{
    DIVISION_BY_ZERO, IN_FAILED_TRANSACTION, LOCK_NOT_AVAILABLE, QUERY_CANCELED,
    READ_ONLY_TRANSACTION, SERIALIZATION_FAILURE, is_known_rollback, sqlstate,
};
use super::literals::{plain_array, text, texts};
use super::pipeline::{Pipeline, State, transaction_of};
use super::prepared::Prepared;
use crate::db::database::{Backend, Committing};
use crate::db::tables::claim::{Claims, NextClaimed};
use crate::db::worker::commit::{CommitOutcome, CommitRequest};

impl Committing for Postgres {
    async fn fence_and_commit(
        backend: &mut Backend<Self>,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        backend.state.sent_commit = false;
        if let Err(outcome) = CommitOutcome::check_savepoints(&backend.tx) {
            return (outcome, None);
        }
        // Wait for any query that the handler abandoned. Its response comes first, and may never arrive.
        if let Err(error) = driver::flush::<Self>(backend.tx.conn()).await {
            return (fence_failed(error), None);
        }
        match backend.tx.has_interrupted_nested().await {
            Ok(false) => {}
            Ok(true) => return (CommitOutcome::InterruptedNested, None),
            Err(error) => return (fence_failed(error), None),
        }
        backend.state.sent_commit = true;
        backend.state.set_interruptible(None);

        let transaction = backend.state.transaction;
        let mut pipeline = Pipeline::new(backend);
        let fence = push_fence(&mut pipeline, transaction, done);
        push_bookkeeping(&mut pipeline, done);
        let commit = push_commit(&mut pipeline);
        let next = next.map(|next| push_claims(&mut pipeline, next));
        let results = pipeline.send().await;

        let (statements, state) = (&*backend.statements, &mut backend.state);
        // After a half-read COPY the driver is out of sync, and these results belong to the handler's statements.
        let fenced = results
            .rows_of(fence)
            .first()
            .and_then(|row| transaction_of(row).ok());
        if results.completed() >= fence && fenced != Some(transaction) {
            return (CommitOutcome::OutOfSync, None);
        }
        if results.completed() >= commit {
            state.is_open = next.is_some();
            record_server(state, &results, commit);
            // AND CHAIN passes on a handler's READ ONLY. The caller then claims `next` in a new transaction.
            if results.error.as_ref().and_then(sqlstate) == Some(READ_ONLY_TRANSACTION) {
                return (CommitOutcome::Committed, None);
            }
            return (
                CommitOutcome::Committed,
                next.and_then(|next| next.read(state, results)),
            );
        }
        let citus = statements.citus.as_ref();
        let failed = results.completed() + 1;
        let outcome = match results.error {
            None => CommitOutcome::OutOfSync,
            Some(error) if failed <= fence => fence_failed(error),
            Some(error) if failed < commit => bookkeeping_failed(error),
            Some(error)
                if citus.is_some_and(|citus| citus.record_failed_commit(done.keys, &error)) =>
            {
                CommitOutcome::Unknown(error)
            }
            Some(error) if is_known_rollback(&error) => {
                state.is_open = false;
                CommitOutcome::Refused(error)
            }
            Some(error) => CommitOutcome::Unknown(error),
        };
        (outcome, None)
    }

    fn may_have_committed(state: &State) -> bool {
        state.sent_commit
    }
}

/// Adds the fence and returns its position. Then marks any leased rows as done, as the pool's role.
fn push_fence(pipeline: &mut Pipeline<'_>, transaction: i64, done: &CommitRequest<'_>) -> usize {
    let transaction = format_args!("'{transaction}'");
    if done.leases.is_empty() {
        return pipeline.execute(Prepared::Fence, transaction);
    }
    let fence = pipeline.execute(Prepared::FenceForLeases, transaction);
    let rows = plain_array(done.leases.iter().map(|lease| lease.row));
    let tokens = plain_array(done.leases.iter());
    pipeline.execute(Prepared::Done, format_args!("{rows},{tokens}"));
    fence
}

/// Adds the other statements between the fence and COMMIT, which also run as the pool's role. A first delivery has none.
fn push_bookkeeping(pipeline: &mut Pipeline<'_>, done: &CommitRequest<'_>) {
    let statements = pipeline.statements;
    let has_old_history =
        pipeline.state.has_read_history && done.isolation != Isolation::ReadCommitted;
    let has_attempts = has_old_history || done.have_failures;
    let citus = statements.citus.as_ref();
    let two_phase = citus.and_then(|citus| citus.explain_commit(done.keys));
    if !has_attempts && two_phase.is_none() {
        return;
    }
    pipeline.call(Prepared::BeginBookkeeping);
    if has_attempts {
        let ids = texts(done.keys.iter().map(|key| Some(key.message_id.encoded()))).to_string();
        let consumer = text(done.keys.first().map(|key| key.consumer)).to_string();
        let values = [("ids", &*ids), ("consumer", &*consumer)];
        pipeline.extend(has_old_history.then(|| statements.sql.touch_attempts.fill(&values)));
        pipeline.push(statements.sql.forget_attempts.fill(&values));
    }
    pipeline.extend(two_phase);
    pipeline.call(Prepared::EndBookkeeping);
}

fn fence_failed(error: sqlx::Error) -> CommitOutcome {
    match sqlstate(&error) {
        // Without a response from the server, the whole pipeline may have run.
        None => CommitOutcome::Unknown(error),
        Some(IN_FAILED_TRANSACTION) => CommitOutcome::Aborted,
        Some(DIVISION_BY_ZERO) => CommitOutcome::Gone,
        Some(_) => CommitOutcome::FenceFailed(error),
    }
}

/// Classifies the failure of a statement between the fence and COMMIT.
fn bookkeeping_failed(error: sqlx::Error) -> CommitOutcome {
    match sqlstate(&error) {
        None => CommitOutcome::Unknown(error),
        Some(DIVISION_BY_ZERO) => CommitOutcome::LeaseLost,
        // The claim could be written, so it was the handler that set READ ONLY or a statement timeout.
        Some(READ_ONLY_TRANSACTION | QUERY_CANCELED) => CommitOutcome::FenceFailed(error),
        Some(SERIALIZATION_FAILURE | LOCK_NOT_AVAILABLE) => CommitOutcome::Refused(error),
        Some(_) => CommitOutcome::Failed(error),
    }
}
