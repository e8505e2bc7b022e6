//! What the relay has not sent: to look at, to retry, to redirect and to discard.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::OperatorError> {
//! use inbox_runtime::Tables;
//! use inbox_runtime::outbox::{Outbox, OutboxState};
//!
//! let outbox = Outbox::open(pool, &Tables::default()).await?;
//! for entry in outbox.list(OutboxState::Dead, 0, 100).await? {
//!     println!("{} for {}: {:?}", entry.id, entry.destination, entry.failure);
//! }
//! // The missing queue was made.
//! outbox.retry_all("ada").await?;
//! # Ok(()) }
//! ```
//!
//! The [guide](crate::guide::outbox) says how messages get here.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

#[doc(inline)]
pub use crate::db::{OutboxEntry, OutboxSize, OutboxState};
use futures_util::future::BoxFuture;
#[doc(inline)]
pub use inbox_core::{CAUSATION_ID, Publishing};
use inbox_core::{Envelope, MAX_DESTINATION_BYTES, Tables};
use sqlx::Pool;

use super::access::{Access, check_name, check_text, commit, limited};
use super::error::{OperatorError, Subject};
use crate::connection::STATEMENT_LIMIT;
use crate::db::{InboxDatabase, OutboxRows};
pub use crate::model::RelayPolicy;

/// How many messages one transaction changes.
const AT_ONCE: u32 = 1000;

/// The outbox of a database. Clones share the pool.
pub struct Outbox<Db: InboxDatabase> {
    pub(super) access: Arc<Access<Db>>,
}

impl<Db: InboxDatabase> Outbox<Db> {
    /// Finds the tables as the start of an inbox does. The pool needs one connection.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open`](crate::dead_letters::DeadLetters::open).
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, OperatorError> {
        let access = Arc::new(Access::open(pool, tables, false).await?);
        Ok(Self { access })
    }

    /// Like [`open`](Self::open), through a pooler that gives each transaction another session of the server.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open_behind_transaction_pooler`](crate::dead_letters::DeadLetters::open_behind_transaction_pooler).
    pub async fn open_behind_transaction_pooler(
        pool: Pool<Db>,
        tables: &Tables,
    ) -> Result<Self, OperatorError> {
        let access = Arc::new(Access::open(pool, tables, true).await?);
        Ok(Self { access })
    }

    /// Counts what is not sent.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn size(&self) -> Result<OutboxSize, OperatorError> {
        self.read(|rows| Box::pin(rows.size())).await
    }

    /// At most `most` messages in a state, oldest first. `after` is 0, or the last [`id`](OutboxEntry::id) of the page before.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn list(
        &self,
        state: OutboxState,
        after: i64,
        most: u32,
    ) -> Result<Vec<OutboxEntry>, OperatorError> {
        self.read(move |rows| Box::pin(rows.list(state, after, most)))
            .await
    }

    /// A message with its headers and payload; `None` if it was discarded or purged.
    ///
    /// # Errors
    ///
    /// A database error, also for a row that somebody has made unreadable.
    pub async fn message(&self, id: i64) -> Result<Option<Envelope>, OperatorError> {
        self.read(move |rows| Box::pin(rows.message(id))).await
    }

    /// Lets a relay try a dead letter again with its next poll, and after it what has waited behind it. `by` says who did
    /// it, for the log (1 to 255 bytes).
    ///
    /// # Errors
    ///
    /// [`OperatorError::NotInOutbox`], or a database error.
    pub async fn retry(&self, id: i64, by: &str) -> Result<(), OperatorError> {
        let wanted = "dead letter";
        match self.retry_these(vec![id], by).await? {
            0 => Err(OperatorError::NotInOutbox { id, wanted }),
            _ => Ok(()),
        }
    }

    /// Like [`retry`](Self::retry), once for each dead letter. Returns how many they were.
    ///
    /// # Errors
    ///
    /// A database error. Those before it are retried.
    pub async fn retry_all(&self, by: &str) -> Result<usize, OperatorError> {
        check_name(by)?;
        let mut retried = 0;
        for ids in self
            .ids(OutboxState::Dead, |_| true)
            .await?
            .chunks(AT_ONCE as usize)
        {
            retried += self.retry_these(ids.to_vec(), by).await?;
        }
        Ok(retried)
    }

    /// Sends all unsent messages for the destination `from` to `to` instead, and returns how many they are.
    ///
    /// They keep their ids, and their places in the order of their keys; dead letters among them are tried again. One that is
    /// on its way may still go to `from`. Correct the code that writes `from` first. `by` says who did it, for the log (1 to
    /// 255 bytes).
    ///
    /// # Errors
    ///
    /// [`OperatorError::InvalidText`]; [`OperatorError::Busy`] if relays keep the outbox for too long; a database error. What
    /// was redirected stays so, and another call does the rest.
    pub async fn redirect(&self, from: &str, to: &str, by: &str) -> Result<u64, OperatorError> {
        check_name(by)?;
        check_text("the destination", to, MAX_DESTINATION_BYTES)?;
        let mut redirected = 0;
        for ids in self.unsent_for(from).await?.chunks(AT_ONCE as usize) {
            let redirecting = self.change(|rows| {
                let (ids, to) = (ids.to_vec(), to.to_owned());
                Box::pin(async move { rows.redirect(&ids, &to).await })
            });
            redirected += redirecting.await?;
        }
        tracing::info!(
            from,
            to,
            redirected,
            by,
            "messages of the outbox were redirected"
        );
        Ok(redirected)
    }

    /// Deletes a message that is not sent, so that those behind it go on. One that got no confirm may have arrived all
    /// the same. `by` says who did it, for the log (1 to 255 bytes).
    ///
    /// # Errors
    ///
    /// [`OperatorError::NotInOutbox`]; [`OperatorError::Busy`] if relays keep the outbox for too long; a database error.
    pub async fn discard(&self, id: i64, by: &str) -> Result<(), OperatorError> {
        check_name(by)?;
        if !self.change(move |rows| Box::pin(rows.discard(id))).await? {
            let wanted = "unsent message";
            return Err(OperatorError::NotInOutbox { id, wanted });
        }
        tracing::info!(outbox_id = id, by, "a message of the outbox was discarded");
        Ok(())
    }

    /// Oldest first.
    pub(super) async fn unsent_for(&self, destination: &str) -> Result<Vec<i64>, OperatorError> {
        use OutboxState::{Dead, Delayed, Pending, Waiting};
        let mut ids = BTreeSet::new();
        // In the order in which a relay moves them, so that none slips through.
        for state in [Delayed, Pending, Waiting, Dead] {
            ids.extend(
                self.ids(state, |entry| entry.destination == destination)
                    .await?,
            );
        }
        Ok(Vec::from_iter(ids))
    }

    async fn ids(
        &self,
        state: OutboxState,
        is_wanted: impl Fn(&OutboxEntry) -> bool,
    ) -> Result<Vec<i64>, OperatorError> {
        let (mut after, mut ids) = (0, Vec::new());
        loop {
            let page = self.list(state, after, AT_ONCE).await?;
            let Some(last) = page.last() else {
                return Ok(ids);
            };
            after = last.id;
            ids.extend(
                page.iter()
                    .filter(|entry| is_wanted(entry))
                    .map(|entry| entry.id),
            );
        }
    }

    async fn retry_these(&self, ids: Vec<i64>, by: &str) -> Result<usize, OperatorError> {
        check_name(by)?;
        let retried = self
            .change(|rows| {
                let ids = ids.clone();
                Box::pin(async move { rows.retry(&ids).await })
            })
            .await?;
        tracing::info!(outbox_ids = ?ids, retried, by, "dead letters of the outbox are tried again");
        Ok(retried)
    }

    async fn read<T>(
        &self,
        query: impl for<'r> FnOnce(&'r mut OutboxRows<'r, Db>) -> BoxFuture<'r, sqlx::Result<T>> + Send,
    ) -> Result<T, OperatorError> {
        let reading = self.access.read(|conn, statements| {
            Box::pin(async move { query(&mut OutboxRows::new(conn, *statements)).await })
        });
        reading.await
    }

    async fn change<T: Send>(
        &self,
        change: impl for<'r> Fn(&'r mut OutboxRows<'r, Db>) -> BoxFuture<'r, sqlx::Result<T>> + Sync,
    ) -> Result<T, OperatorError> {
        let (access, change) = (&*self.access, &change);
        let changing = access.change(Subject::Outbox, |session, _| {
            Box::pin(async move {
                access.begin(session).await?;
                let changed =
                    limited(STATEMENT_LIMIT, "the change", change(&mut session.outbox())).await?;
                commit(session, Subject::Outbox).await?;
                Ok(changed)
            })
        });
        changing.await
    }
}

impl<Db: InboxDatabase> Clone for Outbox<Db> {
    fn clone(&self) -> Self {
        let access = Arc::clone(&self.access);
        Self { access }
    }
}

impl<Db: InboxDatabase> fmt::Debug for Outbox<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").finish_non_exhaustive()
    }
}
