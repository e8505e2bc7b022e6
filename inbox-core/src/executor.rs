//! Implements sqlx's `Executor` for `&mut Tx`, observing the handler's statements and their errors.

use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use futures_util::{TryFutureExt as _, TryStreamExt as _, future, stream};
use sqlx::{Either, Execute, Executor, SqlStr};
use sqlx_core::describe::Describe;
use sqlx_core::error::BoxDynError;

use crate::database::Database;
use crate::tx::{DirtyFlag, Tx};

/// Wraps a handler's query, whose SQL is only accessible at the moment when the driver consumes it.
struct Watched<'f, Query> {
    query: Query,
    dirty: &'f mut DirtyFlag,
}

impl<'q, Db: Database, Query: Execute<'q, Db>> Execute<'_, Db> for Watched<'_, Query> {
    fn sql(self) -> SqlStr {
        let text = self.query.sql();
        self.dirty.watch::<Db>(text.as_str());
        text
    }

    fn statement(&self) -> Option<&Db::Statement> {
        self.query.statement()
    }

    fn take_arguments(&mut self) -> Result<Option<Db::Arguments>, BoxDynError> {
        self.query.take_arguments()
    }

    fn persistent(&self) -> bool {
        self.query.persistent()
    }
}

/// This is a macro because sqlx implements `Executor` only for concrete connections.
macro_rules! executor_for_tx {
    ($db:ty) => {
        impl<'c> Executor<'c> for &'c mut Tx<$db> {
            type Database = $db;

            fn fetch_many<'e, 'q: 'e, E>(
                self,
                query: E,
            ) -> BoxStream<
                'e,
                sqlx::Result<
                    Either<<$db as sqlx::Database>::QueryResult, <$db as sqlx::Database>::Row>,
                >,
            >
            where
                'c: 'e,
                E: 'q + Execute<'q, $db>,
            {
                if let Some(fault) = self.due_fault() {
                    let error = self.inject(&fault, query.sql().as_str());
                    return Box::pin(stream::iter([Err(error)]));
                }
                let (conn, last_error, dirty) = self.start_statement();
                let results = conn.fetch_many(Watched { query, dirty });
                Box::pin(results.inspect_err(|error| last_error.note::<$db>(error)))
            }

            fn fetch_optional<'e, 'q: 'e, E>(
                self,
                query: E,
            ) -> BoxFuture<'e, sqlx::Result<Option<<$db as sqlx::Database>::Row>>>
            where
                'c: 'e,
                E: 'q + Execute<'q, $db>,
            {
                if let Some(fault) = self.due_fault() {
                    return Box::pin(future::err(self.inject(&fault, query.sql().as_str())));
                }
                let (conn, last_error, dirty) = self.start_statement();
                let result = conn.fetch_optional(Watched { query, dirty });
                Box::pin(result.inspect_err(|error| last_error.note::<$db>(error)))
            }

            fn prepare_with<'e>(
                self,
                sql: SqlStr,
                parameters: &'e [<$db as sqlx::Database>::TypeInfo],
            ) -> BoxFuture<'e, sqlx::Result<<$db as sqlx::Database>::Statement>>
            where
                'c: 'e,
            {
                let (conn, last_error, dirty) = self.start_statement();
                // SQLite runs some PRAGMAs when it prepares them.
                dirty.watch::<$db>(sql.as_str());
                let result = conn.prepare_with(sql, parameters);
                Box::pin(result.inspect_err(|error| last_error.note::<$db>(error)))
            }

            // Requires sqlx-core's `offline` feature, which our manifest always enables.
            fn describe<'e>(self, sql: SqlStr) -> BoxFuture<'e, sqlx::Result<Describe<$db>>>
            where
                'c: 'e,
            {
                let (conn, _, dirty) = self.start_statement();
                dirty.watch::<$db>(sql.as_str());
                conn.describe(sql)
            }
        }
    };
}

#[cfg(feature = "postgres")]
executor_for_tx!(sqlx::Postgres);
#[cfg(feature = "mysql")]
executor_for_tx!(sqlx::MySql);
#[cfg(feature = "sqlite")]
executor_for_tx!(sqlx::Sqlite);

#[cfg(test)]
#[cfg(feature = "sqlite")]
mod tests {
    use sqlx::sqlite::SqlitePoolOptions;
    use sqlx::{SqlSafeStr as _, Sqlite};

    use super::*;

    async fn tx() -> Tx<Sqlite> {
        let pool = SqlitePoolOptions::new()
            .max_connections(1)
            .connect("sqlite::memory:")
            .await
            .unwrap();
        Tx::begin(&pool).await.unwrap()
    }

    #[tokio::test]
    async fn plain_reads_and_writes_leave_the_session_clean() {
        let mut tx = tx().await;
        for text in [
            "CREATE TABLE accounts (id TEXT, balance INTEGER)",
            "INSERT INTO accounts VALUES ('acc-1', 0)",
            "UPDATE accounts SET balance = balance + 1",
        ] {
            sqlx::query(text).execute(&mut tx).await.unwrap();
        }
        let mut savepoint = tx.savepoint().await.unwrap();
        sqlx::query("SELECT id FROM accounts")
            .fetch_optional(&mut *savepoint)
            .await
            .unwrap();
        savepoint.release().await.unwrap();
        assert!(!tx.take_dirty());
    }

    #[tokio::test]
    async fn statements_that_may_outlive_the_transaction_mark_the_session_dirty() {
        for text in [
            "PRAGMA foreign_keys",
            "pragma foreign_keys",
            "SELECT 1; PrAgMa foreign_keys",
            "ATTACH ':memory:' AS other",
            "CREATE TEMP TABLE left_over (id)",
            "CREATE TABLE temp.left_over (id)",
        ] {
            let mut one = tx().await;
            sqlx::raw_sql(text).execute(&mut one).await.unwrap();
            assert!(one.take_dirty(), "executed: {text}");
            assert!(!one.take_dirty(), "reported twice: {text}");
            sqlx::raw_sql("SELECT 1").execute(&mut one).await.unwrap();
            assert!(!one.take_dirty(), "reported once more: {text}");
        }
        let mut tx = tx().await;
        let pragma = "PRAGMA foreign_keys";
        sqlx::query(pragma).fetch_optional(&mut tx).await.unwrap();
        assert!(tx.take_dirty(), "one row");
        (&mut tx).prepare(pragma.into_sql_str()).await.unwrap();
        assert!(tx.take_dirty(), "prepared: some settings change there");
    }

    #[tokio::test]
    async fn using_the_raw_connection_marks_the_session_dirty() {
        let mut tx = tx().await;
        sqlx::query("SELECT 1").execute(&mut tx).await.unwrap();
        assert!(!tx.take_dirty());
        sqlx::query("SELECT 1").execute(&mut *tx).await.unwrap();
        assert!(tx.take_dirty());
        sqlx::Connection::begin(&mut *tx).await.unwrap();
        assert!(tx.take_dirty());
    }
}
