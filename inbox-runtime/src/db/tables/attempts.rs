//! Counts a message's failures and unfinished starts.

use std::time::Duration;

use super::claim::{AttemptCounts, BY_KEY, ClaimKey, KEY_COLUMNS};
use crate::db::driver::dialect::{Dialect, age, list};
use crate::db::driver::query::{Row, run};
use crate::db::driver::rows::rows;
use crate::db::values::failure_text::FailureText;

rows! {
    /// The attempts table, in the open transaction.
    AttemptRows, attempts
}

impl<Db: Dialect> AttemptRows<'_, Db> {
    /// Adds a `failure`, if there is one, and `starts` (1, 0 or -1) to a message's row. Returns the new counts.
    pub(in crate::db) async fn record(
        self,
        key: ClaimKey<'_>,
        failure: Option<&FailureText>,
        starts: i8,
    ) -> sqlx::Result<AttemptCounts> {
        let upsert = Db::sql(self.statements).count_attempt.fill(&[
            ("failures", if failure.is_some() { "1" } else { "0" }),
            ("starts", &starts.to_string()),
            ("first_starts", &starts.max(0).to_string()),
        ]);
        let select = if Db::HAS_RETURNING {
            key.query::<Db>(format!("{upsert} RETURNING attempts, starts"))
                .failure(failure)
        } else {
            key.query::<Db>(upsert)
                .failure(failure)
                .execute(self.conn)
                .await?;
            key.query(self.select("attempts, starts", Db::FOR_UPDATE))
        };
        counts(&select.one(self.conn).await?)
    }

    /// Creates or rewrites the rows of these messages, without changing their counts.
    pub(in crate::db) async fn touch(self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let rows = list(keys, |key| {
            let [id, consumer] = [key.message_id.encoded(), key.consumer].map(Db::text_literal);
            format!("({id}, {consumer}, 0, 0, '')")
        });
        let (table, changes) = (self.table, [("last_failed_at", Db::CURRENT_TIME)]);
        let upsert = format!(
            "INSERT INTO {table} ({KEY_COLUMNS}, attempts, starts, last_failure) VALUES {rows} {}",
            Db::on_conflict(table, KEY_COLUMNS, &changes, "TRUE")
        );
        run::<Db>(self.conn, upsert).await
    }

    /// Returns a message's counts.
    pub(in crate::db) async fn read(self, key: ClaimKey<'_>) -> sqlx::Result<AttemptCounts> {
        let select = key.query::<Db>(self.select("attempts, starts", ""));
        let row = select.uncached().optional(self.conn).await?;
        row.as_ref().map_or(Ok(AttemptCounts::default()), counts)
    }

    /// Returns the time since a message's first failure. Its row must exist.
    pub(crate) async fn failing_for(self, key: ClaimKey<'_>) -> sqlx::Result<Duration> {
        let select = key.query::<Db>(self.select(&age::<Db>("first_failed_at"), ""));
        select.uncached().one(self.conn).await?.age(0)
    }

    /// Returns the text of a message's last counted failure. Its row must exist.
    pub(crate) async fn last_failure(self, key: ClaimKey<'_>) -> sqlx::Result<FailureText> {
        let select = key.query::<Db>(self.select("last_failure", Db::WITHOUT_SNAPSHOT));
        Ok(FailureText::new(
            select.uncached().one(self.conn).await?.failure(0)?,
        ))
    }

    /// Decrements the count of starts, and deletes the row if both counts reach zero.
    pub(in crate::db) async fn forget_start(self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        let table = self.table;
        let delete = format!("DELETE FROM {table} WHERE {BY_KEY} AND attempts = 0 AND starts <= 1");
        if key
            .query::<Db>(delete)
            .uncached()
            .execute(self.conn)
            .await?
            == 0
        {
            let update =
                format!("UPDATE {table} SET starts = starts - 1 WHERE {BY_KEY} AND starts > 0");
            key.query::<Db>(update)
                .uncached()
                .execute(self.conn)
                .await?;
        }
        Ok(())
    }

    /// Deletes a message's counts.
    pub(in crate::db) async fn forget(self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        let delete = key.query::<Db>(format!("DELETE FROM {} WHERE {BY_KEY}", self.table));
        delete.uncached().execute(self.conn).await.map(drop)
    }

    /// Do not cache this. The table is usually empty, and a plan made for that reads all of it during an outage.
    fn select(&self, columns: &str, lock: &str) -> String {
        format!("SELECT {columns} FROM {} WHERE {BY_KEY} {lock}", self.table)
    }
}

fn counts<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<AttemptCounts> {
    Ok(AttemptCounts::new(row.integer(0)?, row.integer(1)?))
}
