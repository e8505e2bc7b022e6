//! Sends the fence, COMMIT and the next claims in one round trip. The count of completed statements gives the outcome.

use inbox_core::Isolation;
use sqlx::{Connection as _, PgConnection, Postgres};

use super::claim::{push_claims, read_next};
use super::dialect::Statements;
use super::errors::{
    DIVISION_BY_ZERO, IN_FAILED_TRANSACTION, QUERY_CANCELED, READ_ONLY_TRANSACTION,
    SERIALIZATION_FAILURE, UNKNOWN_STATEMENT, is_known_rollback, sqlstate,
};
use super::literals::{plain_array, text};
use super::pipeline::{Pipeline, State, text_of};
use super::prepared::Prepared;
use super::session::{between_transactions, if_same_session};
use crate::db::claim::{ClaimKey, Claims, NextClaimed, not_withdrawn};
use crate::db::commit::{CommitOutcome, CommitRequest, Committing, ROLL_BACK_MESSAGE};
use crate::db::dialect::Hex;
use crate::db::driver::{garbled, run, uneven_depth};
use crate::db::response::encode;

/// COMMIT runs the query of a WITH HOLD cursor, and rolls back if it fails. `concat` keeps this query from failing
/// earlier, during planning.
const FORBID_COMMIT: &str =
    "DECLARE inbox_dry_run CURSOR WITH HOLD FOR SELECT concat('a handler must not COMMIT')::int";

impl Committing for Postgres {
    async fn fence_and_commit(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        state.sent_commit = false;
        if let Some(depth) = uneven_depth::<Self>(conn) {
            return (CommitOutcome::Uneven(depth), None);
        }
        // Wait for any query that the handler abandoned. Its response comes first, and may never arrive.
        if let Err(error) = conn.flush().await {
            return (fence_failed(statements, error), None);
        }
        state.sent_commit = true;
        state.set_interruptible(None);

        let ctids = std::mem::take(&mut state.ctids);
        let mut pipeline = Pipeline::new(statements, state);
        let fence = push_fence(&mut pipeline, done, &ctids);
        push_done(&mut pipeline, done);
        push_forget_failures(&mut pipeline, done, &ctids);
        // This comes last, because the update changes the claim's ctid.
        if let Some(response) = done.response {
            let (claim, response) = (text(ctids.trim()), encode(response));
            pipeline.execute(
                Prepared::Response,
                format_args!("{claim},'{}'", Hex(&response)),
            );
        }
        if !done.is_durable {
            pipeline.push("SET LOCAL synchronous_commit = off");
        }
        let commit = pipeline.push("COMMIT");
        if let Some(next) = next {
            push_claims(&mut pipeline, next);
        }
        let results = pipeline.send(conn).await;
        state.ctids = ctids;

        // After a half-read COPY the driver is out of sync, and these results belong to the handler's statements.
        let first_row = results.rows.first().map(text_of).unwrap_or_default();
        if results.completed >= fence && !first_row.starts_with("fenced 1") {
            return (CommitOutcome::Garbled, None);
        }
        if results.completed >= commit {
            return (CommitOutcome::Committed, read_next(state, next, results, 1));
        }
        let failed = results.completed + 1;
        let outcome = match results.error {
            None => CommitOutcome::Garbled,
            Some(error) if failed <= fence => fence_failed(statements, error),
            Some(error) if failed < commit => bookkeeping_failed(error),
            Some(error) if is_known_rollback(&error) => {
                state.is_open = false;
                CommitOutcome::Refused(error)
            }
            Some(error) => CommitOutcome::Unknown(error),
        };
        (outcome, None)
    }

    async fn forbid_commit(conn: &mut PgConnection) -> sqlx::Result<()> {
        run::<Self>(conn, FORBID_COMMIT).await
    }

    async fn fence_dry_run(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
    ) -> Result<(), CommitOutcome> {
        if let Some(depth) = uneven_depth::<Self>(conn) {
            return Err(CommitOutcome::Uneven(depth));
        }
        let ctids = state.ctids.clone();
        let mut pipeline = Pipeline::new(statements, state);
        push_fence(&mut pipeline, done, &ctids);
        let fenced = pipeline.run(conn).await;
        fenced.map_err(|error| match fence_failed(statements, error) {
            // No COMMIT was sent.
            CommitOutcome::Unknown(error) => CommitOutcome::Unproven(error),
            outcome => outcome,
        })?;
        let checked = run::<Self>(conn, "SET CONSTRAINTS ALL IMMEDIATE").await;
        checked.map_err(CommitOutcome::Refused)
    }

    fn may_have_committed(state: &State) -> bool {
        state.sent_commit
    }

    async fn roll_back_message(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        key: ClaimKey<'_>,
    ) -> sqlx::Result<()> {
        let mut pipeline = Pipeline::new(statements, state);
        pipeline.extend([ROLL_BACK_MESSAGE, &statements.restore_role]);
        pipeline.push(format_args!(
            "DELETE FROM {} WHERE message_id = {} AND consumer_name = {} RETURNING concat('withdrawn ', ctid)",
            statements.tables.processed,
            text(key.message_id),
            text(key.consumer),
        ));
        let row = pipeline.run(conn).await?.pop().ok_or_else(not_withdrawn)?;
        let ctid = text_of(&row)
            .strip_prefix("withdrawn ")
            .ok_or_else(garbled)?;
        state.ctids = state.ctids.replace(ctid, "");
        Ok(())
    }

    async fn flush(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        let durability = text(match &*statements.synchronous_commit {
            "off" => "on",
            other => other,
        });
        // A flush on another session proves nothing, because the server may have restarted and lost the commits.
        let if_same_session = if_same_session(state);
        let mut pipeline = between_transactions(conn, statements, state)?;
        pipeline.extend(&statements.restore_settings);
        pipeline.set(statements.worker_settings);
        pipeline.push("BEGIN READ WRITE");
        pipeline.push(format_args!("SET LOCAL synchronous_commit = {durability}"));
        // A commit that wrote to the WAL waits until all earlier WAL is flushed too.
        pipeline.push(format_args!(
            "SELECT pg_logical_emit_message(true, 'inbox', '')::text {if_same_session}"
        ));
        pipeline.push("COMMIT");
        pipeline.state.is_open = true;
        if pipeline.run(conn).await?.is_empty() {
            return Err(sqlx::Error::Protocol(
                "the session is no longer the one that committed".to_owned(),
            ));
        }
        state.is_open = false;
        Ok(())
    }
}

fn push_fence(pipeline: &mut Pipeline<'_>, done: &CommitRequest<'_>, ctids: &str) -> usize {
    // The handler's role may not see the claims.
    pipeline.push(&pipeline.statements.restore_role);
    match done.keys {
        [_] => pipeline.execute(Prepared::Fence, text(ctids.trim())),
        _ => pipeline.execute(Prepared::FenceMany, plain_array(ctids.split_whitespace())),
    }
}

fn push_done(pipeline: &mut Pipeline<'_>, done: &CommitRequest<'_>) {
    if !done.leases.is_empty() {
        let rows = plain_array(done.leases.iter().map(|lease| lease.row));
        let tokens = plain_array(done.leases.iter());
        pipeline.execute(Prepared::Done, format_args!("{rows},{tokens}"));
    }
}

fn push_forget_failures(pipeline: &mut Pipeline<'_>, done: &CommitRequest<'_>, ctids: &str) {
    let has_old_snapshot = done.isolation != Isolation::ReadCommitted;
    if !has_old_snapshot && !done.have_failures {
        return;
    }
    let (sql, ctids) = (
        &pipeline.statements.sql,
        plain_array(ctids.split_whitespace()).to_string(),
    );
    if has_old_snapshot {
        pipeline.push(sql.touch_attempts.fill(&[("ctids", &ctids)]));
    }
    pipeline.push(sql.forget_attempts.fill(&[("ctids", &ctids)]));
}

fn fence_failed(statements: &Statements, error: sqlx::Error) -> CommitOutcome {
    match sqlstate(&error) {
        // Without a response from the server, the whole pipeline may have run.
        None => CommitOutcome::Unknown(error),
        Some(IN_FAILED_TRANSACTION) => CommitOutcome::Aborted,
        Some(DIVISION_BY_ZERO) => CommitOutcome::Gone,
        // A pooler reassigns the session when the transaction ends.
        Some(UNKNOWN_STATEMENT) if statements.behind_pooler => CommitOutcome::Gone,
        Some(_) => CommitOutcome::Unproven(error),
    }
}

/// Classifies the failure of a statement between the fence and COMMIT.
fn bookkeeping_failed(error: sqlx::Error) -> CommitOutcome {
    match sqlstate(&error) {
        None => CommitOutcome::Unknown(error),
        Some(DIVISION_BY_ZERO) => CommitOutcome::LeaseLost,
        // The claim could be written, so it was the handler that set READ ONLY or a statement timeout.
        Some(READ_ONLY_TRANSACTION | QUERY_CANCELED) => CommitOutcome::Unproven(error),
        Some(SERIALIZATION_FAILURE) => CommitOutcome::Refused(error),
        Some(_) => CommitOutcome::Failed(error),
    }
}
