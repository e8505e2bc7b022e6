//! Runs SeaORM's statements through the executor of [`Tx`], so that the inbox observes them like any others.

use std::fmt::{Debug, Display};
use std::sync::Arc;

use async_trait::async_trait;
use futures_core::future::BoxFuture;
use sea_orm::sea_query::Values;
use sea_orm::{
    AccessMode, ConnectionTrait, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult,
    RuntimeErr, Statement, TransactionError, TransactionOptions, TransactionSession,
    TransactionTrait,
};
use sea_query_sqlx::SqlxValues;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, IntoArguments};
use tokio::sync::{Mutex, MutexGuard};

use crate::database::Database;
use crate::driver;
use crate::tx::Tx;

impl<Db: Database> Tx<Db> {
    /// Borrows this transaction as a SeaORM 2 connection.
    ///
    /// It is the same transaction, so there is nothing to commit. A [`DbErr`] is classified like the sqlx error that it
    /// contains. Writes through a [`DatabaseConnection`](sea_orm::DatabaseConnection) are not part of the transaction,
    /// and can be repeated.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::{Tx, inbox_handler};
    /// use sea_orm::{ConnectionTrait, DbErr};
    ///
    /// async fn save(db: &impl ConnectionTrait, cents: i64) -> Result<(), DbErr> {
    ///     // For example, `charge::ActiveModel { .. }.insert(db).await?`.
    ///     # Ok(())
    /// }
    ///
    /// #[inbox_handler(consumer = "billing")]
    /// async fn charge(cents: i64, tx: &mut Tx<sqlx::Postgres>) -> Result<(), DbErr> {
    ///     save(&tx.sea_orm(), cents).await
    /// }
    /// ```
    pub fn sea_orm(&mut self) -> SeaOrmTx<'_, Db> {
        SeaOrmTx {
            shared: Arc::new(Mutex::new(Shared { tx: self, depth: 0 })),
            depth: 0,
        }
    }
}

/// A handler's transaction as a SeaORM connection. See [`Tx::sea_orm`] for an example.
///
/// [`TransactionTrait`] creates savepoints, for which `NESTED` is `true`. To prevent lost changes, they are stricter
/// than SeaORM's own transactions:
///
/// - Dropping one without `commit` or `rollback` fails the attempt, even if the handler returns `Ok`. To continue after
///   an error, run the code in [`transaction`](TransactionTrait::transaction), which rolls back for you.
/// - While one is open, its parent returns an error for every statement.
/// - They cannot have their own isolation level or access mode.
///
/// Streaming is not supported.
#[derive(Debug)]
pub struct SeaOrmTx<'t, Db: Database, const NESTED: bool = false> {
    shared: Arc<Mutex<Shared<'t, Db>>>,
    depth: usize,
}

#[derive(Debug)]
struct Shared<'t, Db: Database> {
    tx: &'t mut Tx<Db>,
    /// The number of open savepoints. One that was dropped stays open, so that the fence refuses to commit.
    depth: usize,
}

impl<'t, Db: Database, const NESTED: bool> SeaOrmTx<'t, Db, NESTED> {
    /// Fails while an inner savepoint is open, because its rollback would also undo the caller's statement.
    async fn lock(&self) -> Result<MutexGuard<'_, Shared<'t, Db>>, DbErr> {
        let shared = self.shared.lock().await;
        if shared.depth != self.depth {
            return Err(DbErr::Custom(
                "a nested transaction is still open; call its `commit` or `rollback` first"
                    .to_owned(),
            ));
        }
        Ok(shared)
    }
}

macro_rules! connection_for_tx {
    ($db:ty, $backend:ident) => {
        #[async_trait]
        impl<const NESTED: bool> ConnectionTrait for SeaOrmTx<'_, $db, NESTED> {
            fn get_database_backend(&self) -> DbBackend {
                DbBackend::$backend
            }

            async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
                let result = self.lock().await?.tx.execute(query(statement)).await;
                result.map(Into::into).map_err(exec_error)
            }

            async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
                let result = self.lock().await?.tx.execute(AssertSqlSafe(sql)).await;
                result.map(Into::into).map_err(exec_error)
            }

            async fn query_one_raw(
                &self,
                statement: Statement,
            ) -> Result<Option<QueryResult>, DbErr> {
                let row = self.lock().await?.tx.fetch_optional(query(statement)).await;
                Ok(row.map_err(query_error)?.map(Into::into))
            }

            async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
                let rows = self.lock().await?.tx.fetch_all(query(statement)).await;
                Ok(rows
                    .map_err(query_error)?
                    .into_iter()
                    .map(Into::into)
                    .collect())
            }
        }
    };
}

#[cfg(feature = "postgres")]
connection_for_tx!(sqlx::Postgres, Postgres);
#[cfg(feature = "sqlite")]
connection_for_tx!(sqlx::Sqlite, Sqlite);
#[cfg(feature = "mysql")]
connection_for_tx!(sqlx::MySql, MySql);

#[async_trait]
impl<'t, Db: Database, const NESTED: bool> TransactionTrait for SeaOrmTx<'t, Db, NESTED>
where
    SeaOrmTx<'t, Db, true>: ConnectionTrait,
{
    type Transaction = SeaOrmTx<'t, Db, true>;

    async fn begin(&self) -> Result<Self::Transaction, DbErr> {
        let mut shared = self.lock().await?;
        driver::begin::<Db>(&mut shared.tx.conn, None)
            .await
            .map_err(exec_error)?;
        shared.depth += 1;
        Ok(SeaOrmTx {
            shared: Arc::clone(&self.shared),
            depth: shared.depth,
        })
    }

    async fn begin_with_config(
        &self,
        isolation: Option<IsolationLevel>,
        access: Option<AccessMode>,
    ) -> Result<Self::Transaction, DbErr> {
        if isolation.is_some() || access.is_some() {
            return Err(DbErr::Custom(
                "a nested transaction cannot set an isolation level or access mode; set `isolation` on the handler"
                    .to_owned(),
            ));
        }
        self.begin().await
    }

    async fn begin_with_options(
        &self,
        options: TransactionOptions,
    ) -> Result<Self::Transaction, DbErr> {
        // SQLite's mode does not matter, because the claim already holds the write lock.
        self.begin_with_config(options.isolation_level, options.access_mode)
            .await
    }

    async fn transaction<F, T, E>(&self, callback: F) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self::Transaction) -> BoxFuture<'c, Result<T, E>> + Send,
        T: Send,
        E: Display + Debug + Send,
    {
        self.transaction_with_config(callback, None, None).await
    }

    async fn transaction_with_config<F, T, E>(
        &self,
        callback: F,
        isolation: Option<IsolationLevel>,
        access: Option<AccessMode>,
    ) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self::Transaction) -> BoxFuture<'c, Result<T, E>> + Send,
        T: Send,
        E: Display + Debug + Send,
    {
        let nested = self.begin_with_config(isolation, access).await?;
        let result = callback(&nested).await;
        if result.is_ok() {
            nested.commit().await?;
        } else {
            // If this fails, as after a deadlock on MySQL, the savepoint stays open and the first error matters more.
            let _ = nested.rollback().await;
        }
        result.map_err(TransactionError::Transaction)
    }
}

#[async_trait]
impl<Db: Database> TransactionSession for SeaOrmTx<'_, Db, true> {
    async fn commit(self) -> Result<(), DbErr> {
        let mut shared = self.lock().await?;
        driver::commit::<Db>(&mut shared.tx.conn)
            .await
            .map_err(exec_error)?;
        shared.depth -= 1;
        Ok(())
    }

    async fn rollback(self) -> Result<(), DbErr> {
        let mut shared = self.shared.lock().await;
        // Includes the inner savepoints that an error has left open.
        while shared.depth >= self.depth {
            driver::rollback::<Db>(&mut shared.tx.conn)
                .await
                .map_err(exec_error)?;
            shared.depth -= 1;
            Db::release_stale_savepoint(&mut shared.tx.conn)
                .await
                .map_err(exec_error)?;
        }
        Ok(())
    }
}

fn query<Db: Database>(statement: Statement) -> Query<'static, Db, SqlxValues>
where
    SqlxValues: IntoArguments<Db>,
{
    let values = statement.values.unwrap_or(Values(Vec::new()));
    sqlx::query_with(AssertSqlSafe(statement.sql), SqlxValues(values))
}

fn exec_error(error: sqlx::Error) -> DbErr {
    DbErr::Exec(RuntimeErr::SqlxError(error.into()))
}

fn query_error(error: sqlx::Error) -> DbErr {
    DbErr::Query(RuntimeErr::SqlxError(error.into()))
}
