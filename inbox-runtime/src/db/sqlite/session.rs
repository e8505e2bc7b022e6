//! Sessions on SQLite. After a transaction that may have changed the connection, temporary objects are dropped. Any
//! other change closes the connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::{Database, Sqlite, SqliteConnection, SqlitePool};
use sqlx_core::transaction::TransactionManager as _;

use super::baseline::Baseline;
use super::dialect::Statements;
use crate::db::driver::{begin_counted, one_row, run, unwind_to};
use crate::db::session::{Sessions, TransactionOptions};

/// The number of virtual machine instructions between checks for an interrupt, which is a few microseconds.
const PROGRESS_STEP: i32 = 1000;

/// The savepoint that exists as long as the inbox's transaction does.
pub(super) const FENCE: &str = "inbox_fence";

#[derive(Debug)]
pub(crate) struct State {
    /// The commit hook turns a commit into a rollback unless this is set.
    may_commit: Arc<AtomicBool>,
    /// The progress handler aborts the running statement when this is set.
    is_interrupted: Arc<AtomicBool>,
    baseline: Baseline,
    /// The pool's own `busy_timeout`.
    busy_timeout: Duration,
    is_dirty: bool,
    is_spent: bool,
    /// The schema version that the driver's statements were prepared for, if it is known.
    pub(super) schema_version: Option<i64>,
    pub(super) sent_commit: bool,
}

impl State {
    pub(super) async fn set_hooks(&self, conn: &mut SqliteConnection) -> sqlx::Result<()> {
        let may_commit = Arc::clone(&self.may_commit);
        let is_interrupted = Arc::clone(&self.is_interrupted);
        let mut handle = conn.lock_handle().await?;
        handle.set_commit_hook(move || may_commit.load(Ordering::Acquire));
        handle.set_progress_handler(PROGRESS_STEP, move || {
            !is_interrupted.load(Ordering::Acquire)
        });
        Ok(())
    }

    /// Lets `work` commit. If this future is dropped, the session is dropped too.
    async fn allowing_commits<T>(&self, work: impl Future<Output = T>) -> T {
        self.may_commit.store(true, Ordering::Release);
        let response = work.await;
        self.may_commit.store(false, Ordering::Release);
        response
    }
}

impl Sessions for Sqlite {
    type State = State;

    async fn prepare(
        conn: &mut SqliteConnection,
        statements: &Statements,
        _pool: &SqlitePool,
    ) -> sqlx::Result<State> {
        let state = State {
            may_commit: Arc::default(),
            is_interrupted: Arc::default(),
            busy_timeout: replace_busy_timeout(conn, statements.claim_timeout).await?,
            baseline: Baseline::read(conn).await?,
            is_dirty: false,
            is_spent: false,
            schema_version: None,
            sent_commit: false,
        };
        state.set_hooks(conn).await?;
        Ok(state)
    }

    async fn reset(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        Self::roll_back(conn, statements, state).await?;
        replace_busy_timeout(conn, state.busy_timeout).await?;
        let mut handle = conn.lock_handle().await?;
        handle.remove_commit_hook();
        handle.remove_progress_handler();
        Ok(())
    }

    // Never call this inside a transaction, because a rollback would restore the dropped objects.
    async fn clean_up(
        conn: &mut SqliteConnection,
        _statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        if std::mem::take(&mut state.is_dirty) {
            // A handler may have replaced the progress handler with its own.
            state.set_hooks(conn).await?;
            let restored = state.allowing_commits(state.baseline.restore(conn)).await;
            state.is_spent = !matches!(restored, Ok(true));
        }
        if state.is_spent {
            return Err(sqlx::Error::Protocol(
                "a handler changed the settings or databases of its session (PRAGMA, ATTACH), or the pool's own \
                 temporary objects"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn begin_text(_statements: &Statements, options: &TransactionOptions) -> String {
        // IMMEDIATE, because a reader that starts to write can fail with SQLITE_BUSY_SNAPSHOT, which waiting cannot
        // fix.
        format!(
            "PRAGMA busy_timeout = {}; BEGIN IMMEDIATE; SAVEPOINT {FENCE}",
            options.claim_timeout.as_millis()
        )
    }

    async fn begin(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
        begin: &str,
    ) -> sqlx::Result<()> {
        Self::clean_up(conn, statements, state).await?;
        // A handler can change the pool's temporary objects without using the word "temp", which would go unnoticed.
        state.is_dirty = state.baseline.has_temporary_objects();
        begin_counted::<Self>(conn, begin).await
    }

    async fn commit(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        let commit = <Self as Database>::TransactionManager::commit(conn);
        state.allowing_commits(commit).await?;
        // The commit has succeeded either way. If the cleanup fails, `is_spent` gives the next message a new session.
        let _ = Self::clean_up(conn, statements, state).await;
        Ok(())
    }

    async fn roll_back(
        conn: &mut SqliteConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        unwind_to::<Self>(conn, 0).await?;
        Self::clean_up(conn, statements, state).await
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        state.is_interrupted.store(true, Ordering::Release);
        None
    }

    fn mark_dirty(state: &mut State) {
        state.is_dirty = true;
    }

    fn is_spent(state: &State) -> bool {
        state.is_spent
    }
}

/// Sets how long the connection waits for the file, and returns the previous value.
pub(super) async fn replace_busy_timeout(
    conn: &mut SqliteConnection,
    timeout: Duration,
) -> sqlx::Result<Duration> {
    let previous = one_row::<Sqlite>(conn, "PRAGMA busy_timeout").await?;
    let set = format!("PRAGMA busy_timeout = {}", timeout.as_millis());
    run::<Sqlite>(conn, set).await?;
    previous.integer(0).map(Duration::from_millis)
}
