//! Stores and leases messages without arrays. PostgreSQL does that only for retries.

use std::slice;

use super::key::StoredKey;
use super::lease::{LeaseTerms, LeasedMessage};
use super::message::{Inserted, NewMessage};
use super::rows::StoredRows;
use super::subscriptions::Subscriptions;
use crate::db::database::{Backend, Storing};
use crate::db::driver::dialect::{Dialect, id_list, list, time_literal};
use crate::db::driver::query::{Query, run};
use crate::db::driver::templates::{SharedSql, Template};
use crate::db::values::status::MessageStatus::{Pending, Waiting};
use crate::db::values::user_data::ContentColumns;

/// Inserts messages with a list of values for each.
pub(in crate::db) async fn insert_rowwise<Db: Dialect>(
    rows: &mut StoredRows<'_, Db>,
    new: &[NewMessage<'_>],
) -> sqlx::Result<Inserted> {
    let sql = Db::sql(rows.statements);
    let all = list(new.iter().enumerate(), |(n, it)| values::<Db>(sql, n, it));
    let mut insert = Query::<Db>::new(sql.insert_rows.fill(&[("rows", &all)]));
    let columns = Vec::from_iter(new.iter().map(|it| it.message.columns()));
    for (received, columns) in new.iter().zip(&columns) {
        insert = bind(insert, received, columns);
    }
    Ok(Inserted {
        count: insert.uncached().execute(rows.conn).await?,
        last_id: None,
    })
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Inserts those of the messages that wait for a retry, and returns their number.
    pub(super) async fn insert_retries(&mut self, new: &[NewMessage<'_>]) -> sqlx::Result<u64> {
        let sql = Db::sql(self.statements);
        let retries = Vec::from_iter(
            new.iter()
                .filter_map(|it| Some((it, it.retry?, it.message.columns()))),
        );
        let all = list(retries.iter().enumerate(), |(n, (it, retry, _))| {
            sql.retry_row.fill(&[
                ("parameters", &parameters::<Db>(n, BOUND + 1, it)),
                ("delay", &retry.delay.time.as_micros().to_string()),
                ("age", &retry.age.as_micros().to_string()),
                (
                    "is_requested",
                    &u8::from(retry.delay.is_requested).to_string(),
                ),
            ])
        });
        let mut insert = Query::<Db>::new(sql.insert_retries.fill(&[("rows", &all)]));
        for (message, retry, columns) in &retries {
            insert = bind(insert, message, columns).failure(retry.error);
        }
        insert.uncached().execute(self.conn).await
    }
}

/// The number of parameters that [`bind`] adds.
const BOUND: usize = 8;

fn bind<'a, Db: Dialect>(
    insert: Query<'a, Db>,
    new: &NewMessage<'a>,
    columns: &'a ContentColumns<'_>,
) -> Query<'a, Db> {
    let key = new.message.key;
    let insert = insert.id(key.message_id.encoded()).id(key.consumer);
    insert
        .content(columns)
        .id(new.ordering_key.map(StoredKey::as_str))
}

/// Returns the `count` parameters of row `n`, its creation time, and its `is_stored`.
fn parameters<Db: Dialect>(n: usize, count: usize, new: &NewMessage<'_>) -> String {
    let bound = list(1..=count, |column| format!("${}", n * count + column));
    let created_at = time_literal::<Db>(new.message.key.created_at);
    format!("{bound}, {created_at}, {}", new.is_stored())
}

/// Returns the VALUES entry for row `n`.
fn values<Db: Dialect>(sql: &SharedSql, n: usize, received: &NewMessage<'_>) -> String {
    let parameters = parameters::<Db>(n, BOUND, received);
    let parameters = ("parameters", &*parameters);
    let status = (
        "status",
        received.ordering_key.map_or(Pending, |_| Waiting).as_str(),
    );
    match received.due() {
        None => sql.new_row.fill(&[parameters, status]),
        Some(due) => sql
            .scheduled_row
            .fill(&[parameters, status, ("due", &due.to_string())]),
    }
}

/// Advances ordering keys, and then leases messages with a SELECT and an UPDATE.
///
/// `count_due` has the parameters of that SELECT, and lowers its limit.
pub(in crate::db) async fn lease_rowwise<Db: Storing>(
    backend: &mut Backend<Db>,
    count_due: Option<&Template>,
    terms: &LeaseTerms<'_>,
) -> sqlx::Result<Vec<LeasedMessage>> {
    Db::begin_lease(backend, terms.begin).await?;
    let (conn, statements) = backend.parts();
    let sql = Db::sql(statements);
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
    let leased = rows.iter().map(|row| {
        LeasedMessage::read(
            row,
            &terms.subscriptions.consumer,
            terms.is_retry,
            terms.nonce,
        )
    });
    let leased = leased.collect::<sqlx::Result<Vec<_>>>()?;
    if !leased.is_empty() {
        let ids = id_list(leased.iter().map(|message| message.row.lease.row));
        let update = sql.lease_rows.fill(&[
            ("ids", &ids),
            ("nonce", &terms.nonce.to_string()),
            ("worker", &Db::text_literal(terms.worker)),
            ("duration", &terms.duration.as_micros().to_string()),
        ]);
        run::<Db>(conn, update).await?;
    }
    Db::commit(backend).await?;
    Ok(leased)
}
