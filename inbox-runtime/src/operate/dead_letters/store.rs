//! Opens the dead letters of a database.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{
    InboxDatabase, Inspection, Isolation, Layout, Requisites, Severity, Tables, TransactionOptions,
};
use sqlx::Pool;

use super::error::DeadLetterError;
use crate::connection::ClosedUnlessDone;

/// How long a change waits for a copy of the message that is in flight.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// When the server ends a transaction whose client is gone.
const IDLE_LIMIT: Duration = Duration::from_secs(30);

/// The dead letters of an inbox: to look at, to replay and to discard.
///
/// Clones share the pool. What to do with a dead letter is described [here](crate::dead_letters).
pub struct DeadLetters<Db: InboxDatabase> {
    pub(super) pool: Pool<Db>,
    pub(super) layout: Arc<Layout<Db>>,
    /// The SQL that begins a transaction.
    pub(super) begin: Arc<str>,
    pub(super) behind_pooler: bool,
}

impl<Db: InboxDatabase> Clone for DeadLetters<Db> {
    fn clone(&self) -> Self {
        Self {
            pool: self.pool.clone(),
            layout: Arc::clone(&self.layout),
            begin: Arc::clone(&self.begin),
            behind_pooler: self.behind_pooler,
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
    /// [`DeadLetterError::Unusable`] names the tables that are missing or older than this version, and what else keeps
    /// an inbox from starting on this database, as a pooler that gives each transaction another session.
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, DeadLetterError> {
        Self::open_with(pool, tables, false).await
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
    ) -> Result<Self, DeadLetterError> {
        Self::open_with(pool, tables, true).await
    }

    async fn open_with(
        pool: Pool<Db>,
        tables: &Tables,
        behind_pooler: bool,
    ) -> Result<Self, DeadLetterError> {
        tables.check()?;
        let requisites = Requisites {
            claim_timeout: CLAIM_TIMEOUT,
            longest_handler: Duration::ZERO,
            behind_pooler,
        };
        let mut conn = ClosedUnlessDone::new(pool.acquire().await?);
        let inspected = Db::inspect(&mut conn.conn, tables, &requisites).await;
        conn.is_done = inspected.is_ok();
        let Inspection {
            findings,
            statements,
            ..
        } = match inspected {
            // The connections are not what the configuration says.
            Err(sqlx::Error::Configuration(problem)) => {
                return Err(DeadLetterError::Unusable {
                    problems: vec![problem.to_string()],
                });
            }
            inspected => inspected?,
        };
        let problems: Vec<String> = findings
            .into_iter()
            .filter(|finding| finding.severity == Severity::Problem)
            .map(|finding| finding.text)
            .collect();
        if !problems.is_empty() {
            return Err(DeadLetterError::Unusable { problems });
        }
        let layout = Layout::<Db>::new(statements);
        let begin = layout.begin_text(&TransactionOptions {
            isolation: Isolation::ReadCommitted,
            claim_timeout: CLAIM_TIMEOUT,
            idle_limit: IDLE_LIMIT,
        });
        Ok(Self {
            pool,
            layout: Arc::new(layout),
            begin,
            behind_pooler,
        })
    }

    pub(super) fn statements(&self) -> &Db::Statements {
        self.layout.statements()
    }
}
