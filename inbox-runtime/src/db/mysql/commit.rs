//! The fence on MariaDB and MySQL checks that the claims carry the transaction's number, and that `XA END` accepts it.

use sqlx::{MySql, MySqlConnection};

use super::dialect::{Statements, binary};
use super::errors::{ER_XAER_NOTA, is_aborted, is_known_rollback, number};
use super::session::{State, Xid};
use crate::db::claim::{ClaimKey, Claims, NextClaimed};
use crate::db::commit::{CommitOutcome, CommitRequest, Committing};
use crate::db::dialect::list;
use crate::db::driver::{QueryResults, all_rows, run, uneven_depth};
use crate::db::stored::{FinalStatus, StoredRows};
use crate::db::{attempts, response};

impl Committing for MySql {
    async fn fence_and_commit(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
        _next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, NextClaimed) {
        state.committing = None;
        let Some(xid) = state.transaction else {
            return (CommitOutcome::Gone, None);
        };
        if let Err(outcome) = fence(conn, statements, xid, done.keys).await {
            return (outcome, None);
        }
        match StoredRows::<Self>::new(conn, statements)
            .end(done.leases, FinalStatus::Done)
            .await
        {
            Ok(true) => {}
            Ok(false) => return (CommitOutcome::LeaseLost, None),
            Err(error) => return (CommitOutcome::Failed(error), None),
        }
        if let Err(error) = response::store::<Self>(conn, statements, done).await {
            return (CommitOutcome::Failed(error), None);
        }
        for key in done.keys_with_failures() {
            if let Err(error) = attempts::forget::<Self>(conn, statements, *key).await {
                return (CommitOutcome::Failed(error), None);
            }
        }
        state.committing = Some(xid);
        let outcome = commit(conn, statements, xid).await;
        if matches!(outcome, CommitOutcome::Committed) {
            state.transaction = None;
        }
        (outcome, None)
    }

    async fn fence_dry_run(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
        done: &CommitRequest<'_>,
    ) -> Result<(), CommitOutcome> {
        let xid = state.transaction.ok_or(CommitOutcome::Gone)?;
        fence(conn, statements, xid, done.keys).await
    }

    fn may_have_committed(state: &State) -> bool {
        state.committing.is_some()
    }
}

async fn fence(
    conn: &mut MySqlConnection,
    statements: &Statements,
    xid: Xid,
    keys: &[ClaimKey<'_>],
) -> Result<(), CommitOutcome> {
    let count = statements.sql.fence.fill(&[
        ("ids", &list(keys, |key| binary(key.message_id))),
        (
            "consumer",
            &binary(keys.first().map_or("", |key| key.consumer)),
        ),
        ("nonce", &xid.0.to_string()),
    ]);
    let rows = all_rows::<MySql>(conn, count).await;
    // If the handler dropped a query halfway, its response can arrive in place of the fence's.
    let row = rows.map_err(fence_failed)?.pop();
    let count = row.and_then(|row| row.text(0).ok()?.strip_prefix("fenced ")?.parse().ok());
    let count: usize = count.ok_or(CommitOutcome::Garbled)?;
    // Check this only after a response. Until then, the rollback of a dropped savepoint may be in flight.
    if let Some(depth) = uneven_depth::<MySql>(conn) {
        return Err(CommitOutcome::Uneven(depth));
    }
    if count == keys.len() {
        return Ok(());
    }
    // XA END distinguishes a transaction that the server rolled back from one whose claims were deleted.
    let ended = run::<MySql>(conn, format!("XA END {xid}")).await;
    Err(ended.map_or_else(fence_failed, |()| CommitOutcome::Gone))
}

async fn commit(conn: &mut MySqlConnection, statements: &Statements, xid: Xid) -> CommitOutcome {
    // No timeout may interrupt a COMMIT. Only MariaDB has one that could.
    let no_limit = if statements.flavor.is_mariadb {
        "SET SESSION max_statement_time = 0"
    } else {
        "DO 0"
    };
    let text = format!("{no_limit}; XA END {xid}; XA COMMIT {xid} ONE PHASE");
    let results = QueryResults::<MySql>::to(conn, text).await;
    match (results.completed(), results.error) {
        (3, None) => CommitOutcome::Committed,
        (_, None) => CommitOutcome::Garbled,
        // Without a response from the server, all three statements may have run.
        (_, Some(error)) if number(&error).is_none() => CommitOutcome::Unknown(error),
        (0, Some(error)) => CommitOutcome::Failed(error),
        (1, Some(error)) => fence_failed(error),
        (_, Some(error)) if is_known_rollback(&error) => CommitOutcome::Refused(error),
        (_, Some(error)) => CommitOutcome::Unknown(error),
    }
}

fn fence_failed(error: sqlx::Error) -> CommitOutcome {
    match number(&error) {
        Some(ER_XAER_NOTA) => CommitOutcome::Gone,
        _ if is_aborted(&error) => CommitOutcome::Aborted,
        _ => CommitOutcome::Unproven(error),
    }
}
