//! Opens the dead letters of a database.

use std::fmt;
use std::sync::Arc;

use inbox_core::Tables;
use sqlx::Pool;

use crate::admin::access::Access;
use crate::admin::error::OperatorError;
use crate::db::InboxDatabase;

/// The dead letters of an inbox: to look at, to replay and to discard.
///
/// Clones share the pool. What to do with a dead letter is described [here](crate::dead_letters).
pub struct DeadLetters<Db: InboxDatabase> {
    pub(in crate::admin) access: Arc<Access<Db>>,
}

impl<Db: InboxDatabase> Clone for DeadLetters<Db> {
    fn clone(&self) -> Self {
        Self {
            access: Arc::clone(&self.access),
        }
    }
}

impl<Db: InboxDatabase> fmt::Debug for DeadLetters<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetters").finish_non_exhaustive()
    }
}

impl<Db: InboxDatabase> DeadLetters<Db> {
    /// Finds the tables as the start of an inbox does. The pool needs one connection, to the database itself or through
    /// a pooler in session mode.
    ///
    /// # Errors
    ///
    /// [`OperatorError::Unusable`] names the tables that are missing or older than this version, and what else keeps
    /// an inbox from starting on this database, as a pooler that gives each transaction another session.
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, OperatorError> {
        let access = Arc::new(Access::open(pool, tables, false).await?);
        Ok(Self { access })
    }

    /// Like [`open`](Self::open), through a pooler that gives each transaction another session of the server. Pooler and
    /// pool need what [`behind_transaction_pooler`](crate::InboxBuilder::behind_transaction_pooler) says.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open), and when there is no such pooler, or it is not set up like that.
    pub async fn open_behind_transaction_pooler(
        pool: Pool<Db>,
        tables: &Tables,
    ) -> Result<Self, OperatorError> {
        let access = Arc::new(Access::open(pool, tables, true).await?);
        Ok(Self { access })
    }
}
