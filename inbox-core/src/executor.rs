//! Implements sqlx's `Executor` for `&mut Tx`, observing the handler's statements and their errors.

use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use futures_util::{TryFutureExt as _, TryStreamExt as _, future, stream};
use sqlx::error::BoxDynError;
use sqlx::{Describe, Either, Execute, Executor, SqlStr};

use crate::database::Database;
use crate::fault::StatementFault;
use crate::tx::Tx;

/// Shows a handler's SQL to the test kit. It is only accessible at the moment when the driver consumes the query.
struct Watched<'f, Query> {
    query: Query,
    fault: Option<&'f StatementFault>,
}

impl<'q, Db: Database, Query: Execute<'q, Db>> Execute<'_, Db> for Watched<'_, Query> {
    fn sql(self) -> SqlStr {
        let text = self.query.sql();
        if let Some(fault) = self.fault {
            fault.record(text.as_str());
        }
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
                let (conn, last_error, fault) = self.start_statement();
                let results = conn.fetch_many(Watched { query, fault });
                Box::pin(results.inspect_err(|error| last_error.record::<$db>(error)))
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
                let (conn, last_error, fault) = self.start_statement();
                let result = conn.fetch_optional(Watched { query, fault });
                Box::pin(result.inspect_err(|error| last_error.record::<$db>(error)))
            }

            fn prepare_with<'e>(
                self,
                sql: SqlStr,
                parameters: &'e [<$db as sqlx::Database>::TypeInfo],
            ) -> BoxFuture<'e, sqlx::Result<<$db as sqlx::Database>::Statement>>
            where
                'c: 'e,
            {
                let (conn, last_error, _) = self.start_statement();
                let result = conn.prepare_with(sql, parameters);
                Box::pin(result.inspect_err(|error| last_error.record::<$db>(error)))
            }

            // Requires sqlx-core's `offline` feature, which our manifest always enables.
            fn describe<'e>(self, sql: SqlStr) -> BoxFuture<'e, sqlx::Result<Describe<$db>>>
            where
                'c: 'e,
            {
                let (conn, ..) = self.start_statement();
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
