//! At REPEATABLE READ, a claim reads its history before the transaction, and checks it again with the commit.
//!
//! InnoDB takes the snapshot at a transaction's first plain read. If that were ours, a handler that locks a row and then
//! reads others would miss what was committed while it waited for the lock. A locking read is no alternative, because
//! it locks a gap if it finds nothing, and other messages would wait for that.
//!
//! The check is a plain read. Its snapshot follows the claim, so it sees every transaction that held the claim before.

use inbox_core::__internal::Isolation;
use sqlx::MySql;

use super::dialect::{Flavor, Statements, binary};
use crate::db::driver::dialect::{list, time_literal};
use crate::db::tables::claim::{AttemptCounts, ClaimOutcome, Claims, StoredAs, Won};

#[derive(Debug)]
pub(super) struct EarlyReads {
    /// A statement that fails if a message that seemed free to run has a dead letter, or is below the watermark.
    pub(super) check: Option<String>,
    /// The counts of a rerun, which runs although its insert finds a duplicate.
    pub(super) rerun_counts: Option<AttemptCounts>,
}

/// Returns `true` if a transaction with this `isolation` runs at REPEATABLE READ.
pub(super) fn applies(flavor: Flavor, isolation: Isolation) -> bool {
    isolation == Isolation::InnoDbRepeatableRead
        || (isolation == Isolation::RepeatableRead && flavor.has_snapshot_isolation)
}

/// Returns the statement for [`EarlyReads::check`], unless nothing that was read for these `outcomes` can matter.
pub(super) fn check(
    statements: &Statements,
    claims: &Claims<'_>,
    outcomes: &[ClaimOutcome],
) -> Option<String> {
    let (mut ids, mut earliest) = (Vec::new(), None);
    for (claim, outcome) in claims.claims.iter().zip(outcomes) {
        let ClaimOutcome::Won(Won {
            kept,
            is_below_watermark,
            ..
        }) = *outcome
        else {
            continue;
        };
        // Neither a dead letter nor the watermark stops a rerun.
        if claim.rerun.is_some() {
            return None;
        }
        if claims.reads_history() && kept != Some(StoredAs::Dead) {
            ids.push(claim.key.message_id.encoded());
        }
        let created_at = claim.key.created_at.filter(|_| !is_below_watermark);
        earliest = earliest.into_iter().chain(created_at).min();
    }
    let (sql, consumer) = (&statements.sql, binary(claims.claims.first()?.key.consumer));
    let dead_letters = (!ids.is_empty()).then(|| {
        let values = [("ids", &*list(&ids, binary)), ("consumer", &consumer)];
        sql.new_dead_letters.fill(&values)
    });
    let watermark = earliest.map(|time| {
        let time = time_literal::<MySql>(time);
        sql.new_watermark
            .fill(&[("created_at", &time), ("consumer", &consumer)])
    });
    let changes = Vec::from_iter(dead_letters.into_iter().chain(watermark));
    // A second row is an error, and only an error keeps the server from running the COMMIT that follows.
    (!changes.is_empty()).then(|| {
        format!(
            "SELECT (SELECT 1 UNION ALL {})",
            changes.join(" UNION ALL ")
        )
    })
}
