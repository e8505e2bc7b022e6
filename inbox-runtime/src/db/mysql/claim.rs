//! Claims on MariaDB and MySQL. Each claim is its own insert, because a duplicate fails the whole statement.

use std::time::Duration;

use sqlx::{MySql, MySqlConnection};

use super::dialect::Statements;
use super::errors::{ER_DUP_ENTRY, number};
use super::session::{State, Xid};
use crate::db::claim::{
    Claim, ClaimKey, ClaimOutcome, Claiming, Claims, ExistingClaim, read_history,
};
use crate::db::driver::{garbled, run};
use crate::db::session::Sessions as _;

/// How many seconds reading a claim waits for the transaction that holds it.
const FIND_WAIT: u64 = 5;

impl Claiming for MySql {
    async fn claim(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
        claims: &Claims<'_>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        Self::begin(conn, statements, state, claims.begin).await?;
        let xid = state.transaction.ok_or_else(garbled)?;
        let mut are_won = Vec::with_capacity(claims.claims.len());
        for claim in claims.claims {
            are_won.push(insert(conn, statements, claim, xid).await?);
        }
        // The claim timeout applies only to the claims.
        set_lock_wait(conn, &state.baseline.lock_wait).await?;
        // Read the history after all inserts. An earlier snapshot would miss a transaction that one of them waited for.
        let mut results = Vec::with_capacity(claims.claims.len());
        for (claim, is_won) in claims.claims.iter().zip(are_won) {
            results.push(if is_won {
                let history = if claim.is_leased {
                    &statements.sql.leased_history
                } else {
                    &statements.sql.history
                };
                let select = claim.key.query::<Self>(history.text());
                read_history(&select.one(conn).await?, xid.0.to_string())?
            } else {
                ClaimOutcome::Duplicate
            });
        }
        Ok(results)
    }

    async fn existing(
        conn: &mut MySqlConnection,
        statements: &Statements,
        _state: &mut State,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<ExistingClaim>> {
        let mut existing = Vec::with_capacity(keys.len());
        for key in keys {
            let select = key.query::<Self>(statements.sql.existing.text());
            existing.push(match select.optional(conn).await? {
                None => ExistingClaim::Absent,
                Some(row) => ExistingClaim::Claim {
                    payload_hash: row.optional_bytes(0)?,
                    age: Duration::from_micros(row.integer(1)?),
                },
            });
        }
        Ok(existing)
    }

    async fn committed_mark(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
        key: ClaimKey<'_>,
        _awaited: Option<&str>,
    ) -> sqlx::Result<Option<String>> {
        // If a handler switched autocommit off, the lock would stay.
        Self::clean_up(conn, statements, state).await?;
        set_lock_wait(conn, &FIND_WAIT.to_string()).await?;
        let select = key.query::<Self>(statements.sql.committed_mark.text());
        let row = select.optional(conn).await?;
        row.map(|row| row.text(0)).transpose()
    }
}

/// Returns `true` if the claim was won.
async fn insert(
    conn: &mut MySqlConnection,
    statements: &Statements,
    claim: &Claim<'_>,
    xid: Xid,
) -> sqlx::Result<bool> {
    let insert = claim
        .key
        .query::<MySql>(statements.sql.claim.text())
        .text(claim.message_type.as_deref())
        .text(claim.correlation_id.as_deref())
        .bytes(claim.payload_hash.as_bytes())
        .integer(xid.0);
    match insert.execute(conn).await {
        // A failed statement does not abort the transaction.
        Err(error) if number(&error) == Some(ER_DUP_ENTRY) => Ok(false),
        inserted => Ok(inserted? == 1),
    }
}

async fn set_lock_wait(conn: &mut MySqlConnection, seconds: &str) -> sqlx::Result<()> {
    let set = format!("SET SESSION innodb_lock_wait_timeout = {seconds}");
    run::<MySql>(conn, set).await
}
