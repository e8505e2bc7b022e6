//! The traits that a supported database implements.

use inbox_core::{Database, Isolation, Tables};
use sqlx::Pool;

use super::commit::Committing;
use super::durability::Replicating;
use super::inspect::{Finding, InspectOptions, Inspection};
use super::migrate::MigrationError;
use super::partitions::Partitioning;
use super::retention::Purging;
use super::stored::lease::Leasing;
use super::stored::notify::Notifying;
use super::stored::order::Advancing;
use super::stored::receipt::Storing;

/// A database that can hold an inbox: `sqlx::Postgres`, `sqlx::MySql` or `sqlx::Sqlite`.
///
/// Use it as a bound in code that is generic over the database of an [`Inbox`](crate::Inbox). Code that only uses a
/// handler's transaction needs just [`Database`]. The trait is sealed and has no public methods.
///
/// # Examples
///
/// ```
/// use inbox_runtime::{InboxDatabase, MigrationError};
///
/// async fn set_up<Db: InboxDatabase>(pool: &sqlx::Pool<Db>) -> Result<(), MigrationError> {
///     inbox_runtime::migrate(pool).await
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a supported database",
    label = "not an sqlx 0.9 database, or its feature is not enabled",
    note = "the databases are `sqlx::Postgres` (feature `postgres`), `sqlx::MySql` (feature `mysql`) and `sqlx::Sqlite` (feature `sqlite`)",
    note = "if you wrote one of these, it is from another version of sqlx: depend on `sqlx = \"0.9\"`, and see `cargo tree -d`"
)]
#[allow(private_bounds, reason = "this seals the trait and hides its methods")]
pub trait InboxDatabase: Database + Storage {}

/// Everything that the runtime does with a database.
///
/// The runtime decides the order of the stages, and the database provides their statements. All times come from the
/// database's clock.
pub(crate) trait Storage:
    Committing + Replicating + Storing + Leasing + Advancing + Notifying + Purging + Partitioning
{
    /// The maximum number of concurrent workers, if the database itself limits writers.
    const MAX_CONCURRENCY: Option<usize> = None;

    /// The supported isolation levels.
    const ISOLATION_LEVELS: &'static [Isolation] = &[
        Isolation::ReadCommitted,
        Isolation::RepeatableRead,
        Isolation::Serializable,
    ];

    /// The SQL of the migrations, with the default names.
    const MIGRATIONS: &'static [&'static str];

    /// Describes the state of a session for the test kit, as rows of text. It may use `$1`, which is the SQL that
    /// handlers have run.
    const SESSION_STATE: &'static str;

    /// Creates or upgrades the tables. The caller has checked their names.
    fn migrate(
        conn: &mut Self::Connection,
        tables: &Tables,
    ) -> impl Future<Output = Result<(), MigrationError>> + Send;

    /// Returns the scripts that distribute the claims, or `None` if this database cannot do that.
    #[must_use]
    fn colocation_sql(_tables: &Tables) -> Option<[String; 2]> {
        None
    }

    /// Checks the tables and the effective settings of a pooled session, and reports anything that would break the
    /// guarantee.
    fn inspect(
        conn: &mut Self::Connection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> impl Future<Output = sqlx::Result<Inspection<Self>>> + Send;

    /// Reports each sequence that is behind its table, on databases where that can happen.
    fn check_sequences(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Vec<Finding>>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Returns `true` if the pool's connections were observed sharing server sessions, as they do behind a transaction
    /// pooler. `false` does not rule that out.
    #[must_use]
    fn share_sessions(_pool: &Pool<Self>) -> impl Future<Output = sqlx::Result<bool>> + Send {
        std::future::ready(Ok(false))
    }

    /// Returns a SELECT of the open transactions that may have taken an id for `table`, if the server can list them.
    /// Each row has a number that identifies one until it ends, or NULL if there is none.
    #[must_use]
    fn select_writers(_table: &str) -> Option<String> {
        None
    }

    /// Returns `true` if this error from COMMIT proves a rollback. Otherwise the commit is in doubt.
    fn is_known_rollback(error: &sqlx::Error) -> bool;

    /// Returns the pool's maximum number of connections.
    #[must_use]
    fn pool_size(pool: &Pool<Self>) -> usize {
        usize::try_from(pool.options().get_max_connections()).unwrap_or(usize::MAX)
    }
}
