//! The traits that a supported database implements, and the [`Backend`] that a worker passes to them.
//!
//! [`Storage`] is the whole interface. It has a supertrait for each file in a database's folder, because one `impl`
//! cannot span files. They all build on [`Dialect`], the syntax of the SQL that the databases share.

use std::collections::BTreeSet;
use std::fmt;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use inbox_core::__internal::{Isolation, WorkerTx};
use inbox_core::handler::Database;
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::driver::begin::Begin;
use super::driver::dialect::{Dialect, list};
use super::driver::lock::lock;
use super::driver::query::{Query, one_row};
use super::driver::time::from_micros;
use super::operations::retention::{Expiry, PurgeBatch, Purged};
use super::startup::inspect::{Finding, InspectOptions, Inspection};
use super::startup::migrate::MigrationError;
use super::tables::claim::{
    AttemptCounts, ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim, NextClaimed,
};
use super::tables::partitions::{Coverage, Partition};
use super::tables::probe::{Probe, probe_rowwise};
use super::tables::steps::{StepGroup, StepState, write_rowwise};
use super::tables::stored::rowwise::{insert_rowwise, lease_rowwise};
use super::tables::stored::{
    FirstRow, Inserted, LeaseTerms, LeasedMessage, NewMessage, Notification, StoredRows,
};
use super::values::blocking_session::BlockingSession;
use super::worker::commit::{CommitOutcome, CommitRequest};
use super::worker::durability::{Replication, Server};

/// A database that can hold an inbox: `sqlx::Postgres`, `sqlx::MySql` or `sqlx::Sqlite`.
///
/// Use it as a bound in code that is generic over the database of an [`Inbox`](crate::Inbox). Code that only uses a
/// handler's transaction needs just [`Database`]. The trait is sealed and has no public methods.
///
/// # Examples
///
/// ```
/// use inbox_runtime::schema::MigrationError;
/// use inbox_runtime::InboxDatabase;
///
/// async fn set_up<Db: InboxDatabase>(pool: &sqlx::Pool<Db>) -> Result<(), MigrationError> {
///     inbox_runtime::migrate(pool).await
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a supported database",
    label = "not an sqlx 0.9 database, or its feature is not enabled",
    note = "the databases are `sqlx::Postgres` (feature `postgres`), `sqlx::MySql` (feature `mysql`) and `sqlx::Sqlite` (feature `sqlite`)",
    note = "if you wrote one of these, it is from another version of sqlx: name the type from sqlx 0.9, and call older code with `inbox_lend::lend`"
)]
#[allow(private_bounds, reason = "this seals the trait and hides its methods")]
pub trait InboxDatabase: Database + Storage {}

/// A worker's connection, with the inbox's statements and the client-side state of its session.
///
/// Dropping it closes the connection, unless [`release`](Self::release) has succeeded.
pub(crate) struct Backend<Db: Connecting> {
    pub(super) tx: WorkerTx<Db>,
    pub(super) statements: Arc<Db::Statements>,
    pub(super) state: Db::State,
}

impl<Db: Connecting> Backend<Db> {
    /// Resets the connection, so that it returns to the pool when this value is dropped.
    pub(super) async fn release(&mut self) -> sqlx::Result<()> {
        Db::reset(self).await?;
        self.tx.return_on_drop();
        Ok(())
    }

    /// Returns the arguments of the SQL that all databases share, which keeps no state.
    pub(super) fn parts(&mut self) -> (&mut Db::Connection, &Db::Statements) {
        (self.tx.conn(), &self.statements)
    }
}

/// Everything that the runtime does with a database.
///
/// The runtime decides the order of the stages, and the database provides their statements. All times come from the
/// database's clock.
pub(crate) trait Storage:
    Committing + Replicating + Storing + Purging + Partitioning
{
    /// The maximum number of concurrent workers, if the database itself limits writers.
    const MAX_CONCURRENCY: Option<usize> = None;

    /// On a database with one writer, returns a number that changes whenever another connection commits.
    fn commits_of_others(
        _conn: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<i64>> + Send {
        ready(Ok(0))
    }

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

    /// Creates or upgrades the tables, and returns warnings. The caller has checked their names.
    fn migrate(
        conn: &mut Self::Connection,
        tables: &Tables,
    ) -> impl Future<Output = Result<Vec<String>, MigrationError>> + Send;

    /// Returns a statement that creates a schema unless it exists, or `None` if this database has no schemas. The
    /// caller has checked the name.
    #[must_use]
    fn schema_sql(_name: &str) -> Option<String> {
        None
    }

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

    /// Reports a server that rejects the kind of transaction in which handlers run. After an error, the connection must
    /// be closed.
    fn try_transaction(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Option<Finding>>> + Send {
        ready(Ok(None))
    }

    /// Reports tables that are open to everyone.
    fn check_access(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Option<Finding>>> + Send {
        ready(Ok(None))
    }

    /// Reports each sequence that is behind its table or out of order, on databases where that can happen.
    fn check_sequences(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Vec<Finding>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Fails with [`sqlx::Error::Configuration`] if it detects a transaction pooler that is not expected, or that does
    /// not support the pool's statement cache. It must precede any cached statement.
    fn check_pooler(
        _pool: &Pool<Self>,
        _is_expected: bool,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Returns `true` if a pool of one connection runs SQL on it between two checkouts, or replaces it. Nothing else
    /// may use the pool.
    fn touches_connection(pool: &Pool<Self>) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns `true` if the server forwards statements to other nodes, which can fail separately.
    fn has_nodes(_statements: &Self::Statements) -> bool {
        false
    }

    /// Describes the nodes that the server cannot reach, if there are any. Requires [`has_nodes`](Self::has_nodes).
    fn node_outage(
        _conn: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Option<String>>> + Send {
        ready(Ok(None))
    }

    /// Returns a session that blocks the inbox, and one whose snapshot has reached `min_age`, if the server can tell.
    fn blocking_sessions(
        _conn: &mut Self::Connection,
        _tables: &Tables,
        _min_age: Duration,
    ) -> impl Future<Output = sqlx::Result<Vec<BlockingSession>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Returns a SELECT of the open transactions that may have taken an id for `table`, if the server can list them.
    /// Each row has a number that identifies one until it ends, or NULL if there is none.
    #[must_use]
    fn select_writers(_table: &str) -> Option<String> {
        None
    }

    /// Returns for each probe whether it has found nothing. No transaction stays open.
    fn find_new(
        backend: &mut Backend<Self>,
        _begin: &Begin,
        probes: &[Probe],
    ) -> impl Future<Output = sqlx::Result<Vec<bool>>> + Send {
        probe_rowwise(backend, probes)
    }

    /// Leases steps and stores results in one transaction, and returns their states in order.
    fn write_steps(
        backend: &mut Backend<Self>,
        group: &StepGroup<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<StepState>>> + Send {
        write_rowwise(backend, group)
    }

    /// Returns `true` if this error from COMMIT proves a rollback. Otherwise the commit is in doubt.
    fn is_known_rollback(error: &sqlx::Error) -> bool;

    /// Returns the pool's maximum number of connections.
    #[must_use]
    fn pool_size(pool: &Pool<Self>) -> usize {
        usize::try_from(pool.options().get_max_connections()).unwrap_or(usize::MAX)
    }
}

/// Manages a worker's connection, which writes only inside the inbox's transactions.
///
/// Session state belongs to the application. The inbox sets only what it needs for its claims and commits. After an
/// error from `prepare`, `reset` or `roll_back`, the session must be closed.
pub(crate) trait Connecting: Dialect {
    /// The client-side state of a session.
    type State: fmt::Debug + Send + Sync + 'static;

    /// Prepares a connection that was taken from `pool`.
    fn prepare(
        tx: WorkerTx<Self>,
        statements: Arc<Self::Statements>,
        pool: &Pool<Self>,
    ) -> impl Future<Output = sqlx::Result<Backend<Self>>> + Send;

    /// Undoes the inbox's changes to the connection, so that it can return to the pool.
    fn reset(backend: &mut Backend<Self>) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Begins a transaction without claims.
    fn begin(
        backend: &mut Backend<Self>,
        begin: &Begin,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Like [`begin`](Self::begin), for leases of rows. A crash may lose those, so their commit need not be flushed.
    fn begin_lease(
        backend: &mut Backend<Self>,
        begin: &Begin,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        Self::begin(backend, begin)
    }

    /// Begins a transaction that works through a queue, and takes the lock `name`.
    fn begin_locked(
        backend: &mut Backend<Self>,
        begin: &Begin,
        name: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            Self::begin(backend, begin).await?;
            lock::<Self>(backend.tx.conn(), &backend.statements, name).await
        }
    }

    /// Commits without a fence.
    fn commit(backend: &mut Backend<Self>) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Rolls back any open transaction, including its savepoints.
    fn roll_back(backend: &mut Backend<Self>) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Like [`roll_back`](Self::roll_back), if only the inbox has used the transaction, so the session needs no checks.
    fn roll_back_own(backend: &mut Backend<Self>) -> impl Future<Output = sqlx::Result<()>> + Send {
        Self::roll_back(backend)
    }

    /// Like [`roll_back`](Self::roll_back), after a handler. Returns `true` if some of its writes cannot be undone.
    fn roll_back_handler(
        backend: &mut Backend<Self>,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        async { Self::roll_back(backend).await.and(Ok(false)) }
    }

    /// Cancels a running statement, on databases where closing the connection does not. Takes a few seconds at most.
    fn interrupt(_state: &Self::State) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// Inserts and reads claims.
pub(crate) trait Claiming: Connecting {
    /// Begins a transaction with the insert of the claims. Returns the outcomes in the order of the claims.
    fn claim(
        backend: &mut Backend<Self>,
        claims: &Claims<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<ClaimOutcome>>> + Send;

    /// Prepares the open transaction for a handler as [`claim`](Self::claim) does when it wins. The transaction has
    /// locked the claim for a rerun instead.
    fn adopt_claim(
        backend: &mut Backend<Self>,
    ) -> impl Future<Output = sqlx::Result<ClaimMark>> + Send;

    /// Returns the counts of a single message if its claim has read them, even though it found a duplicate.
    fn known_counts(_state: &Self::State) -> Option<AttemptCounts> {
        None
    }

    /// Reads the existing claims under keys that could not be claimed, in order. All keys have the same consumer.
    fn existing(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<Option<ExistingClaim>>>> + Send;

    /// Like [`existing`](Self::existing), and then ends the transaction, which must have changed nothing. A database
    /// with a durability barrier commits it. A database may claim `next` in the same round trip.
    fn skip(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
        _next: Option<&Claims<'_>>,
    ) -> impl Future<Output = sqlx::Result<(Vec<Option<ExistingClaim>>, NextClaimed)>> + Send {
        async move {
            let existing = Self::existing(backend, keys).await?;
            Self::roll_back(backend).await?;
            Ok((existing, None))
        }
    }

    /// Returns the nonce of the committed claim, if there is one. First waits for the transaction marked `awaited` to
    /// end, because its COMMIT may still be in flight.
    fn committed_nonce(
        backend: &mut Backend<Self>,
        key: ClaimKey<'_>,
        awaited: Option<ClaimMark>,
    ) -> impl Future<Output = sqlx::Result<Option<i64>>> + Send;
}

/// Ends a handler's transaction.
pub(crate) trait Committing: Claiming {
    /// Runs the fence, deletes the attempt counts and commits. A failed fence prevents the COMMIT. A database may claim
    /// `next` in the same round trip.
    fn fence_and_commit(
        backend: &mut Backend<Self>,
        done: &CommitRequest<'_>,
        next: Option<&Claims<'_>>,
    ) -> impl Future<Output = (CommitOutcome, NextClaimed)> + Send;

    /// Returns `true` if the last [`fence_and_commit`](Self::fence_and_commit) got as far as sending COMMIT.
    fn may_have_committed(state: &Self::State) -> bool;
}

/// Provides the statements of the durability barrier. Only PostgreSQL has any.
pub(crate) trait Replicating: Connecting {
    /// Whether the database has a barrier. The others must be configured to show only durable commits.
    const HAS_BARRIER: bool = false;

    /// Like `commit`, but also makes the rows that the transaction found as durable as those that it wrote.
    fn commit_found(backend: &mut Backend<Self>) -> impl Future<Output = sqlx::Result<()>> + Send {
        Self::commit(backend)
    }

    /// Makes every later commit identify its [`server`](Self::server), as if the inbox had started with standbys.
    fn identify_commits(_statements: &Self::Statements) {}

    /// Returns the server of the session's last commit. It is known only if the inbox waits for standbys.
    fn server(_state: &Self::State) -> Option<Server> {
        None
    }

    /// Asks a connection for its server.
    fn read_server(
        _conn: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Server>> + Send {
        ready(Ok(Server::NONE))
    }

    /// Makes every visible commit durable by the server's own rules.
    ///
    /// Behind a pooler, the caller begins and commits the transaction. Otherwise, the connection must have none.
    fn flush(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Server>> + Send {
        ready(Ok(Server::NONE))
    }

    /// Reports that a failover or a power failure could lose acknowledged messages.
    fn check_durability(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Vec<Finding>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Reads the state of replication, on a connection without a transaction.
    fn replication(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Replication>> + Send {
        ready(Err(sqlx::Error::RowNotFound))
    }
}

/// Stores, leases and orders the messages that wait in the database, and notifies other processes of them.
pub(crate) trait Storing: Connecting {
    /// Returns the `find_copies` statement for these ids of a consumer.
    fn find_copies<'a>(
        statements: &Self::Statements,
        consumer: &'a str,
        ids: &[&'a str],
    ) -> Query<'a, Self> {
        let parameters = list(0..ids.len(), |n| format!("${}", n + 2));
        let query = Query::new(
            Self::sql(statements)
                .find_copies
                .fill(&[("ids", &parameters)]),
        );
        ids.iter().copied().fold(query.id(consumer), Query::id)
    }

    /// Looks up claims that may be in a partition or on another node, which `find_copies` does not read. The result is
    /// empty if there can be none.
    fn find_other_claims(
        _rows: &mut StoredRows<'_, Self>,
        _keys: &[ClaimKey<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<Option<ExistingClaim>>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Inserts messages in order.
    fn insert(
        rows: &mut StoredRows<'_, Self>,
        new: &[NewMessage<'_>],
    ) -> impl Future<Output = sqlx::Result<Inserted>> + Send {
        insert_rowwise(rows, new)
    }

    /// Advances ordering keys and leases the messages that have been due longest, in its own transaction.
    fn lease(
        backend: &mut Backend<Self>,
        terms: &LeaseTerms<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<LeasedMessage>>> + Send {
        lease_rowwise(backend, None, terms)
    }

    /// Returns the first row of each of these ordering keys that has an unfinished one.
    fn first_rows(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &BTreeSet<&str>,
    ) -> impl Future<Output = sqlx::Result<Vec<FirstRow>>> + Send;

    /// Whether the database supports notifications. If not, `notify` and `listen` do nothing.
    const HAS_NOTIFY: bool = false;

    /// Sends the name of a consumer when the open transaction commits.
    fn notify(
        _rows: StoredRows<'_, Self>,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Listens on a dedicated connection outside `pool`, until that connection is lost.
    fn listen(
        _pool: &Pool<Self>,
        _statements: &Self::Statements,
        _on_notification: impl FnMut(Notification<'_>) + Send,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        pending()
    }
}

/// Deletes expired rows in batches.
pub(crate) trait Purging: Dialect {
    /// Reads the database's clock.
    fn now(conn: &mut Self::Connection) -> impl Future<Output = sqlx::Result<SystemTime>> + Send {
        async move {
            let select = format!("SELECT {}", Self::epoch_microseconds(Self::CURRENT_TIME));
            one_row::<Self>(conn, select)
                .await?
                .integer(0)
                .map(from_micros)
        }
    }

    /// Runs one batch in its own short transaction.
    ///
    /// The batch examines up to `limit` expired rows of one owner, oldest first, using the index on their time. It
    /// deletes those that no open dead letter or waiting message needs. A lock ensures that only one session runs a
    /// batch at a time.
    ///
    /// # Errors
    ///
    /// Returns an error if a statement fails or times out. The connection must then be closed, because it may have an
    /// open transaction or changed settings. The same applies if the future is dropped.
    fn purge(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        batch: &PurgeBatch<'_>,
    ) -> impl Future<Output = sqlx::Result<Purged>> + Send;
}

/// Manages partitions. The defaults are for a database that has none.
///
/// The methods that change partitions run their own transactions. If one fails or is canceled, the connection must be
/// closed, and the next call continues the work.
pub(crate) trait Partitioning: Dialect {
    /// Returns `true` if the server can drop a partition without blocking claims.
    fn supports_partitions(_statements: &Self::Statements) -> bool {
        false
    }

    /// Returns `true` if an insert failed because no partition covers its row.
    fn is_missing_partition(_error: &sqlx::Error) -> bool {
        false
    }

    /// Returns `true` if the server canceled a change so that another one could proceed. It is safe to repeat.
    fn is_deadlock(_error: &sqlx::Error) -> bool {
        false
    }

    /// Returns `true` if the connection's role may create and drop partitions.
    fn may_change_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        ready(Ok(false))
    }

    /// Returns the partitions of all consumers, sorted by consumer and time.
    fn partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Vec<Partition>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Compares a consumer's partitions with its record, without taking a lock.
    fn coverage(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<Coverage>> + Send {
        ready(Ok(Coverage::default()))
    }

    /// Waits briefly for the transactions that have read partitioned claims. Returns `false` if one is still open.
    fn wait_for_readers(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        ready(Ok(true))
    }

    /// Creates some of the missing partitions, and returns how many. Call it until it returns zero.
    fn create_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
        _ahead: Duration,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send {
        ready(Ok(0))
    }

    /// Indexes the ids in the partitions that a consumer has moved past, so that new claims do not pay for searches.
    fn index_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Drops the oldest partition if it ends by `cutoff`, and returns its estimated number of rows. Call it
    /// until it returns `None`.
    fn drop_partition(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _expiry: &Expiry,
        _cutoff: SystemTime,
    ) -> impl Future<Output = sqlx::Result<Option<u64>>> + Send {
        ready(Ok(None))
    }
}
