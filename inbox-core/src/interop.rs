//! Lets code that was written for plain sqlx run in a handler's transaction.

use std::future::{Ready, ready};
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};

use futures_core::future::BoxFuture;
use sqlx::{Acquire, Transaction};

use crate::database::Database;
use crate::driver;
use crate::tx::{CommitBelongsToTheRuntime, Tx};

impl<Db: Database> Tx<Db> {
    /// Borrows this transaction as sqlx's [`Transaction`], for a function that takes `&mut Transaction<'_, Db>`.
    ///
    /// It is the same transaction, so there is nothing to commit. Messages that the function
    /// [publishes](crate::outbox::Publish) are treated like the handler's own.
    ///
    /// This takes two round trips, because sqlx creates a `Transaction` only together with a savepoint, which is
    /// released immediately. Keep the result in a variable to call several functions. Functions that take
    /// `impl Acquire`, `impl Executor` or a connection accept `&mut *tx` directly.
    ///
    /// The inbox does not see the statements that run through `Transaction`, `Acquire` or the connection. The test kit
    /// therefore cannot make them fail, and reports them as unchecked.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is lost or the transaction is aborted.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. See [`Tx::savepoint`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use sqlx::{Postgres, Transaction};
    /// async fn save(tx: &mut Transaction<'_, Postgres>, cents: i64) -> sqlx::Result<()> {
    ///     sqlx::query("INSERT INTO charges (cents) VALUES ($1)").bind(cents).execute(&mut **tx).await?;
    ///     Ok(())
    /// }
    ///
    /// # async fn example(tx: &mut inbox_core::Tx<Postgres>) -> sqlx::Result<()> {
    /// save(&mut *tx.as_sqlx().await?, 4200).await?;
    /// # Ok(()) }
    /// ```
    #[track_caller] // For the test kit's report. It has no effect on an `async fn`.
    pub fn as_sqlx(&mut self) -> impl Future<Output = Result<SqlxTx<'_, Db>, sqlx::Error>> {
        self.start_statement();
        let beginning = Transaction::begin(self.borrow_connection(), None);
        async {
            // Not dropped even if this future is, for the reason that `Savepoint::release` gives.
            let mut transaction = ManuallyDrop::new(beginning.await?);
            driver::commit::<Db>(&mut transaction).await?;
            Ok(SqlxTx(transaction))
        }
    }

    /// Not available: it hides sqlx's `begin`, whose changes are silently lost without a `commit`.
    #[doc(hidden)]
    pub fn begin(&mut self) -> Ready<sqlx::Result<Transaction<'_, Db>>>
    where
        Self: TransactionIsAlreadyOpen,
    {
        ready(Err(sqlx::Error::BeginFailed))
    }
}

/// `begin` creates a savepoint, as it does in sqlx's own transactions. On PostgreSQL, it takes a second round trip, so
/// that the inbox notices if a timeout interrupts the `commit`.
impl<'t, Db: Database> Acquire<'t> for &'t mut Tx<Db> {
    type Database = Db;
    type Connection = &'t mut Db::Connection;

    #[track_caller]
    fn acquire(self) -> BoxFuture<'t, sqlx::Result<Self::Connection>> {
        self.start_statement();
        Box::pin(ready(Ok(self.borrow_connection())))
    }

    #[track_caller]
    fn begin(self) -> BoxFuture<'t, sqlx::Result<Transaction<'t, Db>>> {
        self.start_statement();
        self.borrow_connection();
        Box::pin(async move {
            let mut transaction = Transaction::begin(&mut *self.conn, None).await?;
            Db::guard_nested(&mut transaction, &mut self.nested).await?;
            Ok(transaction)
        })
    }
}

/// A handler's transaction that dereferences to sqlx's [`Transaction`]. See [`Tx::as_sqlx`] for an example.
// Dropping the `Transaction` would roll back. It only holds a reference, so nothing leaks.
#[derive(Debug)]
pub struct SqlxTx<'t, Db: Database>(ManuallyDrop<Transaction<'t, Db>>);

impl<Db: Database> SqlxTx<'_, Db> {
    /// Not available: the inbox commits.
    #[doc(hidden)]
    pub fn commit(&self) -> Ready<sqlx::Result<()>>
    where
        Self: CommitBelongsToTheRuntime,
    {
        ready(Ok(()))
    }

    /// Not available, like [`Tx::begin`].
    #[doc(hidden)]
    pub fn begin(&mut self) -> Ready<sqlx::Result<Transaction<'_, Db>>>
    where
        Self: TransactionIsAlreadyOpen,
    {
        ready(Err(sqlx::Error::BeginFailed))
    }
}

impl<'t, Db: Database> Deref for SqlxTx<'t, Db> {
    type Target = Transaction<'t, Db>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<Db: Database> DerefMut for SqlxTx<'_, Db> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// Never implemented, so that calling `begin` gives a helpful compile error.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the handler's transaction is already open",
    label = "a nested transaction would lose its changes unless it is committed",
    note = "to call a function that takes `&mut Transaction`, pass `&mut *tx.as_sqlx().await?`",
    note = "to roll back a part of the handler's work, use `tx.savepoint()`"
)]
pub trait TransactionIsAlreadyOpen {}
