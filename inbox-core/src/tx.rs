//! The transaction that a handler receives.

use std::fmt;
use std::future::{Ready, ready};
use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::sync::Arc;

use sqlx::Pool;
use sqlx::pool::PoolConnection;

use crate::after_commit::AfterCommit;
use crate::database::Database;
use crate::database::errors::ErrorClass;
use crate::database::nested::Nested;
use crate::driver;
use crate::fault::{StatementFault, WatchedLoan};
use crate::message::ConsumerName;
use crate::outgoing::{Cause, HandlerOutbox, Published, RunningCall, Target};
use crate::tables::Tables;

/// The transaction in which a handler runs. It already contains the claim of the message.
///
/// `&mut Tx<Db>` is an sqlx executor, so pass `&mut *tx` to any query. It also implements `Acquire`, and dereferences
/// to the connection. For a function that takes sqlx's `Transaction`, use [`as_sqlx`](Self::as_sqlx).
///
/// A handler cannot commit the transaction. The inbox commits when the handler returns `Ok`, and rolls back when it
/// returns `Err`, panics or times out.
///
/// In a unit test, create a transaction with [`Tx::for_test`].
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO charges (cents) VALUES ($1)").bind(order.cents).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
pub struct Tx<Db: Database> {
    pub(crate) conn: PoolConnection<Db>,
    /// The driver's transaction depth outside any savepoint.
    base_depth: usize,
    pub(crate) nested: Nested,
    last_error: LastError,
    on_drop: OnDrop,
    pub(crate) outbox: Arc<HandlerOutbox>,
    after_commit: AfterCommit,
    /// The time zone and the date style of a direct connection, once a loan has read them.
    loan_defaults: Option<[String; 2]>,
    /// Set only in tests.
    fault: Option<Arc<StatementFault>>,
}

/// What happens to the connection when the `Tx` is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnDrop {
    /// Rolls back and returns it to the pool. Used in unit tests.
    RollBack,
    /// Closes it, because its session is configured for a worker or is in an unknown state.
    Close,
    /// Returns it to the pool, after the worker has reset it.
    Return,
}

impl<Db: Database> Tx<Db> {
    /// Begins a transaction on a connection from `pool`, for calling a handler in a unit test.
    ///
    /// The transaction contains no claim, and is rolled back when it is dropped.
    ///
    /// # Errors
    ///
    /// Returns an error if no connection can be acquired or the `BEGIN` statement fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the future is dropped after it acquired a connection, that connection is closed.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_core::Tx;
    /// # async fn charge(_: i64, _: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> { Ok(()) }
    /// # async fn example(pool: sqlx::PgPool, order: i64) -> sqlx::Result<()> {
    /// let mut tx = Tx::for_test(&pool).await?;
    /// charge(order, &mut tx).await?;
    /// # Ok(()) }
    /// ```
    pub async fn for_test(pool: &Pool<Db>) -> Result<Self, sqlx::Error> {
        let target = Arc::new(Target::new::<Db>(&Tables::default()));
        // Until BEGIN returns, the driver does not know that it has a transaction to roll back.
        let mut tx = Self::new(pool.acquire().await?, OnDrop::Close, target);
        driver::begin::<Db>(&mut tx.conn, None).await?;
        tx.on_drop = OnDrop::RollBack;
        Ok(tx)
    }

    /// Creates a savepoint, so that later statements can be rolled back without aborting the transaction.
    ///
    /// # Errors
    ///
    /// Returns an error if the `SAVEPOINT` statement fails.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. If the future is dropped, the inbox may have to roll the whole transaction back,
    /// which counts as a failed attempt.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
    /// let mut savepoint = tx.savepoint().await?;
    /// match sqlx::query("INSERT INTO receipts (id) VALUES (1)").execute(&mut *savepoint).await {
    ///     Ok(_) => savepoint.release().await?,
    ///     Err(sqlx::Error::Database(error)) if error.is_unique_violation() => savepoint.rollback().await?,
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn savepoint(&mut self) -> Result<Savepoint<'_, Db>, sqlx::Error> {
        if let Err(error) = driver::begin::<Db>(&mut self.conn, None).await {
            // sqlx now rolls back to the savepoint that it could not create. It may find an older one with that name,
            // which revives an aborted transaction without the changes in between. Giving up a spare level as well
            // makes the fence refuse the commit.
            if self.base_depth > 1 {
                driver::start_rollback::<Db>(&mut self.conn);
            }
            return Err(error);
        }
        let published = self.outbox.causes().mark();
        Ok(Savepoint {
            published,
            after_commit: self.after_commit.count(),
            tx: self,
            open: true,
        })
    }

    /// Runs `work` once this transaction is known to be committed, for example to update a cache or to send a push.
    ///
    /// It runs **at most once**: a crash after the commit loses it. For work that must happen, publish a
    /// local message instead. It never runs after a rollback, including that of a
    /// [savepoint](Self::savepoint) in which it was added, and so never in a transaction from [`Tx::for_test`].
    ///
    /// It runs in its own task, after the wait for any standbys, and without a connection. The message is acknowledged
    /// meanwhile. The futures of one transaction run in order, and those of different transactions concurrently. Each
    /// has the handler's timeout. A timeout or a panic is logged, and affects no message.
    ///
    /// While 1,000 futures of a handler are unfinished, that handler starts no further message. A shutdown waits for
    /// them for up to five seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # #[derive(Clone)] struct Cache;
    /// # impl Cache { async fn remove(&self, _: i64) {} }
    /// #[inbox_handler(consumer = "billing")]
    /// async fn close(account: i64, tx: &mut Tx<sqlx::Postgres>, State(cache): State<Cache>) -> sqlx::Result<()> {
    ///     sqlx::query("DELETE FROM accounts WHERE id = $1").bind(account).execute(&mut *tx).await?;
    ///     tx.after_commit(async move { cache.remove(account).await });
    ///     Ok(())
    /// }
    /// ```
    pub fn after_commit(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.after_commit.push(Box::pin(work));
    }

    /// Not available: the inbox commits.
    #[doc(hidden)]
    pub fn commit(&mut self) -> Ready<sqlx::Result<()>>
    where
        Self: CommitBelongsToTheRuntime,
    {
        ready(Ok(()))
    }

    /// Not available: return an error to roll back.
    #[doc(hidden)]
    pub fn rollback(&mut self) -> Ready<sqlx::Result<()>>
    where
        Self: RollbackBelongsToTheRuntime,
    {
        ready(Ok(()))
    }

    fn new(conn: PoolConnection<Db>, on_drop: OnDrop, target: Arc<Target>) -> Self {
        Self {
            conn,
            base_depth: 1,
            nested: Nested::default(),
            last_error: LastError::default(),
            on_drop,
            outbox: HandlerOutbox::new(target),
            after_commit: AfterCommit::default(),
            loan_defaults: None,
            fault: None,
        }
    }

    /// Returns the fault if a test wants the next statement to fail.
    pub(crate) fn due_fault(&self) -> Option<Arc<StatementFault>> {
        let fault = self.fault.as_ref()?;
        let is_in_savepoint = driver::depth::<Db>(&self.conn) > self.base_depth;
        fault.is_due(is_in_savepoint).then(|| Arc::clone(fault))
    }

    /// Lends the connection to the application. A test cannot see its statements, so it reports the caller instead.
    #[track_caller]
    pub(crate) fn borrow_connection(&mut self) -> &mut Db::Connection {
        if let Some(fault) = &self.fault {
            fault.record_borrower(Location::caller());
        }
        &mut self.conn
    }

    /// Fails a statement without running it.
    pub(crate) fn inject(&mut self, fault: &StatementFault, statement: &str) -> sqlx::Error {
        let error = fault.inject(statement);
        self.last_error.record::<Db>(&error);
        self.last_error.has_injected = true;
        error
    }

    /// Clears the last error, and returns the parts that the executor needs for a statement.
    pub(crate) fn start_statement(
        &mut self,
    ) -> (&mut Db::Connection, &mut LastError, Option<&StatementFault>) {
        self.last_error.error = None;
        (&mut self.conn, &mut self.last_error, self.fault.as_deref())
    }
}

impl<Db: Database> Drop for Tx<Db> {
    fn drop(&mut self) {
        match self.on_drop {
            OnDrop::RollBack => {
                // Roll back once per level, because leaked savepoints may still be open. Read the depth first, because
                // not every driver decrements it immediately.
                for _ in 0..driver::depth::<Db>(&self.conn) {
                    driver::start_rollback::<Db>(&mut self.conn);
                }
            }
            OnDrop::Close => self.conn.close_on_drop(),
            OnDrop::Return => {}
        }
    }
}

impl<Db: Database> Deref for Tx<Db> {
    type Target = Db::Connection;

    fn deref(&self) -> &Self::Target {
        &self.conn
    }
}

impl<Db: Database> DerefMut for Tx<Db> {
    #[track_caller]
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.borrow_connection()
    }
}

impl<Db: Database> fmt::Debug for Tx<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx")
            .field("database", &Db::NAME)
            .finish_non_exhaustive()
    }
}

/// Returns the connection for a loan's own housekeeping, which the test kit must not attribute to the handler.
pub fn unwatched<Db: Database>(tx: &mut Tx<Db>) -> &mut Db::Connection {
    &mut tx.conn
}

/// Returns the place where loans keep the server's defaults, for as long as the inbox keeps this connection.
pub const fn loan_defaults<Db: Database>(tx: &mut Tx<Db>) -> &mut Option<[String; 2]> {
    &mut tx.loan_defaults
}

/// Tells the test kit that a loan is open, until the result is dropped. Returns `None` outside the kit.
#[must_use]
pub fn watch_loan<Db: Database>(tx: &Tx<Db>) -> Option<WatchedLoan> {
    tx.fault.clone().map(WatchedLoan::new)
}

/// The inbox's handle to a [`Tx`], with the operations that a handler must not use.
#[derive(Debug)]
pub struct WorkerTx<Db: Database>(Tx<Db>);

impl<Db: Database> WorkerTx<Db> {
    /// Wraps a connection. Dropping it closes the connection, unless [`return_on_drop`](Self::return_on_drop) was called.
    #[must_use]
    pub fn new(
        conn: PoolConnection<Db>,
        target: Arc<Target>,
        fault: Option<Arc<StatementFault>>,
    ) -> Self {
        let mut tx = Tx::new(conn, OnDrop::Close, target);
        tx.fault = fault;
        Self(tx)
    }

    /// Lets the connection go back to the pool. Call this only after resetting the session.
    pub const fn return_on_drop(&mut self) {
        self.0.on_drop = OnDrop::Return;
    }

    /// Returns the transaction as a handler gets it.
    pub const fn for_handler(&mut self) -> &mut Tx<Db> {
        &mut self.0
    }

    /// Returns the connection.
    pub fn conn(&mut self) -> &mut Db::Connection {
        &mut self.0.conn
    }

    /// Makes the driver count one more level than later transactions have. A transaction must be open.
    ///
    /// # Errors
    ///
    /// Returns an error if the `SAVEPOINT` statement fails.
    pub async fn add_spare_level(&mut self) -> sqlx::Result<()> {
        driver::begin::<Db>(&mut self.0.conn, None).await?;
        self.0.base_depth += 1;
        Ok(())
    }

    /// Returns the driver's transaction depth outside any savepoint.
    #[must_use]
    pub const fn base_depth(&self) -> usize {
        self.0.base_depth
    }

    /// Returns the driver's current transaction depth.
    #[must_use]
    pub fn depth(&self) -> usize {
        driver::depth::<Db>(&self.0.conn)
    }

    /// Returns the class and text of the error of the handler's last statement, if it failed.
    #[must_use]
    pub const fn last_error(&self) -> Option<&(ErrorClass, String)> {
        self.0.last_error.error.as_ref()
    }

    /// Returns `true` if a statement of the open transaction met a conflict, even if the handler caught the error.
    #[must_use]
    pub const fn met_conflict(&self) -> bool {
        self.0.last_error.met_conflict
    }

    /// Sets the messages of the next handler call, from which published messages get their ids and metadata.
    pub fn set_causes(
        &mut self,
        consumer: &ConsumerName,
        is_batch: bool,
        causes: impl Iterator<Item = Cause>,
    ) {
        self.0.outbox.causes().reset(consumer, is_batch, causes);
    }

    /// Returns what the open transaction may have written to the outbox.
    #[must_use]
    pub fn published(&self) -> Published {
        self.0.outbox.published()
    }

    /// Removes the futures that wait for the open transaction's commit.
    pub fn take_after_commit(&mut self) -> AfterCommit {
        std::mem::take(&mut self.0.after_commit)
    }

    /// Returns how long an insert into the outbox has been running, or zero if none is.
    #[must_use]
    pub fn outbox_write_time(&self) -> std::time::Duration {
        self.0.outbox.write_time()
    }

    /// Makes sqlx transactions on this connection publish like the handler, until the result is dropped.
    pub fn start_call(&self) -> RunningCall {
        RunningCall::new(&*self.0.conn, Arc::clone(&self.0.outbox))
    }

    /// Tells the test kit that the open transaction is about to commit.
    pub fn reach_commit(&self) {
        if let Some(fault) = self
            .0
            .fault
            .as_ref()
            .filter(|_| self.0.last_error.has_injected)
        {
            fault.record_swallowed();
        }
    }

    /// Clears what was recorded about the previous transaction.
    pub fn forget_transaction(&mut self) {
        self.0.last_error = LastError::default();
        self.0.nested = Nested::default();
        self.0.outbox.forget_published();
        self.0.after_commit.truncate(0);
    }
}

#[cfg(feature = "postgres")]
impl WorkerTx<sqlx::Postgres> {
    /// Returns `true` if an interrupted nested transaction may have made sqlx undo earlier writes.
    ///
    /// # Errors
    ///
    /// Returns an error if it has to ask the server, and that statement fails.
    pub async fn has_interrupted_nested(&mut self) -> sqlx::Result<bool> {
        self.0.nested.is_interrupted(&mut self.0.conn).await
    }
}

/// The error of the last statement that used [`Tx`] as its executor.
///
/// A wrapper can hide a database error from the source chain. This copy lets the inbox
/// classify the failure anyway.
#[derive(Debug, Default)]
pub(crate) struct LastError {
    error: Option<(ErrorClass, String)>,
    /// Whether any statement of the open transaction failed because of another transaction.
    met_conflict: bool,
    /// Whether a test has made one of its statements fail.
    has_injected: bool,
}

impl LastError {
    pub(crate) fn record<Db: Database>(&mut self, error: &sqlx::Error) {
        let class = Db::classify(error);
        self.met_conflict |= class == ErrorClass::Transient;
        self.error = Some((class, error.to_string()));
    }
}

/// A savepoint in a handler's transaction, created by [`Tx::savepoint`].
///
/// It is rolled back when it is dropped, unless it was released. It dereferences to [`Tx`], so `&mut *savepoint` is an
/// sqlx executor.
///
/// # Examples
///
/// ```no_run
/// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>, order: i64) -> sqlx::Result<()> {
/// let mut savepoint = tx.savepoint().await?;
/// sqlx::query("INSERT INTO receipts (id) VALUES (1)").execute(&mut *savepoint).await?;
/// savepoint.release().await?;
/// # Ok(()) }
/// ```
pub struct Savepoint<'t, Db: Database> {
    tx: &'t mut Tx<Db>,
    open: bool,
    /// Marks the messages that were published before the savepoint.
    published: usize,
    /// The number of futures that waited for the commit before the savepoint.
    after_commit: usize,
}

impl<Db: Database> Savepoint<'_, Db> {
    /// Forgets what the transaction has noted since the savepoint.
    fn rewind(&mut self) {
        self.tx.outbox.causes().rewind(self.published);
        self.tx.after_commit.truncate(self.after_commit);
    }

    /// Releases the savepoint, and keeps its changes as part of the handler's transaction.
    ///
    /// # Errors
    ///
    /// Returns an error if the `RELEASE SAVEPOINT` statement fails.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. See [`Tx::savepoint`].
    pub async fn release(mut self) -> Result<(), sqlx::Error> {
        // If this future is dropped, the savepoint may be gone already. A rollback could then reach an older one with
        // the same name, and silently undo the changes in between. Without a rollback, the fence refuses the commit.
        self.open = false;
        let released = driver::commit::<Db>(&mut self.tx.conn).await;
        self.open = released.is_err();
        released
    }

    /// Rolls back all changes made since the savepoint.
    ///
    /// # Errors
    ///
    /// Returns an error if the `ROLLBACK TO SAVEPOINT` statement fails.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. See [`Tx::savepoint`].
    pub async fn rollback(mut self) -> Result<(), sqlx::Error> {
        driver::rollback::<Db>(&mut self.tx.conn).await?;
        self.rewind();
        self.open = false;
        Db::release_stale_savepoint(&mut self.tx.conn).await
    }
}

impl<Db: Database> Drop for Savepoint<'_, Db> {
    fn drop(&mut self) {
        if self.open {
            // A RELEASE cannot be queued, so this savepoint becomes stale.
            self.tx.nested.next_mark(driver::depth::<Db>(&self.tx.conn));
            driver::start_rollback::<Db>(&mut self.tx.conn);
            self.rewind();
        }
    }
}

impl<Db: Database> Deref for Savepoint<'_, Db> {
    type Target = Tx<Db>;

    fn deref(&self) -> &Tx<Db> {
        self.tx
    }
}

impl<Db: Database> DerefMut for Savepoint<'_, Db> {
    fn deref_mut(&mut self) -> &mut Tx<Db> {
        self.tx
    }
}

impl<Db: Database> fmt::Debug for Savepoint<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Savepoint")
            .field("open", &self.open)
            .finish_non_exhaustive()
    }
}

/// Never implemented, so that calling `commit` gives a helpful compile error.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the inbox runtime commits this transaction, not the handler",
    label = "remove this call; return `Ok(())` to commit, `Err(..)` to roll back"
)]
pub trait CommitBelongsToTheRuntime {}

/// Never implemented, so that calling `rollback` gives a helpful compile error.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the inbox runtime ends this transaction, not the handler",
    label = "to roll back, return `Err(..)`"
)]
pub trait RollbackBelongsToTheRuntime {}
