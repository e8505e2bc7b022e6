//! Reads the existing claims of duplicates on MariaDB and MySQL, with statements that can share a round trip.

use sqlx::MySql;

use super::dialect::{Statements, binary};
use crate::db::driver::query::{Row, out_of_sync};
use crate::db::tables::claim::{ClaimKey, ExistingClaim};

/// Returns a statement for each key. With a list of ids, the server may scan, and wait for other messages' claims.
pub(super) fn selects(statements: &Statements, keys: &[ClaimKey<'_>]) -> Vec<String> {
    let select = |(position, key): (usize, &ClaimKey<'_>)| {
        statements.sql.existing.fill(&[
            ("position", &position.to_string()),
            ("id", &binary(key.message_id.encoded())),
            ("consumer", &binary(key.consumer)),
        ])
    };
    keys.iter().enumerate().map(select).collect()
}

/// Returns the claims that the rows of [`selects`] describe, in the order of the keys.
pub(super) fn read(
    keys: &[ClaimKey<'_>],
    rows: &[Row<MySql>],
) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
    let mut existing = vec![None; keys.len()];
    for row in rows {
        let place = existing.get_mut(row.integer::<usize>(3)?);
        *place.ok_or_else(out_of_sync)? = Some(ExistingClaim {
            age: row.optional_age(2)?.unwrap_or_default(),
            ..ExistingClaim::read(row)?
        });
    }
    Ok(existing)
}
