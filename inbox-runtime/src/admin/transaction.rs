//! How `Admin` uses connections: reads, and transactions that are retried after a conflict.
//!
//! The callbacks take an unused second parameter, whose type tells the compiler that their borrows outlive the returned
//! future.

use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::__internal::ErrorClass;
use tokio::time::{Instant, sleep};

use super::handle::CLAIM_TIMEOUT;
use super::{Admin, AdminError};
use crate::backoff;
use crate::connection::{STATEMENT_LIMIT, read, release, reuse_or_open, rolled_back, with_timeout};
use crate::db::{InboxDatabase, Session, StoredRows};

/// The pause between the batches of a bulk action, which lets workers write to a SQLite file.
pub(super) const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// How long a COMMIT may take before its outcome counts as unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum number of tries for a transaction that conflicts with another one.
const MIN_TRIES: u32 = 3;

impl<Db: InboxDatabase> Admin<Db> {
    pub(super) fn statements(&self) -> &Db::Statements {
        self.session_config.statements()
    }

    /// Runs queries that change nothing.
    pub(super) async fn read<'a, T>(
        &'a self,
        queries: impl for<'c> FnOnce(
            &'c mut Db::Connection,
            &'c &'a Db::Statements,
        ) -> BoxFuture<'c, sqlx::Result<T>>,
    ) -> Result<T, AdminError> {
        Ok(self
            .pool
            .with(|pool| read(pool, self.statements(), queries))
            .await?)
    }

    /// Runs queries on the table of stored messages.
    pub(super) async fn read_messages<'a, T>(
        &'a self,
        queries: impl for<'c> FnOnce(
            &'c mut StoredRows<'c, Db>,
            &'c &'a (),
        ) -> BoxFuture<'c, sqlx::Result<T>>
        + Send
        + 'a,
    ) -> Result<T, AdminError> {
        self.read(|conn, statements| {
            Box::pin(async move { queries(&mut StoredRows::new(conn, *statements), &&()).await })
        })
        .await
    }

    /// Runs `statements` between BEGIN and COMMIT. `subject` names their target in errors.
    pub(super) async fn write<'a, T: Send>(
        &'a self,
        subject: &'a str,
        statements: impl for<'s> Fn(&'s mut Session<Db>, &'s &'a ()) -> BoxFuture<'s, sqlx::Result<T>>
        + Sync
        + 'a,
    ) -> Result<T, AdminError> {
        let statements = &statements;
        self.with_session(subject, |session, _| {
            Box::pin(async move {
                self.begin(session).await?;
                let result =
                    with_timeout(STATEMENT_LIMIT, "the change", statements(session, &&())).await?;
                commit(session, subject).await?;
                Ok(result)
            })
        })
        .await
    }

    /// Runs `transaction`, which issues its own BEGIN and COMMIT. Rolls back if it leaves the transaction open.
    pub(super) async fn with_session<'a, T>(
        &'a self,
        subject: &str,
        transaction: impl for<'s> Fn(
            &'s mut Session<Db>,
            &'s &'a (),
        ) -> BoxFuture<'s, Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        let retrying = self.pool.with(|pool| async move {
            let started = Instant::now();
            let mut kept = None;
            let mut tries = 0;
            let result = loop {
                let mut session = reuse_or_open(&mut kept, pool, &self.session_config).await?;
                let result = transaction(&mut session, &&()).await;
                kept = rolled_back(session).await;
                let source = match result {
                    Err(AdminError::Database(error))
                        if Db::classify(&error) == ErrorClass::Transient =>
                    {
                        Some(error)
                    }
                    Err(AdminError::Busy { source, .. }) => source,
                    result => break result,
                };
                tries += 1;
                // When a claim is withdrawn, InnoDB fails all but one of its waiters with a deadlock. Waiting in line
                // can therefore take any number of tries, and gets as much time as waiting for a lock.
                if tries >= MIN_TRIES && started.elapsed() >= CLAIM_TIMEOUT {
                    break Err(AdminError::busy(subject, source));
                }
                sleep(backoff::conflict(tries)).await;
            };
            release(kept).await;
            result
        });
        retrying.await
    }

    pub(super) async fn begin(&self, session: &mut Session<Db>) -> sqlx::Result<()> {
        with_timeout(STATEMENT_LIMIT, "BEGIN", session.begin(&self.begin)).await
    }
}

pub(super) async fn commit<Db: InboxDatabase>(
    session: &mut Session<Db>,
    subject: &str,
) -> Result<(), AdminError> {
    let result = with_timeout(COMMIT_TIMEOUT, "COMMIT", session.commit()).await;
    result.map_err(|source| match Db::is_known_rollback(&source) {
        true => source.into(),
        false => AdminError::CommitInDoubt {
            subject: subject.to_owned(),
            source,
        },
    })
}
