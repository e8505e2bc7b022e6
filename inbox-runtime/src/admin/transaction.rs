//! How `Admin` uses connections: reads, and transactions that are retried after a conflict.
//!
//! The callbacks take an unused second parameter, whose type tells the compiler that their borrows outlive the returned
//! future.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use inbox_core::__internal::ErrorClass;
use sqlx::Pool;
use tokio::time::{Instant, sleep};

use super::handle::CLAIM_TIMEOUT;
use super::{Admin, AdminError, Role};
use crate::backoff;
use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::db::{InboxDatabase, OutboxRows, ReportRows, Session, SessionConfig, StoredRows};
use crate::task::timeout;

/// The pause between the batches of a bulk action, which lets workers write to a SQLite file.
pub(super) const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// How long a COMMIT may take before its outcome counts as unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum number of tries for a transaction that conflicts with another one.
const MIN_TRIES: u32 = 3;

/// A callback without its own type, so that the code around it is compiled once for each `T`.
type Callback<'a, Db, T> =
    Arc<dyn for<'s> Fn(&'s mut Session<Db>, &'s &'a ()) -> BoxFuture<'s, T> + Send + Sync + 'a>;

/// Declares a method like [`Admin::read`] for each table.
macro_rules! readers {
    ($($method:ident: $rows:ident,)*) => {$(
        pub(super) fn $method<'a, T: Send + 'a>(
            &'a self,
            queries: impl for<'c> FnOnce(&'c mut $rows<'c, Db>, &'c &'a ()) -> BoxFuture<'c, sqlx::Result<T>> + Send + 'a,
        ) -> impl Future<Output = Result<T, AdminError>> + Send + 'a {
            self.read(|conn, statements| {
                Box::pin(async move { queries(&mut $rows::new(conn, *statements), &&()).await })
            })
        }
    )*};
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    pub(super) fn statements(&self) -> &Db::Statements {
        self.session_config.statements()
    }

    /// Runs queries that change nothing.
    pub(super) fn read<'a, T: Send + 'a>(
        &'a self,
        queries: impl for<'c> FnOnce(
            &'c mut Db::Connection,
            &'c &'a Db::Statements,
        ) -> BoxFuture<'c, sqlx::Result<T>>
        + Send
        + 'a,
    ) -> impl Future<Output = Result<T, AdminError>> + Send + 'a {
        let reading = self
            .pool
            .with(|pool| read(pool, self.statements(), queries));
        reading.err_into()
    }

    readers! {
        read_messages: StoredRows,
        read_outbox: OutboxRows,
        read_reports: ReportRows,
    }

    /// Runs `statements` between BEGIN and COMMIT. `subject` names their target in errors.
    #[inline(never)] // See `precompiled`.
    pub(super) fn write<'a, T: Send + 'a>(
        &'a self,
        subject: &'a str,
        statements: impl for<'s> Fn(&'s mut Session<Db>, &'s &'a ()) -> BoxFuture<'s, sqlx::Result<T>>
        + Send
        + Sync
        + 'a,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        self.write_boxed(subject, Arc::new(statements))
    }

    fn write_boxed<'a, T: Send + 'a>(
        &'a self,
        subject: &'a str,
        statements: Callback<'a, Db, sqlx::Result<T>>,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        self.with_session(subject, move |session, _| {
            let statements = Arc::clone(&statements);
            Box::pin(async move {
                self.begin(session).await?;
                let result =
                    with_timeout(STATEMENT_LIMIT, "the change", statements(session, &&())).await?;
                commit(session, subject).await?;
                Ok(result)
            })
        })
    }

    /// Runs `transaction`, which issues its own BEGIN and COMMIT. Rolls back if it leaves the transaction open.
    #[inline(never)] // See `precompiled`.
    pub(super) fn with_session<'a, T: Send + 'a>(
        &'a self,
        subject: &'a str,
        transaction: impl for<'s> Fn(
            &'s mut Session<Db>,
            &'s &'a (),
        ) -> BoxFuture<'s, Result<T, AdminError>>
        + Send
        + Sync
        + 'a,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        self.with_session_boxed(subject, Arc::new(transaction))
    }

    fn with_session_boxed<'a, T: Send + 'a>(
        &'a self,
        subject: &'a str,
        transaction: Callback<'a, Db, Result<T, AdminError>>,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        Box::pin(async move {
            let mut kept = None;
            let result = self.retry(&mut kept, subject, transaction).await;
            self.release(kept).await;
            result
        })
    }

    /// Like [`with_session`](Self::with_session), but leaves the session in `kept` for the next transaction.
    #[inline(never)] // See `precompiled`.
    pub(super) fn with_kept_session<'a, T: Send + 'a>(
        &'a self,
        kept: &'a mut Option<Session<Db>>,
        subject: &'a str,
        transaction: impl for<'s> Fn(
            &'s mut Session<Db>,
            &'s &'a (),
        ) -> BoxFuture<'s, Result<T, AdminError>>
        + Send
        + Sync
        + 'a,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        self.retry(kept, subject, Arc::new(transaction))
    }

    fn retry<'k, 'a: 'k, T: Send + 'a>(
        &'a self,
        kept: &'k mut Option<Session<Db>>,
        subject: &'a str,
        transaction: Callback<'a, Db, Result<T, AdminError>>,
    ) -> BoxFuture<'k, Result<T, AdminError>> {
        let retrying = self.pool.with(move |pool| async move {
            let started = Instant::now();
            let mut tries = 0;
            loop {
                let mut session = reuse_or_open(kept, pool, &self.session_config).await?;
                let result = transaction(&mut session, &&()).await;
                *kept = rolled_back(session).await;
                let source = match result {
                    Err(AdminError::Database(error))
                        if Db::classify(&error) == ErrorClass::Transient =>
                    {
                        Some(error)
                    }
                    Err(AdminError::Busy { source, .. }) => source,
                    result => return result,
                };
                tries += 1;
                // When a claim is withdrawn, InnoDB fails all but one of its waiters with a deadlock. Waiting in line
                // can therefore take any number of tries, and gets as much time as waiting for a lock.
                if tries >= MIN_TRIES && started.elapsed() >= CLAIM_TIMEOUT {
                    return Err(AdminError::busy(subject, source));
                }
                sleep(backoff::conflict(tries)).await;
            }
        });
        retrying.boxed()
    }

    /// Returns a session's connection to the pool.
    pub(super) async fn release(&self, session: Option<Session<Db>>) {
        if let Some(session) = session {
            let _ = self
                .pool
                .with(|_| timeout(STATEMENT_LIMIT, session.release()))
                .await;
        }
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

/// Returns the session in `kept`, or opens a new one.
async fn reuse_or_open<Db: InboxDatabase>(
    kept: &mut Option<Session<Db>>,
    pool: &Pool<Db>,
    session_config: &Arc<SessionConfig<Db>>,
) -> sqlx::Result<Session<Db>> {
    if let Some(session) = kept.take() {
        return Ok(session);
    }
    let opening = Session::open(pool, Arc::clone(session_config));
    with_timeout(
        STATEMENT_LIMIT,
        "taking a connection from the pool",
        opening,
    )
    .await
}

/// Rolls back and returns the session. If the rollback fails, closes the session, which has the same effect.
async fn rolled_back<Db: InboxDatabase>(mut session: Session<Db>) -> Option<Session<Db>> {
    let result = with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await;
    result.is_ok().then_some(session)
}
