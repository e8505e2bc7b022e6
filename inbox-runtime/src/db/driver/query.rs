//! Sends SQL through any of sqlx's drivers, so that shared statements are written once.

use std::marker::PhantomData;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use inbox_core::__internal::{ErrorClass, WorkerTx, driver};
use smallvec::SmallVec;
use sqlx::database::HasStatementCache;
use sqlx::{Column as _, Database, Either};
use tokio::task::futures::TaskLocalFuture;

use super::time::{from_micros, microseconds};

/// A driver's stream of rows and statement results.
type Replies<'c, Db> =
    BoxStream<'c, sqlx::Result<Either<<Db as Database>::QueryResult, <Db as Database>::Row>>>;

tokio::task_local! {
    /// Set while [`without_statement_cache`] polls its future.
    static UNCACHED: ();
}

/// The future is boxed, because nested callers would overflow the stack in debug builds.
pub(crate) type Uncached<'a, T> = TaskLocalFuture<(), BoxFuture<'a, T>>;

/// Keeps every [`Query`] of `work` out of the driver's cache, which cannot be turned off on an open connection.
///
/// A cached statement stays on the server session, under a name that every sqlx connection uses. Behind a pooler,
/// another client then fails to prepare its own statement, or runs this one in its place.
pub(crate) fn without_statement_cache<'a, T>(
    work: impl Future<Output = T> + Send + 'a,
) -> Uncached<'a, T> {
    UNCACHED.scope((), work.boxed())
}

/// Operations that sqlx offers for a generic database only with a long list of bounds.
pub(crate) trait Driver: Database + HasStatementCache {
    /// Sends one or more statements as plain text.
    fn send_text(conn: &mut Self::Connection, text: String) -> Replies<'_, Self>;

    /// Sends one statement with parameters.
    fn send_query<'c>(conn: &'c mut Self::Connection, query: Query<'_, Self>) -> Replies<'c, Self>;

    fn rows_affected(result: &Self::QueryResult) -> u64;

    /// Reads a text or binary column.
    fn column_bytes(row: &Self::Row, column: usize) -> sqlx::Result<Option<Vec<u8>>>;

    /// Reads a 32-bit or 64-bit integer column.
    fn column_integer(row: &Self::Row, column: usize) -> sqlx::Result<Option<i64>>;
}

/// Implements [`Driver`]. `$adapt` rewrites a [`Query`] for a server that needs another syntax. `$is_string`
/// says which column types the driver cannot read as bytes.
macro_rules! driver {
    ($db:ty, $adapt:expr, $is_string:expr) => {
        impl Driver for $db {
            fn send_text(conn: &mut Self::Connection, text: String) -> Replies<'_, Self> {
                sqlx::Executor::fetch_many(conn, sqlx::raw_sql(sqlx::AssertSqlSafe(text)))
            }

            fn send_query<'c>(
                conn: &'c mut Self::Connection,
                query: Query<'_, Self>,
            ) -> Replies<'c, Self> {
                let query = $adapt(query);
                let mut bound = sqlx::query(sqlx::AssertSqlSafe(query.text));
                for value in query.values {
                    bound = match value {
                        Value::Id(text) | Value::Text(text) => bound.bind(text),
                        Value::Bytes(bytes) => bound.bind(bytes),
                        Value::Integer(number) => bound.bind(number),
                    };
                }
                sqlx::Executor::fetch_many(conn, bound.persistent(query.is_cached))
            }

            fn rows_affected(result: &Self::QueryResult) -> u64 {
                result.rows_affected()
            }

            fn column_bytes(row: &Self::Row, column: usize) -> sqlx::Result<Option<Vec<u8>>> {
                let value = sqlx::Row::try_get_raw(row, column)?;
                if $is_string(&sqlx::ValueRef::type_info(&value)) {
                    let text: Option<String> = sqlx::Row::try_get_unchecked(row, column)?;
                    return Ok(text.map(String::into_bytes));
                }
                sqlx::Row::try_get_unchecked(row, column)
            }

            fn column_integer(row: &Self::Row, column: usize) -> sqlx::Result<Option<i64>> {
                let value = sqlx::Row::try_get_raw(row, column)?;
                if <i64 as sqlx::Type<Self>>::compatible(&sqlx::ValueRef::type_info(&value)) {
                    return sqlx::Row::try_get(row, column);
                }
                let narrow: Option<i32> = sqlx::Row::try_get(row, column)?;
                Ok(narrow.map(i64::from))
            }
        }
    };
}

#[cfg(feature = "postgres")]
driver!(
    sqlx::Postgres,
    std::convert::identity,
    <str as sqlx::Type<sqlx::Postgres>>::compatible
);
#[cfg(feature = "sqlite")]
driver!(sqlx::Sqlite, std::convert::identity, |_| false);
#[cfg(feature = "mysql")]
driver!(sqlx::MySql, Query::for_mysql, |_| false);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value<'a> {
    Id(Option<&'a str>),
    Text(Option<&'a str>),
    Bytes(Option<&'a [u8]>),
    Integer(Option<i64>),
}

/// A statement and the values of its parameters `$1`, `$2`, ...
///
/// Only validated names and numbers may be interpolated. The driver caches the prepared statement by its text.
///
/// The driver prepares and runs a query in separate requests, even if it has no parameters. Outside a transaction, a
/// pooler can send those to different server sessions, so use plain text there, as in [`all_rows`].
pub(crate) struct Query<'a, Db> {
    text: String,
    values: Vec<Value<'a>>,
    is_cached: bool,
    db: PhantomData<fn() -> Db>,
}

impl<'a, Db: Driver> Query<'a, Db> {
    pub(in crate::db) fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            values: Vec::new(),
            is_cached: UNCACHED.try_with(|()| ()).is_err(),
            db: PhantomData,
        }
    }

    /// Binds a message id or a consumer name, which are compared as bytes.
    pub(in crate::db) fn id(self, id: impl Into<Option<&'a str>>) -> Self {
        self.bind(Value::Id(id.into()))
    }

    pub(in crate::db) fn text(self, text: impl Into<Option<&'a str>>) -> Self {
        self.bind(Value::Text(text.into()))
    }

    pub(in crate::db) fn bytes(self, bytes: &'a [u8]) -> Self {
        self.optional_bytes(Some(bytes))
    }

    pub(in crate::db) fn optional_bytes(self, bytes: Option<&'a [u8]>) -> Self {
        self.bind(Value::Bytes(bytes))
    }

    /// Binds a number, saturating at `i64::MAX`.
    pub(in crate::db) fn integer(self, number: impl TryInto<i64>) -> Self {
        self.bind(Value::Integer(Some(number.try_into().unwrap_or(i64::MAX))))
    }

    /// Binds a time as microseconds since 1970.
    pub(in crate::db) fn time(self, time: Option<SystemTime>) -> Self {
        self.bind(Value::Integer(
            time.and_then(|time| microseconds(time).try_into().ok()),
        ))
    }

    /// Binds a duration as whole seconds, saturating at `i64::MAX`.
    pub(in crate::db) fn seconds(self, time: Option<Duration>) -> Self {
        self.bind(Value::Integer(
            time.map(|time| time.as_secs().try_into().unwrap_or(i64::MAX)),
        ))
    }

    fn bind(mut self, value: Value<'a>) -> Self {
        self.values.push(value);
        self
    }

    /// Keeps the statement out of the driver's cache.
    pub(in crate::db) const fn uncached(mut self) -> Self {
        self.is_cached = false;
        self
    }

    /// Runs the statement and returns the number of affected rows.
    pub(in crate::db) async fn execute(self, conn: &mut Db::Connection) -> sqlx::Result<u64> {
        let results = QueryResults::<Db>::read(Db::send_query(conn, self)).await;
        Ok(results.checked()?.rows_affected())
    }

    pub(in crate::db) async fn all(self, conn: &mut Db::Connection) -> sqlx::Result<Vec<Row<Db>>> {
        QueryResults::read(Db::send_query(conn, self))
            .await
            .into_rows()
    }

    pub(in crate::db) async fn optional(
        self,
        conn: &mut Db::Connection,
    ) -> sqlx::Result<Option<Row<Db>>> {
        Ok(self.all(conn).await?.pop())
    }

    pub(in crate::db) async fn one(self, conn: &mut Db::Connection) -> sqlx::Result<Row<Db>> {
        self.optional(conn).await?.ok_or(sqlx::Error::RowNotFound)
    }

    /// Replaces numbered parameters with `?`, and binds ids as bytes.
    fn for_mysql(self) -> Self {
        let mut values = Vec::with_capacity(self.values.len());
        let text = replace_parameters(&self.text, |position| {
            values.extend(self.values.get(position).map(|value| match *value {
                Value::Id(id) => Value::Bytes(id.map(str::as_bytes)),
                other => other,
            }));
            "?"
        });
        Self {
            text,
            values,
            ..self
        }
    }
}

/// Replaces `$1`, `$2`, ... in a statement for MariaDB or MySQL. `replace` gets their positions, starting at 0.
pub(in crate::db) fn replace_parameters<'r>(
    sql: &str,
    mut replace: impl FnMut(usize) -> &'r str,
) -> String {
    let mut text = String::with_capacity(sql.len());
    let mut is_quoted = false;
    let mut characters = sql.chars().peekable();
    while let Some(character) = characters.next() {
        is_quoted ^= character == '`';
        if character != '$' || is_quoted {
            text.push(character);
            continue;
        }
        let mut number = 0;
        while let Some(digit) = characters.next_if(char::is_ascii_digit) {
            number = number * 10 + (digit as usize - '0' as usize);
        }
        text.push_str(replace(number.wrapping_sub(1)));
    }
    text
}

/// The name or the position of a column in a result.
///
/// Use names, unless the result has only one column, or is read on the path of a delivery.
pub(in crate::db) trait ColumnIndex: Copy + fmt::Debug {
    fn position(self, row: &impl sqlx::Row) -> sqlx::Result<usize>;
}

impl ColumnIndex for usize {
    fn position(self, _row: &impl sqlx::Row) -> sqlx::Result<usize> {
        Ok(self)
    }
}

impl ColumnIndex for &str {
    fn position(self, row: &impl sqlx::Row) -> sqlx::Result<usize> {
        // SQLite and MySQL may spell a name as its table does, instead of as the query does.
        row.columns()
            .iter()
            .position(|column| column.name().eq_ignore_ascii_case(self))
            .ok_or_else(|| sqlx::Error::ColumnNotFound(self.to_owned()))
    }
}

fn unreadable(column: impl ColumnIndex, value: &dyn fmt::Display) -> sqlx::Error {
    sqlx::Error::ColumnDecode {
        index: format!("{column:?}"),
        source: format!(
            "the inbox does not expect {value} here; if a row was changed by hand, correct it"
        )
        .into(),
    }
}

pub(in crate::db) fn required<T>(column: impl ColumnIndex, value: Option<T>) -> sqlx::Result<T> {
    value.ok_or_else(|| unreadable(column, &"NULL"))
}

/// A result row. Only the `optional_` methods accept NULL, and a number that does not fit its type is an error.
///
/// If either were read as zero, a backlog that could not be measured would look empty, and a message with a damaged
/// count would get all of its attempts again.
pub(in crate::db) struct Row<Db: Driver>(pub(in crate::db) Db::Row);

impl<Db: Driver> Row<Db> {
    pub(in crate::db) fn optional_bytes(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<Vec<u8>>> {
        Db::column_bytes(&self.0, column.position(&self.0)?)
    }

    pub(in crate::db) fn bytes(&self, column: impl ColumnIndex) -> sqlx::Result<Vec<u8>> {
        required(column, self.optional_bytes(column)?)
    }

    pub(in crate::db) fn optional_text(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<String>> {
        let bytes = self.optional_bytes(column)?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub(in crate::db) fn text(&self, column: impl ColumnIndex) -> sqlx::Result<String> {
        required(column, self.optional_text(column)?)
    }

    pub(in crate::db) fn optional_integer(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<i64>> {
        Db::column_integer(&self.0, column.position(&self.0)?)
    }

    /// Like [`optional_integer`](Self::optional_integer), and converts the number to `T`.
    pub(in crate::db) fn optional_as<T: TryFrom<i64>>(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<T>> {
        let convert = |number: i64| T::try_from(number).map_err(|_| unreadable(column, &number));
        self.optional_integer(column)?.map(convert).transpose()
    }

    pub(in crate::db) fn integer<T: TryFrom<i64>>(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<T> {
        required(column, self.optional_as(column)?)
    }

    /// Reads the microseconds since some time. A time in the future has the age zero: the clock may have been set
    /// back, and a claim has its message's creation time if the producer's clock is ahead.
    pub(in crate::db) fn optional_age(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<Duration>> {
        let age = self.optional_integer(column)?;
        Ok(age.map(|age| Duration::from_micros(age.max(0).unsigned_abs())))
    }

    pub(in crate::db) fn age(&self, column: impl ColumnIndex) -> sqlx::Result<Duration> {
        required(column, self.optional_age(column)?)
    }

    pub(in crate::db) fn flag(&self, column: impl ColumnIndex) -> sqlx::Result<bool> {
        Ok(self.integer::<i64>(column)? != 0)
    }

    /// Reads a number of microseconds since 1970.
    pub(in crate::db) fn optional_time(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<SystemTime>> {
        Ok(self.optional_integer(column)?.map(from_micros))
    }

    pub(in crate::db) fn time(&self, column: impl ColumnIndex) -> sqlx::Result<SystemTime> {
        self.integer(column).map(from_micros)
    }

    /// Reads a number of seconds.
    pub(in crate::db) fn optional_seconds(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<Duration>> {
        Ok(self.optional_as(column)?.map(Duration::from_secs))
    }
}

/// The results of several statements that were sent together. The server stops at the first error.
pub(in crate::db) struct QueryResults<Db: Driver> {
    pub(in crate::db) rows: Vec<Row<Db>>,
    /// For each statement that succeeded: the end of its rows in `rows`, and the number of rows that it affected.
    statements: SmallVec<(usize, u64), 8>,
    pub(in crate::db) error: Option<sqlx::Error>,
}

impl<Db: Driver> QueryResults<Db> {
    /// Sends the statements and reads all results.
    pub(in crate::db) async fn to(conn: &mut Db::Connection, text: impl Into<String>) -> Self {
        Self::read(Db::send_text(conn, text.into())).await
    }

    async fn read(mut replies: Replies<'_, Db>) -> Self {
        let mut results = Self {
            rows: Vec::new(),
            statements: SmallVec::new(),
            error: None,
        };
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(Either::Left(result)) => {
                    let statement = (results.rows.len(), Db::rows_affected(&result));
                    results.statements.push(statement);
                }
                Ok(Either::Right(row)) => results.rows.push(Row(row)),
                Err(error) => {
                    results.error = Some(error);
                    break;
                }
            }
        }
        results
    }

    /// Returns the number of statements that succeeded, which identifies the one that failed.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(in crate::db) fn completed(&self) -> usize {
        self.statements.len()
    }

    pub(in crate::db) fn rows_affected(&self) -> u64 {
        self.statements.iter().map(|(_, affected)| affected).sum()
    }

    /// Fails if a statement failed.
    pub(in crate::db) fn checked(mut self) -> sqlx::Result<Self> {
        self.error.take().map_or(Ok(self), Err)
    }

    pub(in crate::db) fn into_rows(self) -> sqlx::Result<Vec<Row<Db>>> {
        Ok(self.checked()?.rows)
    }
}

#[cfg(feature = "postgres")]
impl QueryResults<sqlx::Postgres> {
    /// Returns the rows of the statement at this position, starting at 1. A statement that did not succeed has none.
    pub(in crate::db) fn rows_of(&self, position: usize) -> &[Row<sqlx::Postgres>] {
        let end = |position: usize| Some(self.statements.get(position.checked_sub(1)?)?.0);
        let start = end(position.saturating_sub(1)).unwrap_or(0);
        let rows = end(position).and_then(|end| self.rows.get(start..end));
        rows.unwrap_or_default()
    }
}

/// Runs SQL without parameters, and returns its rows.
pub(in crate::db) async fn all_rows<Db: Driver>(
    conn: &mut Db::Connection,
    text: impl Into<String>,
) -> sqlx::Result<Vec<Row<Db>>> {
    QueryResults::to(conn, text).await.into_rows()
}

/// Runs SQL without parameters.
pub(in crate::db) async fn run<Db: Driver>(
    conn: &mut Db::Connection,
    text: impl Into<String>,
) -> sqlx::Result<()> {
    all_rows::<Db>(conn, text).await.map(drop)
}

/// Runs SQL without parameters, and returns the number of affected rows.
pub(in crate::db) async fn changed<Db: Driver>(
    conn: &mut Db::Connection,
    text: String,
) -> sqlx::Result<usize> {
    let results = QueryResults::<Db>::to(conn, text).await;
    let rows = usize::try_from(results.rows_affected()).unwrap_or(usize::MAX);
    results.error.map_or(Ok(rows), Err)
}

/// Runs single-row statements in one round trip, and returns the number of affected rows. Given a list of keys instead,
/// MariaDB scans a small table, and a DELETE or a snapshot UPDATE then waits for other transactions' rows.
pub(in crate::db) async fn one_by_one<Db: Driver>(
    conn: &mut Db::Connection,
    statements: Vec<String>,
) -> sqlx::Result<usize> {
    if statements.is_empty() {
        return Ok(0);
    }
    changed::<Db>(conn, statements.join("; ")).await
}

/// Runs SQL without parameters, and returns its only row.
pub(in crate::db) async fn one_row<Db: Driver>(
    conn: &mut Db::Connection,
    text: impl Into<String>,
) -> sqlx::Result<Row<Db>> {
    let mut rows = all_rows(conn, text).await?;
    rows.pop().ok_or(sqlx::Error::RowNotFound)
}

/// Begins a transaction that the driver knows about, so that a handler's `begin()` creates a savepoint.
pub(in crate::db) async fn begin_counted<Db: Database>(
    conn: &mut Db::Connection,
    text: impl Into<String>,
) -> sqlx::Result<()> {
    let text = sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text.into()));
    driver::begin::<Db>(conn, Some(text)).await
}

/// Rolls back to the driver's transaction depth `depth`. A depth of 0 ends the transaction.
pub(in crate::db) async fn unwind_to<Db: Database>(
    conn: &mut Db::Connection,
    depth: usize,
) -> sqlx::Result<()> {
    while driver::depth::<Db>(conn) > depth {
        driver::rollback::<Db>(conn).await?;
    }
    Ok(())
}

/// Fails unless the driver is at its base depth, because it would confuse savepoints and transactions.
pub(in crate::db) fn check_depth<Db: inbox_core::handler::Database>(
    tx: &WorkerTx<Db>,
) -> sqlx::Result<()> {
    let (depth, base) = (tx.depth(), tx.base_depth());
    if depth == base {
        return Ok(());
    }
    Err(sqlx::Error::Protocol(format!(
        "the driver is at transaction depth {depth} instead of {base}"
    )))
}

/// Returns the error for a session that may not write. It counts as a lost connection, so messages wait at no cost, and
/// the session is closed. After a move, only a new connection reaches the new server.
pub(in crate::db) fn read_only() -> sqlx::Error {
    io::Error::new(
        io::ErrorKind::ReadOnlyFilesystem,
        "the database is read-only",
    )
    .into()
}

/// Returns `true` if one of the inbox's own statements has met a lock, a timeout or a read-only server. That happens
/// during maintenance, and says nothing about the statement or its message.
pub(crate) fn is_locked_out<Db: inbox_core::handler::Database>(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::ReadOnlyFilesystem
        ),
        _ => Db::classify(error) == ErrorClass::Transient || Db::is_read_only(error),
    }
}

/// Returns the error for a driver that is out of sync with the server. The session must be closed.
pub(in crate::db) fn out_of_sync() -> sqlx::Error {
    sqlx::Error::Protocol(
        "received the response to another statement, which a handler left half-read".to_owned(),
    )
}

#[cfg(all(test, feature = "mysql"))]
mod tests {
    use super::*;

    #[test]
    fn mysql_gets_a_value_for_each_use_of_a_parameter_and_names_stay() {
        let query = Query::<sqlx::MySql>::new("SELECT $2, $1, $2 FROM `a$1`");
        let query = query.id("m").integer(7).for_mysql();
        assert_eq!(query.text, "SELECT ?, ?, ? FROM `a$1`");
        let (id, seven) = (Value::Bytes(Some(b"m")), Value::Integer(Some(7)));
        assert_eq!(query.values, [seven, id, seven]);
    }
}

#[cfg(all(test, feature = "sqlite"))]
mod row_tests {
    use sqlx::{Connection as _, Sqlite, SqliteConnection};

    use super::*;

    #[tokio::test]
    async fn null_and_overflow_are_errors_but_a_negative_age_is_zero() {
        let mut conn = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        let row = one_row::<Sqlite>(&mut conn, "SELECT NULL, -7 AS attempts")
            .await
            .unwrap();
        assert!(row.integer::<i64>(0).is_err() && row.text(0).is_err() && row.bytes(0).is_err());
        let error = row.integer::<u32>("attempts").unwrap_err().to_string();
        assert!(
            error.contains("attempts") && error.contains("-7"),
            "{error}"
        );
        assert_eq!(row.age(1).unwrap(), Duration::ZERO);
    }
}
