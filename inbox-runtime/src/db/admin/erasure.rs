//! Finds what an erasure must look at besides the rows that match its filter.

use inbox_core::__internal::StoredId;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{Row, all_rows};
use crate::db::tables::erase::IS_NOT_ERASED;
use crate::db::tables::filter::Filter;

/// The condition that a dead letter's message may have another id than the recorded one. A replay reads an invalid or
/// a taken id again.
const MAY_HAVE_OTHER_ID: &str = "message_id IS NULL OR reason = 'invalid_id' \
    OR (reason IN ('collision', 'blocked') AND replayed_at IS NOT NULL AND rerun IS NULL)";

/// Returns the stored ids of the local messages that the matching messages have published, unless they match too.
pub(crate) async fn published_ids<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    filter: &Filter,
) -> sqlx::Result<Vec<String>> {
    let (tables, mut ids) = (Db::table_names(statements), Vec::new());
    for table in [&tables.messages, &tables.dead_letters] {
        let select = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
            format!(
                "SELECT own_id FROM (SELECT message_id AS own_id, caused_by AS message_id FROM {table} \
                 WHERE caused_by IS NOT NULL) AS published WHERE own_id IS NOT NULL{matches}"
            )
        });
        for row in select.all(conn).await? {
            ids.push(row.text(0)?);
        }
    }
    ids.retain(|id| {
        let (id, tenant) = StoredId::from_encoded(id).split();
        !filter.includes_message(id, tenant)
    });
    Ok(ids)
}

/// Returns up to `limit` waiting messages and as many dead letters that have content, and that may match the filter
/// because their id or tenant is unknown.
pub(crate) async fn unidentified_rows<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    filter: &Filter,
    limit: usize,
) -> sqlx::Result<[Vec<i64>; 2]> {
    let (tables, rest) = (
        Db::table_names(statements),
        format!("ORDER BY id LIMIT {limit}"),
    );
    let waiting = format!(
        "SELECT id FROM {} WHERE message_id IS NULL {rest}",
        tables.messages
    );
    let waiting = all_rows::<Db>(conn, waiting).await?;
    let may_have_tenant = filter.tenant.as_ref().map_or("TRUE".to_owned(), |name| {
        let name = Db::text_literal(name);
        format!("tenant = {name} OR reason = 'invalid_tenant' OR (tenant IS NULL AND message_id IS NULL)")
    });
    let by_id = Filter {
        tenant: None,
        ..filter.clone()
    };
    let letters = by_id.query::<Db>("tenant", |has_id| {
        format!(
            "SELECT id FROM {} WHERE {IS_NOT_ERASED} AND ({may_have_tenant}) AND ({MAY_HAVE_OTHER_ID} OR (TRUE{has_id})) {rest}",
            tables.dead_letters
        )
    });
    let ids = |rows: Vec<Row<Db>>| {
        rows.iter()
            .map(|row| row.integer(0))
            .collect::<sqlx::Result<_>>()
    };
    Ok([ids(waiting)?, ids(letters.all(conn).await?)?])
}
