//! Stores and leases messages on databases without arrays.

use std::slice;

use super::key::StoredKey;
use super::lease::{LeaseTerms, LeasedMessage, Nonce};
use super::message::{Inserted, NewMessage};
use super::rows::StoredRows;
use super::subscriptions::Subscriptions;
use crate::db::database::{Backend, Storing};
use crate::db::driver::dialect::{Dialect, id_list, list, time_literal};
use crate::db::driver::query::{Query, run};
use crate::db::driver::templates::{RowwiseSql, Template};
use crate::db::values::status::MessageStatus::{Pending, Waiting};

/// Inserts messages with a list of values for each.
pub(in crate::db) async fn insert_rowwise<Db: Dialect>(
    conn: &mut Db::Connection,
    sql: &RowwiseSql,
    new: &[NewMessage<'_>],
) -> sqlx::Result<Inserted> {
    let rows = list(new.iter().enumerate(), |(n, received)| {
        values::<Db>(sql, n, received)
    });
    let mut insert = Query::<Db>::new(sql.store.fill(&[("rows", &rows)]));
    let contents = new.iter().map(|received| received.message.content);
    let texts: Vec<_> = contents
        .map(|content| (content.document(), content.message_type()))
        .collect();
    for (received, (headers, kind)) in new.iter().zip(&texts) {
        let message = &received.message;
        insert = insert
            .id(message.key.message_id.encoded())
            .id(message.key.consumer)
            .text(message.source)
            .text(headers.as_str())
            .bytes(&message.content.original.payload)
            .text(kind.as_deref())
            .id(received.ordering_key.map(StoredKey::as_str))
            .id(message.content.caused_by);
    }
    Ok(Inserted {
        count: insert.uncached().execute(conn).await?,
        last_id: None,
    })
}

/// Returns the VALUES entry for row `n`.
fn values<Db: Dialect>(sql: &RowwiseSql, n: usize, received: &NewMessage<'_>) -> String {
    const BOUND: usize = 8;
    let parameters = list(1..=BOUND, |column| format!("${}", n * BOUND + column));
    let created_at = time_literal::<Db>(received.message.key.created_at);
    let parameters = format!("{parameters}, {created_at}, {}", received.is_stored());
    let parameters = ("parameters", &*parameters);
    let status = (
        "status",
        received.ordering_key.map_or(Pending, |_| Waiting).as_str(),
    );
    match received.due() {
        None => sql.store_row.fill(&[parameters, status]),
        Some(due) => sql
            .store_scheduled_row
            .fill(&[parameters, status, ("due", &due.to_string())]),
    }
}

/// Advances ordering keys, and then leases messages with a SELECT and an UPDATE.
///
/// `count_due` has the parameters of that SELECT, and lowers its limit.
pub(in crate::db) async fn lease_rowwise<Db: Storing>(
    backend: &mut Backend<Db>,
    sql: &RowwiseSql,
    count_due: Option<&Template>,
    terms: &LeaseTerms<'_>,
) -> sqlx::Result<Vec<LeasedMessage>> {
    let nonce = Nonce::new();
    Db::begin_lease(backend, terms.begin).await?;
    let (conn, statements) = backend.parts();
    if !terms.finished.is_empty() {
        StoredRows::<Db>::new(conn, statements)
            .advance_finished(&terms.subscriptions.consumer, terms.finished, terms.reached)
            .await?;
    }
    let is_subscribed = Subscriptions::condition::<Db>(slice::from_ref(terms.subscriptions));
    let is_retry = if terms.is_retry { "1" } else { "0" };
    let due_rows = sql
        .due_rows
        .fill(&[("is_subscribed", &is_subscribed), ("is_retry", is_retry)]);
    let due = |select: &Template, limit: usize| {
        Query::<Db>::new(select.fill(&[("due_rows", &due_rows)]))
            .id(&*terms.subscriptions.consumer)
            .integer(limit)
            .integer(terms.from.time)
            .integer(terms.from.row)
    };
    let limit = match count_due.filter(|_| terms.limit > 0) {
        Some(count) => due(count, terms.limit).one(conn).await?.integer(0)?,
        None => terms.limit,
    };
    let rows = match limit {
        0 => Vec::new(),
        _ => due(&sql.select_due, limit).all(conn).await?,
    };
    let leased = rows.iter().map(|row| LeasedMessage::read(row, nonce));
    let leased = leased.collect::<sqlx::Result<Vec<_>>>()?;
    if !leased.is_empty() {
        let ids = id_list(leased.iter().map(|message| message.lease.row));
        let update = sql.lease.fill(&[
            ("ids", &ids),
            ("nonce", &nonce.to_string()),
            ("worker", &Db::text_literal(terms.worker)),
            ("duration", &terms.duration.as_micros().to_string()),
        ]);
        run::<Db>(conn, update).await?;
    }
    Db::commit(backend).await?;
    Ok(leased)
}
