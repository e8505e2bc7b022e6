//! The handler's side of a worker's connection.

use std::fmt;
use std::future::{Ready, ready};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::Pool;
use sqlx::pool::PoolConnection;
use sqlx_core::transaction::TransactionManager;

use crate::database::Database;
use crate::database::errors::ErrorClass;
use crate::fault::StatementFault;
use crate::message::{Envelope, Headers, MessageId};
use crate::outgoing::{Cause, Target};
use crate::tables::Tables;

/// The transaction that a handler works in: the claim of its message is already in it.
///
/// `&mut Tx<Db>` is an executor of sqlx and dereferences to the connection, so every statement of sqlx works
/// on it. It cannot be committed: the runtime commits when the handler returned `Ok(())`, and rolls back when
/// it returned `Err(..)`, panicked or took too long.
///
/// A unit test makes one with [`Tx::begin`]; it is rolled back when it is dropped.
pub struct Tx<Db: Database> {
    conn: PoolConnection<Db>,
    last_error: LastError,
    dirty: DirtyFlag,
    on_drop: OnDrop,
    pub(crate) target: Arc<Target>,
    /// The message in hand.
    pub(crate) cause: Option<Cause>,
    /// Whether the open transaction may have written to the outbox.
    pub(crate) has_published: bool,
    /// Only in tests.
    fault: Option<Arc<StatementFault>>,
}

/// What happens to the connection when the `Tx` goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnDrop {
    /// A unit test's: roll back and return it to the pool.
    RollBack,
    /// Its session is prepared for a worker, or in the middle of something. Never back to the pool.
    Close,
    /// A worker's, reset.
    Return,
}

impl<Db: Database> Tx<Db> {
    /// Begins a transaction on a connection of `pool`, for calling a handler in a unit test.
    ///
    /// There is no claim in it, and it is rolled back on drop. Dropping this future closes the connection.
    ///
    /// # Errors
    ///
    /// What the pool or the database answers.
    pub async fn begin(pool: &Pool<Db>) -> Result<Self, sqlx::Error> {
        let target = Arc::new(Target::new::<Db>(&Tables::default()));
        // Until BEGIN is answered, the driver knows of nothing to roll back.
        let mut tx = Self::new(pool.acquire().await?, OnDrop::Close, target);
        Db::TransactionManager::begin(&mut tx.conn, None).await?;
        tx.on_drop = OnDrop::RollBack;
        Ok(tx)
    }

    /// Begins a savepoint: what is done through it can be rolled back alone.
    ///
    /// ```no_run
    /// # async fn example(tx: &mut inbox_core::Tx<sqlx::Postgres>) -> Result<(), sqlx::Error> {
    /// let mut attempt = tx.savepoint().await?;
    /// match sqlx::query("INSERT INTO receipts (id) VALUES (1)").execute(&mut *attempt).await {
    ///     Ok(_) => attempt.release().await?,
    ///     Err(_) => attempt.rollback().await?,
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// What the database answers.
    pub async fn savepoint(&mut self) -> Result<Savepoint<'_, Db>, sqlx::Error> {
        Db::TransactionManager::begin(&mut self.conn, None).await?;
        Ok(Savepoint {
            tx: self,
            open: true,
        })
    }

    /// Not available: the runtime commits.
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
            last_error: LastError::default(),
            dirty: DirtyFlag::default(),
            on_drop,
            target,
            cause: None,
            has_published: false,
            fault: None,
        }
    }

    /// Whether something ran since the last call that may have changed the session itself.
    pub(crate) fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.dirty.0)
    }

    /// The fault by which a test fails the next statement. In a savepoint a handler may carry on after an error.
    pub(crate) fn due_fault(&self) -> Option<Arc<StatementFault>> {
        let is_outermost = || Db::TransactionManager::get_transaction_depth(&self.conn) <= 1;
        let fault = self.fault.as_ref();
        fault
            .filter(|fault| is_outermost() && fault.is_due())
            .cloned()
    }

    /// Fails a statement without running it.
    pub(crate) fn inject(&mut self, fault: &StatementFault, statement: &str) -> sqlx::Error {
        let error = fault.inject(statement);
        self.last_error.note::<Db>(&error);
        error
    }

    /// Forgets the last error, and lends the executor what it needs for a statement.
    pub(crate) fn start_statement(
        &mut self,
    ) -> (&mut Db::Connection, &mut LastError, &mut DirtyFlag) {
        self.last_error.0 = None;
        (&mut self.conn, &mut self.last_error, &mut self.dirty)
    }
}

impl<Db: Database> Drop for Tx<Db> {
    fn drop(&mut self) {
        match self.on_drop {
            OnDrop::RollBack => {
                // Once per level: savepoints can be open that were forgotten. Counted first, because not every
                // driver counts down at once.
                for _ in 0..Db::TransactionManager::get_transaction_depth(&self.conn) {
                    Db::TransactionManager::start_rollback(&mut self.conn);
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
    fn deref_mut(&mut self) -> &mut Self::Target {
        // What runs on the connection itself is not seen.
        self.dirty.0 = true;
        &mut self.conn
    }
}

impl<Db: Database> fmt::Debug for Tx<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx")
            .field("database", &Db::NAME)
            .finish_non_exhaustive()
    }
}

/// The runtime's handle to a [`Tx`], with the operations that a handler must not use.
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

    /// Returns the connection without marking the session as dirty.
    pub fn conn(&mut self) -> &mut Db::Connection {
        &mut self.0.conn
    }

    /// Returns `true` if a handler may have changed the session since the last call.
    pub fn take_dirty(&mut self) -> bool {
        self.0.take_dirty()
    }

    /// Returns the class and text of the error of the handler's last statement, if it failed.
    #[must_use]
    pub const fn last_error(&self) -> Option<&(ErrorClass, String)> {
        self.0.last_error.0.as_ref()
    }

    /// Clears [`last_error`](Self::last_error).
    pub fn forget_error(&mut self) {
        self.0.last_error.0 = None;
    }

    /// Sets the message being handled and its trace headers, which published messages inherit from.
    pub fn set_cause(&mut self, message: Option<(&MessageId, &Envelope, &Headers)>) {
        self.0.cause = message.map(|(id, envelope, trace)| Cause::new(id, envelope, trace));
    }

    /// Returns `true` if the open transaction may have written to the outbox.
    #[must_use]
    pub const fn has_published(&self) -> bool {
        self.0.has_published
    }

    /// Clears what was recorded about the previous transaction.
    pub fn forget_transaction(&mut self) {
        self.forget_error();
        self.0.has_published = false;
    }
}

/// The error of the last statement that went through [`Tx`] as an executor.
///
/// Wrappers such as `anyhow::Error` can hide a database error so that it is found in no source chain; what a
/// failed handler's last statement answered is then known from here.
#[derive(Debug, Default)]
pub(crate) struct LastError(Option<(ErrorClass, String)>);

impl LastError {
    pub(crate) fn note<Db: Database>(&mut self, error: &sqlx::Error) {
        self.0 = Some((Db::classify(error), error.to_string()));
    }
}

/// Whether a handler may have changed what outlives its transaction: settings, databases, temporary tables.
#[derive(Debug, Default)]
pub(crate) struct DirtyFlag(bool);

impl DirtyFlag {
    /// Looks at a text that is about to run.
    #[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
    pub(crate) fn watch<Db: Database>(&mut self, text: &str) {
        self.0 |= Db::may_outlive_transaction(text);
    }
}

/// A savepoint in a handler's transaction; rolled back on drop unless it was released.
///
/// Dereferences to the [`Tx`], so `&mut *savepoint` is an executor.
pub struct Savepoint<'t, Db: Database> {
    tx: &'t mut Tx<Db>,
    open: bool,
}

impl<Db: Database> Savepoint<'_, Db> {
    /// Keeps what was done since the savepoint, as part of the handler's transaction.
    ///
    /// # Errors
    ///
    /// What the database answers.
    pub async fn release(mut self) -> Result<(), sqlx::Error> {
        Db::TransactionManager::commit(&mut self.tx.conn).await?;
        self.open = false;
        Ok(())
    }

    /// Undoes what was done since the savepoint.
    ///
    /// # Errors
    ///
    /// What the database answers.
    pub async fn rollback(mut self) -> Result<(), sqlx::Error> {
        Db::TransactionManager::rollback(&mut self.tx.conn).await?;
        self.open = false;
        Ok(())
    }
}

impl<Db: Database> Drop for Savepoint<'_, Db> {
    fn drop(&mut self) {
        if self.open {
            Db::TransactionManager::start_rollback(&mut self.tx.conn);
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

/// Implemented by nothing.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the inbox runtime commits this transaction, not the handler",
    label = "remove this call; return `Ok(())` to commit, `Err(..)` to roll back"
)]
pub trait CommitBelongsToTheRuntime {}

/// Implemented by nothing.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the inbox runtime ends this transaction, not the handler",
    label = "to roll back, return `Err(..)`"
)]
pub trait RollbackBelongsToTheRuntime {}
