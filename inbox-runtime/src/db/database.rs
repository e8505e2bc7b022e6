//! The trait that sums up what a database must be able to do.

use inbox_core::{Database, Isolation, Tables};
use sqlx::Pool;

use super::commit::Committing;
use super::inspect::{InspectOptions, Inspection};
use super::migrate::MigrationError;
use super::retention::Purging;
use super::stored::lease::Leasing;
use super::stored::notify::Notifying;
use super::stored::order::Advancing;
use super::stored::receipt::Storing;

/// A database that can hold an inbox: `sqlx::Postgres`, `sqlx::MySql` or `sqlx::Sqlite`.
///
/// Use it as a bound in code that is generic over the database of an [`Inbox`](crate::Inbox). Code that only uses a
/// handler's transaction needs just [`Database`]. The trait is sealed and has no public methods.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot hold an inbox",
    label = "not a database of sqlx 0.9, or its feature of this framework is off",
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
    Committing + Storing + Leasing + Advancing + Notifying + Purging
{
    /// How many workers may write at once, where the database itself is the limit.
    const MAX_CONCURRENCY: Option<usize> = None;

    /// Whether a commit can be answered before it is durable and be flushed later.
    const COMMITS_ASYNCHRONOUSLY: bool = false;

    /// The isolation levels that it has.
    const ISOLATION_LEVELS: &'static [Isolation] = &[
        Isolation::ReadCommitted,
        Isolation::RepeatableRead,
        Isolation::Serializable,
    ];

    /// The SQL of the migrations, with the default names.
    const MIGRATIONS: &'static [&'static str];

    /// Creates or upgrades the tables. The caller has checked their names.
    fn migrate(
        conn: &mut Self::Connection,
        tables: &Tables,
    ) -> impl Future<Output = Result<(), MigrationError>> + Send;

    /// Looks at the database as a session of the pool sees it: finds the tables, reads the effective settings,
    /// and reports what would break the guarantee.
    fn inspect(
        conn: &mut Self::Connection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> impl Future<Output = sqlx::Result<Inspection<Self>>> + Send;

    /// Whether connections of this pool are seen to share sessions of the server, as they do behind a pooler in
    /// transaction mode. What is not seen may still be so.
    #[must_use]
    fn share_sessions(_pool: &Pool<Self>) -> impl Future<Output = sqlx::Result<bool>> + Send {
        std::future::ready(Ok(false))
    }

    /// Whether this error in answer to COMMIT proves that the transaction was rolled back. If not, nobody
    /// knows what became of it.
    fn is_known_rollback(error: &sqlx::Error) -> bool;

    /// The highest number of connections that the pool opens.
    #[must_use]
    fn pool_size(pool: &Pool<Self>) -> usize {
        usize::try_from(pool.options().get_max_connections()).unwrap_or(usize::MAX)
    }
}
