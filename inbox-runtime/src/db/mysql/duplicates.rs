//! Duplicates on MariaDB and MySQL. Reading their claims shares a round trip with the rollback and the next claims.

use sqlx::MySql;

use super::claim::{LOOKUPS_PER_QUERY, SentClaims, look_up};
use super::dialect::{Statements, binary};
use crate::db::database::Backend;
use crate::db::driver::query::{Row, check_depth, out_of_sync};
use crate::db::tables::claim::{ClaimKey, Claims, ExistingClaim, NextClaimed};

pub(super) async fn existing(
    backend: &mut Backend<MySql>,
    keys: &[ClaimKey<'_>],
) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
    let (conn, statements) = backend.parts();
    read(keys, &look_up(conn, &selects(statements, keys)).await?)
}

pub(super) async fn skip(
    backend: &mut Backend<MySql>,
    keys: &[ClaimKey<'_>],
    next: Option<&Claims<'_>>,
) -> sqlx::Result<(Vec<Option<ExistingClaim>>, NextClaimed)> {
    check_depth(&backend.tx)?;
    let xid = backend.state.transaction.ok_or_else(out_of_sync)?;
    let mut selects = selects(&backend.statements, keys);
    let mut last = selects.split_off(selects.len().saturating_sub(LOOKUPS_PER_QUERY));
    let mut rows = look_up(backend.tx.conn(), &selects).await?;
    last.push(format!("XA END {xid}; XA ROLLBACK {xid}"));
    let (group, next) = next
        .and_then(|next| SentClaims::ahead(backend, next))
        .unzip();
    let ended = backend.end(&last.join("; "), next).await;
    let ended = ended.map_err(|(_, error)| error)?;
    rows.extend(ended.rows);
    let claimed = match group {
        Some(group) => Some(group.read(backend, ended.next).await),
        None => None,
    };
    Ok((read(keys, &rows)?, claimed))
}

/// Returns a statement for each key. With a list of ids, the server may scan, and wait for other messages' claims.
fn selects(statements: &Statements, keys: &[ClaimKey<'_>]) -> Vec<String> {
    let select = |(position, key): (usize, &ClaimKey<'_>)| {
        statements.sql.existing.fill(&[
            ("position", &position.to_string()),
            ("id", &binary(key.message_id.encoded())),
            ("consumer", &binary(key.consumer)),
        ])
    };
    keys.iter().enumerate().map(select).collect()
}

fn read(keys: &[ClaimKey<'_>], rows: &[Row<MySql>]) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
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
