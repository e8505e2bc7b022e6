//! Claims on SQLite. With a single writer there are no races, so the insert can also return the messages' history.

use std::collections::HashMap;

use sqlx::{Connection as _, Sqlite, SqliteConnection};

use super::dialect::Statements;
use crate::db::database::{Backend, Claiming, Connecting as _};
use crate::db::driver::query::{Query, Row, one_row};
use crate::db::driver::templates::Template;
use crate::db::tables::claim::{
    Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim, read_history, watermark,
};

/// The values of one claim. The last is the current time, or the creation time if that is later.
const ROW: &str = "(?,?,?,?,?,?,strftime('%Y-%m-%dT%H:%M:%fZ', max(unixepoch('subsec'), ifnull(?, 0) / 1e6), 'unixepoch'))";

impl Claiming for Sqlite {
    async fn claim(
        backend: &mut Backend<Self>,
        claims: &Claims<'_>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        Self::begin(backend, claims.begin).await?;
        let (conn, statements) = (backend.tx.conn(), &*backend.statements);
        let (mark, known_version) = (ClaimMark::random(), backend.state.schema_version);
        let mut won = HashMap::with_capacity(claims.claims.len());
        let reads_history = claims.reads_history();
        for chunk in chunks(claims.claims) {
            for row in insert(statements, chunk, mark, reads_history)
                .all(conn)
                .await?
            {
                let outcome = match reads_history {
                    true => read_history(&row, mark)?,
                    false => ClaimOutcome::without_history(mark, row.flag(2)?),
                };
                won.insert(row.text(4)?, outcome);
                backend.state.schema_version = row.optional_integer(5)?;
            }
        }
        // After a schema change SQLite silently prepares statements again, but the driver keeps the old columns. It
        // would then panic or mix them up.
        if backend.state.schema_version != known_version {
            conn.clear_cached_statements().await?;
        }
        let results = claims
            .claims
            .iter()
            .map(|claim| won.remove(claim.key.message_id.encoded()));
        let mut results = Vec::from_iter(results.map(|won| won.unwrap_or(ClaimOutcome::Duplicate)));
        let mut heads = Vec::new();
        for key in claims.kept_keys() {
            let consumer = claims.claims.first().map(|claim| claim.key.consumer);
            let select = Query::<Self>::new(statements.sql.head.text());
            heads.extend(select.id(consumer).id(key).all(conn).await?);
        }
        claims.apply_heads(&heads, &mut results)?;
        let watermark = watermark::<Self>(conn, statements, claims.timed()).await?;
        claims.apply_watermark(watermark, &mut results);
        Ok(results)
    }

    async fn adopt_claim(backend: &mut Backend<Self>) -> sqlx::Result<ClaimMark> {
        let conn = backend.tx.conn();
        let row = one_row::<Self>(conn, "PRAGMA schema_version").await?;
        let version = row.optional_integer(0)?;
        if std::mem::replace(&mut backend.state.schema_version, version) != version {
            conn.clear_cached_statements().await?;
        }
        Ok(ClaimMark::random())
    }

    async fn existing(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
        let (conn, statements) = backend.parts();
        let mut found = HashMap::with_capacity(keys.len());
        for row in select(conn, &statements.sql.existing, keys).await? {
            let claim = ExistingClaim {
                payload_hash: row.optional_bytes(1)?,
                message_type: row.optional_text(3)?,
                age: row.optional_age(2)?.unwrap_or_default(),
            };
            found.insert(row.text(0)?, claim);
        }
        let existing = |key: &ClaimKey<'_>| found.remove(key.message_id.encoded());
        Ok(keys.iter().map(existing).collect())
    }

    async fn committed_nonce(
        backend: &mut Backend<Self>,
        key: ClaimKey<'_>,
        _awaited: Option<ClaimMark>,
    ) -> sqlx::Result<Option<i64>> {
        let (conn, statements) = backend.parts();
        let row = select(conn, &statements.sql.committed_nonce, &[key])
            .await?
            .pop();
        // A claim that was imported by hand has no nonce, and no transaction has the nonce 0.
        row.map(|row| Ok(row.optional_integer(0)?.unwrap_or(0)))
            .transpose()
    }
}

fn insert<'a>(
    statements: &Statements,
    claims: &'a [Claim<'_>],
    mark: ClaimMark,
    reads_history: bool,
) -> Query<'a, Sqlite> {
    let rows = vec![ROW; claims.len()].join(",");
    let history = if reads_history {
        statements.sql.history.text()
    } else {
        statements.sql.any_dead_letter.text()
    };
    let values = [("rows", rows.as_str()), ("history", history.as_str())];
    let insert = Query::new(statements.sql.claim.fill(&values));
    claims.iter().fold(insert, |insert, claim| {
        insert
            .id(claim.key.message_id.encoded())
            .id(claim.key.consumer)
            .text(claim.message_type.as_deref())
            .text(claim.correlation_id.as_deref())
            .bytes(claim.payload_hash.as_bytes())
            .integer(mark.nonce)
            .time(claim.key.created_at)
    })
}

/// Runs a SELECT on the claims with these keys of one consumer, chunk by chunk.
async fn select(
    conn: &mut SqliteConnection,
    template: &Template,
    keys: &[ClaimKey<'_>],
) -> sqlx::Result<Vec<Row<Sqlite>>> {
    let mut rows = Vec::new();
    for chunk in chunks(keys) {
        let ids = vec!["?"; chunk.len()].join(",");
        let mut select =
            Query::new(template.fill(&[("ids", &ids)])).id(chunk.first().map(|key| key.consumer));
        for key in chunk {
            select = select.id(key.message_id.encoded());
        }
        rows.extend(select.all(conn).await?);
    }
    Ok(rows)
}

/// Splits rows into chunks of a few fixed sizes, so that all resulting statements fit into the driver's cache.
fn chunks<T>(mut rows: &[T]) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        [64, 16, 4, 1]
            .into_iter()
            .find_map(|size| rows.split_off(..size))
    })
}
