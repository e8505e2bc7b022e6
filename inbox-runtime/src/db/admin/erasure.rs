//! Finds what an erasure must look at besides the rows that match its filter.

use std::collections::BTreeMap;

use inbox_core::__internal::StoredId;

use crate::db::database::Storing;
use crate::db::driver::dialect::{Dialect, has_id, list};
use crate::db::driver::query::{Row, all_rows};
use crate::db::tables::erase::{ErasableRow, IS_NOT_ERASED};
use crate::db::tables::filter::Filter;
use crate::db::tables::position::Position;
use crate::db::tables::stored::rows::StoredRows;

/// The condition that a dead letter's message may have another id than the recorded one. A replay reads an invalid or
/// a taken id again.
const MAY_HAVE_OTHER_ID: &str = "message_id IS NULL OR reason = 'invalid_id' \
    OR (reason IN ('collision', 'blocked') AND replayed_at IS NOT NULL AND rerun IS NULL)";

/// A message's stored id and its consumer.
pub(crate) type Owned = (String, String);

/// Returns the local messages that the matching messages have published, unless they match too.
pub(crate) async fn published_locally<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    filter: &Filter,
) -> sqlx::Result<Vec<Owned>> {
    let (tables, mut messages) = (Db::table_names(statements), Vec::new());
    for table in [&tables.messages, &tables.dead_letters] {
        let select = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
            format!(
                "SELECT own_id, owner FROM (SELECT message_id AS own_id, consumer_name AS owner, caused_by AS message_id \
                 FROM {table} WHERE caused_by IS NOT NULL) AS published WHERE own_id IS NOT NULL{matches}"
            )
        });
        messages.extend(owned(&select.all(conn).await?)?);
    }
    messages.retain(|(id, _)| {
        let (id, tenant) = StoredId::from_encoded(id).split();
        !filter.includes_message(id, tenant)
    });
    Ok(messages)
}

/// Returns the messages of every consumer that have one of these stored ids.
pub(crate) async fn messages_with_ids<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    ids: &[String],
) -> sqlx::Result<Vec<Owned>> {
    let (names, mut messages) = (Db::table_names(statements), Vec::new());
    let mut tables = vec![&names.messages, &names.dead_letters, &names.processed];
    tables.extend(Db::HAS_PARTITIONS.then_some(&names.partitioned));
    let ids = list(ids, |id| Db::text_literal(id));
    for table in tables {
        let select =
            format!("SELECT message_id, consumer_name FROM {table} WHERE message_id IN ({ids})");
        messages.extend(owned(&all_rows::<Db>(conn, select).await?)?);
    }
    Ok(messages)
}

fn owned<Db: Dialect>(rows: &[Row<Db>]) -> sqlx::Result<Vec<Owned>> {
    let read = |row: &Row<Db>| Ok((row.text(0)?, row.optional_text(1)?.unwrap_or_default()));
    rows.iter().map(read).collect()
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Advances the ordering keys that these finished rows still hold, so that the keys can be erased.
    pub(crate) async fn release_keys(&mut self, rows: &[ErasableRow]) -> sqlx::Result<()> {
        let (rows, mut heads) = (
            rows.iter().map(|it| it.number),
            BTreeMap::<_, Vec<_>>::new(),
        );
        for (consumer, head) in self.finished_heads_among(&has_id(rows)).await? {
            heads.entry(consumer).or_default().push(head);
        }
        for (consumer, heads) in heads {
            self.advance_finished(&consumer, &heads, Position::START)
                .await?;
        }
        Ok(())
    }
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
