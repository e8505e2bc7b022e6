//! Opens the stored messages of a database.

use std::fmt;

use inbox_core::Tables;
use sqlx::Pool;

use crate::admin::access::Access;
use crate::admin::dead_letters::DeadLetters;
use crate::admin::error::OperatorError;
use crate::db::InboxDatabase;

/// The stored messages of an inbox: to resume or skip where an aggregate is stopped, and to replay.
///
/// Clones share the pool. When to do what is described [here](crate::stored).
pub struct StoredMessages<Db: InboxDatabase> {
    pub(in crate::admin) dead_letters: DeadLetters<Db>,
}

impl<Db: InboxDatabase> StoredMessages<Db> {
    /// Finds the tables as the start of an inbox does. The pool needs one connection.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open`].
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, OperatorError> {
        let dead_letters = DeadLetters::open(pool, tables).await?;
        Ok(Self { dead_letters })
    }

    /// Like [`open`](Self::open), through a pooler that gives each transaction another session of the server.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open_behind_transaction_pooler`].
    pub async fn open_behind_transaction_pooler(
        pool: Pool<Db>,
        tables: &Tables,
    ) -> Result<Self, OperatorError> {
        let dead_letters = DeadLetters::open_behind_transaction_pooler(pool, tables).await?;
        Ok(Self { dead_letters })
    }

    /// The dead letters of the same inbox.
    #[must_use]
    pub const fn dead_letters(&self) -> &DeadLetters<Db> {
        &self.dead_letters
    }

    pub(super) fn access(&self) -> &Access<Db> {
        &self.dead_letters.access
    }
}

impl<Db: InboxDatabase> Clone for StoredMessages<Db> {
    fn clone(&self) -> Self {
        let dead_letters = self.dead_letters.clone();
        Self { dead_letters }
    }
}

impl<Db: InboxDatabase> fmt::Debug for StoredMessages<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredMessages").finish_non_exhaustive()
    }
}
