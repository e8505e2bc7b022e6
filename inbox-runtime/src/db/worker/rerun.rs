//! The claim of a rerun, which is an operator's request to run a processed message again.
//!
//! A rerun never deletes the message's claim. It locks the claim, and writes its own name to it in the handler's
//! transaction. The name then decides "duplicate" for that rerun, as the claim itself does for a delivery.
//!
//! - A rerun runs alone. It first makes the ordinary claim, in case that was purged.
//! - Its lease decides whether it may run. Dead letters do not, so its row ends together with its dead letter.
//! - A failed or canceled rerun leaves the claim unchanged, and runs no hook. Its dead letter keeps the name, so a
//!   replay continues it. A discard makes the stored message done again.
//! - Its name goes into the ids of outgoing messages, but not into idempotency keys.

use std::sync::Arc;

use crate::db::database::{Backend, Claiming, Purging};
use crate::db::driver::dialect::time_literal;
use crate::db::tables::attempts::AttemptRows;
use crate::db::tables::claim::{Claim, ClaimKey, ClaimMark, ClaimOutcome, Won};

/// Locks a claim that the open transaction has inserted or found, and decides whether the rerun `name` may run.
///
/// Dead letters and the watermark do not matter, because the operator has asked for this run. The lease of its row
/// proves that the request still stands.
pub(in crate::db) async fn lock<Db: Claiming>(
    backend: &mut Backend<Db>,
    key: ClaimKey<'_>,
    name: &str,
) -> sqlx::Result<ClaimOutcome> {
    let statements = Arc::clone(&backend.statements);
    for (table, by_key) in key.locations::<Db>(Db::table_names(&statements)) {
        let select = format!(
            "SELECT rerun FROM {table} WHERE {by_key} {}",
            Db::FOR_UPDATE
        );
        let select = key.query::<Db>(select).uncached();
        match select.optional(backend.tx.conn()).await? {
            None => {}
            Some(row) if row.optional_text(0)?.as_deref() == Some(name) => break,
            Some(_) => {
                let counted = match Db::known_counts(&backend.state) {
                    Some(counted) => counted,
                    None => {
                        AttemptRows::<Db>::new(backend.tx.conn(), &statements)
                            .read(key)
                            .await?
                    }
                };
                return Ok(ClaimOutcome::Won(Won {
                    head: None,
                    mark: Db::adopt_claim(backend).await?,
                    counted,
                    kept: None,
                    is_below_watermark: false,
                }));
            }
        }
    }
    // If the purge has just deleted the claim, confirming the duplicate fails, and the next pass inserts one.
    Ok(ClaimOutcome::Duplicate)
}

/// Writes the rerun's name and the transaction's nonce to a [locked](lock) claim.
///
/// The type and the payload hash stay those of the first message. After a forced collision, nothing else would show
/// that it has run, whereas the second one has its dead letter.
///
/// The claim's retention starts again, so that a purge that is waiting for the lock does not delete the name.
pub(in crate::db) async fn record<Db: Purging>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    claim: &Claim<'_>,
    mark: ClaimMark,
) -> sqlx::Result<()> {
    let key = claim.key;
    let received_at = time_literal::<Db>(key.created_at.max(Some(Db::now(conn).await?)));
    for (table, by_key) in key.locations::<Db>(Db::table_names(statements)) {
        let update = key.query::<Db>(format!(
            "UPDATE {table} SET rerun = $3, claim_nonce = $4, received_at = {received_at} WHERE {by_key}"
        ));
        let update = update.text(claim.rerun).integer(mark.nonce);
        if update.uncached().execute(conn).await? > 0 {
            return Ok(());
        }
    }
    Err(sqlx::Error::RowNotFound)
}
