//! Stored messages on PostgreSQL. Advancing ordering keys and leasing share one round trip.

use std::collections::BTreeSet;

use inbox_core::__internal::channel;
use inbox_core::schema::TableKind;
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{AssertSqlSafe, PgPool, Postgres};

use super::claim::{read_existing, select_existing};
use super::dialect::Statements;
use super::literals::{plain_array, text, texts};
use super::pipeline::Pipeline;
use super::prepared::Prepared;
use super::session::{between_transactions, push_begin};
use crate::db::database::{Backend, Storing};
use crate::db::driver::lock::locking;
use crate::db::driver::query::{Query, all_rows, run};
use crate::db::driver::time::microseconds;
use crate::db::tables::claim::{ClaimKey, ExistingClaim};
use crate::db::tables::stored::order::order_lock;
use crate::db::tables::stored::{
    FirstRow, Inserted, LeaseTerms, LeasedMessage, NewMessage, Notification, StoredKey, StoredRows,
};

impl Storing for Postgres {
    fn find_copies<'a>(
        statements: &Statements,
        consumer: &'a str,
        ids: &[&'a str],
    ) -> Query<'a, Self> {
        let ids = texts(ids.iter().copied().map(Some)).to_string();
        Query::new(statements.shared_sql.find_copies.fill(&[("ids", &ids)])).id(consumer)
    }

    async fn find_other_claims(
        rows: &mut StoredRows<'_, Self>,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
        let Some(select) = select_existing(rows.statements, keys) else {
            return Ok(Vec::new());
        };
        let existing = read_existing(keys, &all_rows(rows.conn, select).await?)?;
        if let Some(citus) = rows.statements.distributed() {
            let found = keys.iter().zip(&existing).filter(|(_, it)| it.is_some());
            let found = Vec::from_iter(found.map(|(key, _)| *key));
            if !found.is_empty() {
                run::<Self>(rows.conn, citus.barrier(&found)).await?;
            }
        }
        Ok(existing)
    }

    async fn insert(
        rows: &mut StoredRows<'_, Self>,
        new: &[NewMessage<'_>],
    ) -> sqlx::Result<Inserted> {
        fn column<'a, R, T>(rows: &'a [R], value: impl Fn(&'a R) -> T) -> Vec<T> {
            rows.iter().map(value).collect()
        }
        let contents = column(new, |one| one.message.columns());
        let insert = sqlx::query_scalar(AssertSqlSafe(rows.statements.sql.store.text()))
            .bind(column(new, |one| one.message.key.message_id.encoded()))
            .bind(column(new, |one| one.message.key.consumer))
            .bind(column(&contents, |one| one.source))
            .bind(column(&contents, |one| &*one.headers))
            .bind(column(&contents, |one| one.payload))
            .bind(column(&contents, |one| one.message_type.as_deref()))
            .bind(column(new, |one| one.ordering_key.map(StoredKey::as_str)))
            .bind(column(&contents, |one| one.caused_by))
            .bind(column(new, NewMessage::due))
            .bind(column(new, |one| {
                i64::try_from(microseconds(one.message.key.created_at?)).ok()
            }))
            .bind(column(new, NewMessage::is_stored));
        let ids: Vec<i64> = insert.fetch_all(&mut *rows.conn).await?;
        Ok(Inserted {
            count: ids.len() as u64,
            last_id: ids.into_iter().max(),
        })
    }

    async fn lease(
        backend: &mut Backend<Self>,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let taken = terms.subscriptions;
        let (consumer, worker, nonce) = (text(&*taken.consumer), text(terms.worker), terms.nonce);
        let (limit, duration) = (terms.limit, terms.duration.as_micros());
        let is_retry = u8::from(terms.is_retry);
        let (time, id) = (terms.from.time, terms.from.row);
        let subscriptions = format!(
            "{},{},{},{}",
            texts(taken.sources.iter().map(|source| Some(&**source))),
            texts(taken.types.iter().map(|(source, _)| Some(&**source))),
            texts(taken.types.iter().map(|(_, name)| Some(&**name))),
            texts(taken.identifies.iter().map(|source| Some(&**source)))
        );
        let mut pipeline = between_transactions(backend)?;
        push_begin(&mut pipeline, terms.begin);
        pipeline.execute(Prepared::LeaseSettings, "'500ms'");
        if !terms.finished.is_empty() {
            push_advance(&mut pipeline, terms);
        }
        let lease = pipeline.execute(
            Prepared::Lease,
            format_args!(
                "{consumer},{limit},{worker},'{nonce}',{duration},{time},{id},{subscriptions},{is_retry}"
            ),
        );
        pipeline.push("COMMIT");
        let results = pipeline.run().await?;
        backend.state.is_open = false;
        results
            .rows_of(lease)
            .iter()
            .map(|row| LeasedMessage::read(row, &taken.consumer, terms.is_retry, nonce))
            .collect()
    }

    async fn first_rows(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &BTreeSet<&str>,
    ) -> sqlx::Result<Vec<FirstRow>> {
        let consumer = text(consumer).to_string();
        // The subquery hides the number of keys, because a few hundred would trigger the server's JIT.
        let select = format!(
            "SELECT id, status FROM unnest((SELECT {keys}::text[])) AS asked (key), LATERAL ({first}) AS first",
            keys = texts(keys.iter().copied().map(Some)),
            first = rows
                .statements
                .sql
                .first_row
                .fill(&[("consumer", &consumer)]),
        );
        let found = all_rows::<Self>(rows.conn, select).await?;
        found.iter().map(FirstRow::read).collect()
    }

    const HAS_NOTIFY: bool = true;

    async fn notify(rows: StoredRows<'_, Self>, consumer: &str) -> sqlx::Result<()> {
        let notify = format!("NOTIFY {}, {}", channel(rows.table), text(consumer));
        run::<Self>(rows.conn, notify).await
    }

    async fn listen(
        pool: &PgPool,
        statements: &Statements,
        mut on_notification: impl FnMut(Notification<'_>) + Send,
    ) -> sqlx::Result<()> {
        let own = PgPoolOptions::new().connect_lazy_with((*pool.connect_options()).clone());
        let mut listener = PgListener::connect_with(&own).await?;
        listener.eager_reconnect(false);
        if let Some(later) = &statements.later_pooler {
            let checking =
                sqlx::raw_sql(AssertSqlSafe(later.unless_pooled.clone())).execute(&mut listener);
            checking
                .await
                .inspect_err(|error| statements.notice_pooler(error))?;
        }
        let stored = channel(&statements.tables.messages);
        // This name has no schema, because an application's transaction does not know it.
        let outbox = channel(statements.tables.plain.name(TableKind::Outbox));
        listener.listen_all([&*stored, &*outbox]).await?;
        on_notification(Notification::Listening);
        while let Some(notification) = listener.try_recv().await? {
            on_notification(match notification.channel() == stored {
                true => Notification::Stored(notification.payload()),
                false => Notification::Published,
            });
        }
        Ok(())
    }
}

/// Adds the statements that do the work of [`StoredRows::advance_finished`].
fn push_advance(pipeline: &mut Pipeline<'_>, terms: &LeaseTerms<'_>) {
    let (consumer, heads) = (&*terms.subscriptions.consumer, terms.finished.iter());
    let lock = text(&*order_lock(consumer)).to_string();
    pipeline.push(locking::<Postgres>(pipeline.statements, &lock));
    let rows = plain_array(heads.clone().map(|head| head.row));
    let keys = texts(heads.map(|head| Some(head.ordering_key.as_str())));
    let (consumer, reached) = (text(consumer), terms.reached.time);
    pipeline.execute(
        Prepared::Advance,
        format_args!("{consumer},{rows},{keys},{reached}"),
    );
}
