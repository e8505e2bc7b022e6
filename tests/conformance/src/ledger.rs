//! The SQLite file in which a case's handlers bill, and the checks on it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_runtime::BoxError;
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};

#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) pool: SqlitePool,
    file: PathBuf,
    _folder: Folder,
}

/// Deleted on drop.
#[derive(Debug)]
struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Ledger {
    pub(crate) async fn new() -> Result<Self, BoxError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("inbox-conformance-{}-{number}", std::process::id());
        let folder = Folder(std::env::temp_dir().join(name));
        std::fs::create_dir_all(&folder.0)?;
        let file = folder.0.join("ledger.db");
        let pool = open(&file).await?;
        let tables = "CREATE TABLE ledger (id INTEGER PRIMARY KEY, consumer TEXT NOT NULL, \
                          amount BIGINT NOT NULL, message_id TEXT NOT NULL, \
                          process BIGINT NOT NULL);
                      CREATE TABLE accounts (id TEXT PRIMARY KEY, balance BIGINT NOT NULL);
                      INSERT INTO accounts (id, balance) VALUES ('acc-1', 0)";
        sqlx::raw_sql(tables).execute(&pool).await?;
        inbox_runtime::migrate(&pool).await?;
        Ok(Self {
            pool,
            file,
            _folder: folder,
        })
    }

    pub(crate) fn file(&self) -> &Path {
        &self.file
    }

    pub(crate) async fn number(&self, sql: &'static str) -> Result<i64, BoxError> {
        Ok(sqlx::query_scalar(sql).fetch_one(&self.pool).await?)
    }

    pub(crate) async fn rows(&self) -> Result<i64, BoxError> {
        self.number("SELECT count(*) FROM ledger").await
    }

    pub(crate) async fn rows_of(&self, id: &str) -> Result<i64, BoxError> {
        let rows = sqlx::query_scalar("SELECT count(*) FROM ledger WHERE message_id = ?");
        Ok(rows.bind(id).fetch_one(&self.pool).await?)
    }

    /// Returns the ids `KEY-..` in the order in which they were billed.
    pub(crate) async fn ids_in_order(&self, key: &str) -> Result<Vec<String>, BoxError> {
        let sql = "SELECT message_id FROM ledger WHERE message_id LIKE ? || '-%' ORDER BY id";
        Ok(sqlx::query_scalar(sql)
            .bind(key)
            .fetch_all(&self.pool)
            .await?)
    }

    /// Counts the rows for unprocessed messages: dead letters, waiting messages and failed attempts.
    pub(crate) async fn unfinished(&self) -> Result<i64, BoxError> {
        let sql = "SELECT (SELECT count(*) FROM inbox_dead_letters) + (SELECT count(*) FROM inbox_messages) \
                   + (SELECT count(*) FROM inbox_attempts)";
        self.number(sql).await
    }

    /// The processes that billed.
    pub(crate) async fn processes(&self) -> Result<Vec<i64>, BoxError> {
        let sql = "SELECT DISTINCT process FROM ledger";
        Ok(sqlx::query_scalar(sql).fetch_all(&self.pool).await?)
    }

    /// The reasons of the dead letters, sorted.
    pub(crate) async fn dead_letters(&self) -> Result<Vec<String>, BoxError> {
        let sql = "SELECT reason FROM inbox_dead_letters ORDER BY reason";
        Ok(sqlx::query_scalar(sql).fetch_all(&self.pool).await?)
    }

    /// Checks that this consumer billed exactly these messages, once each.
    pub(crate) async fn ensure_billed_by(
        &self,
        consumer: &str,
        ids: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<(), BoxError> {
        let expected: BTreeMap<String, i64> = ids.into_iter().map(|id| (id.into(), 1)).collect();
        let billed =
            "SELECT message_id, count(*) FROM ledger WHERE consumer = ? GROUP BY message_id";
        let billed = self.counted(billed, consumer).await?;
        if let Some(difference) = difference(&billed, &expected) {
            return Err(format!("{consumer} billed {difference}").into());
        }
        let claims = "SELECT message_id, count(*) FROM inbox_processed_messages \
                      WHERE consumer_name = ? GROUP BY message_id";
        let claims = self.counted(claims, consumer).await?;
        if let Some(difference) = difference(&claims, &expected) {
            return Err(format!("{consumer} has claimed {difference}").into());
        }
        let sum = self
            .number("SELECT COALESCE(sum(amount), 0) FROM ledger")
            .await?;
        let balance = self.number("SELECT sum(balance) FROM accounts").await?;
        if sum != balance {
            return Err(format!("the rows add up to {sum}, but the balance is {balance}").into());
        }
        Ok(())
    }

    async fn counted(
        &self,
        sql: &'static str,
        consumer: &str,
    ) -> Result<BTreeMap<String, i64>, BoxError> {
        let rows: Vec<(String, i64)> = sqlx::query_as(sql)
            .bind(consumer)
            .fetch_all(&self.pool)
            .await?;
        Ok(rows.into_iter().collect())
    }
}

/// Describes the first difference.
fn difference(found: &BTreeMap<String, i64>, expected: &BTreeMap<String, i64>) -> Option<String> {
    let missing: Vec<_> = expected
        .keys()
        .filter(|id| !found.contains_key(*id))
        .collect();
    if let Some(first) = missing.first() {
        return Some(format!(
            "{} of {} messages, {first:?} is missing",
            found.len(),
            expected.len()
        ));
    }
    let wrong = found.iter().find(|(id, n)| expected.get(*id) != Some(n));
    wrong.map(|(id, n)| match expected.get(id) {
        Some(_) => format!("{id:?} {n} times"),
        None => format!("{id:?}, which was not expected"),
    })
}

/// Uses the recommended settings: WAL, and the default `synchronous = FULL`.
pub(crate) async fn open(file: &Path) -> Result<SqlitePool, sqlx::Error> {
    let options = SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    SqlitePoolOptions::new()
        .max_connections(5)
        .acquire_timeout(Duration::from_secs(30))
        .connect_with(options)
        .await
}
