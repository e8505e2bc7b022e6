//! Stored messages on PostgreSQL: a lease is one round trip, and so is the search for many heads.

use sha2::{Digest as _, Sha256};
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{PgConnection, PgPool, Postgres};

use super::dialect::Statements;
use super::literals::{text, texts};
use super::pipeline::State;
use super::prepared::Prepared;
use super::session::{between_transactions, push_begin};
use crate::db::dialect::{Dialect as _, Hex};
use crate::db::driver::{Answers, run};
use crate::db::stored::lease::{Leasing, Nonce};
use crate::db::stored::notify::Notifying;
use crate::db::stored::order::{Advancing, first_in_line};
use crate::db::stored::{LeaseTerms, LeasedMessage, StoredRows};

const LEASE_SETTINGS: [&str; 3] = [
    "SET LOCAL plan_cache_mode = force_generic_plan",
    // If a crash takes the lease back, its token fits nothing any more.
    "SET LOCAL synchronous_commit = off",
    "SET LOCAL bytea_output = hex",
];

impl Leasing for Postgres {
    async fn lease(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        terms: &LeaseTerms<'_>,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let (consumer, worker, nonce) = (text(terms.consumer), text(terms.worker), Nonce::new());
        let (most, duration) = (terms.most, terms.duration.as_micros());
        let mut pipeline = between_transactions(conn, statements, state)?;
        push_begin(&mut pipeline, terms.begin, statements.worker_settings);
        // The statistics of a queue are always stale, so the plan must not depend on them.
        pipeline.extend(Self::BY_INDEX.iter().copied());
        pipeline.extend(LEASE_SETTINGS);
        pipeline.execute(
            Prepared::Lease,
            format_args!("{consumer},{most},{worker},'{nonce}',{duration}"),
        );
        pipeline.push("COMMIT");
        let rows = pipeline.run(conn).await?;
        (state.is_open, state.is_clean) = (false, true);
        rows.iter()
            .map(|row| LeasedMessage::read(row, nonce))
            .collect()
    }
}

impl Advancing for Postgres {
    async fn next_heads(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &[&str],
    ) -> sqlx::Result<Vec<i64>> {
        let select = format!(
            "SELECT id FROM unnest({keys}::text[]) AS asked (key), LATERAL ({first}) AS first WHERE status = 'waiting'",
            keys = texts(keys.iter().copied().map(Some)),
            first = first_in_line(rows.table, &text(consumer).to_string(), "asked.key"),
        );
        let heads = Answers::<Self>::to(rows.conn, select).await.into_rows()?;
        heads.iter().map(|head| head.integer(0)).collect()
    }
}

impl Notifying for Postgres {
    const HAS_NOTIFY: bool = true;

    async fn notify(rows: StoredRows<'_, Self>, consumer: &str) -> sqlx::Result<()> {
        let notify = format!("NOTIFY {}, {}", channel(rows.statements), text(consumer));
        run::<Self>(rows.conn, notify).await
    }

    async fn listen(
        pool: &PgPool,
        statements: &Statements,
        mut heard: impl FnMut(Option<&str>) + Send,
    ) -> sqlx::Result<()> {
        let own = PgPoolOptions::new().connect_lazy_with((*pool.connect_options()).clone());
        let mut listener = PgListener::connect_with(&own).await?;
        listener.eager_reconnect(false);
        listener.listen(&channel(statements)).await?;
        heard(None);
        while let Some(notification) = listener.try_recv().await? {
            heard(Some(notification.payload()));
        }
        Ok(())
    }
}

/// One for each table of messages; hashed, because a name can have only 63 bytes.
fn channel(statements: &Statements) -> String {
    format!(
        "inbox_{}",
        Hex(&Sha256::digest(&statements.tables.messages)[..8])
    )
}
