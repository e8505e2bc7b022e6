//! Sessions on SQLite. Hooks on the connection notice a rollback, and reject every commit but the inbox's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::__internal::{WorkerTx, driver};
use sqlx::{Sqlite, SqliteConnection, SqlitePool};

use super::dialect::Statements;
use super::errors::{READONLY, result_code};
use crate::db::database::{Backend, Connecting};
use crate::db::driver::begin::Begin;
use crate::db::driver::query::{begin_counted, one_row, read_only, run, unwind_to};

/// The number of virtual machine instructions between checks for an interrupt, which is a few microseconds.
const PROGRESS_STEP: i32 = 1000;

#[derive(Debug)]
pub(crate) struct State {
    flags: Arc<Flags>,
    /// The pool's own `busy_timeout`.
    busy_timeout: Duration,
    /// The schema version that the driver's statements were prepared for, if it is known.
    pub(super) schema_version: Option<i64>,
    pub(super) sent_commit: bool,
}

/// The state that the hooks share with the session. They run on the driver's thread.
#[derive(Debug, Default)]
struct Flags {
    /// The commit hook turns a commit into a rollback unless this is set. It allows one commit.
    may_commit: AtomicBool,
    /// Whether any transaction was rolled back since the inbox's last BEGIN. This also forbids a commit.
    is_rolled_back: AtomicBool,
    /// The progress handler aborts the running statement when this is set.
    is_interrupted: AtomicBool,
}

impl State {
    async fn set_hooks(&self, conn: &mut SqliteConnection) -> sqlx::Result<()> {
        let mut handle = conn.lock_handle().await?;
        let flags = Arc::clone(&self.flags);
        handle.set_commit_hook(move || {
            flags.may_commit.swap(false, Ordering::AcqRel)
                && !flags.is_rolled_back.load(Ordering::Acquire)
        });
        let flags = Arc::clone(&self.flags);
        handle.set_rollback_hook(move || flags.is_rolled_back.store(true, Ordering::Release));
        let flags = Arc::clone(&self.flags);
        handle.set_progress_handler(PROGRESS_STEP, move || {
            !flags.is_interrupted.load(Ordering::Acquire)
        });
        Ok(())
    }

    pub(super) fn is_rolled_back(&self) -> bool {
        self.flags.is_rolled_back.load(Ordering::Acquire)
    }

    /// Withdraws the permission to commit. Returns `true` if it was given and not used.
    pub(super) fn revoke_commit(&self) -> bool {
        self.flags.may_commit.swap(false, Ordering::AcqRel)
    }
}

impl Connecting for Sqlite {
    type State = State;

    async fn prepare(
        mut tx: WorkerTx<Self>,
        statements: Arc<Statements>,
        _pool: &SqlitePool,
    ) -> sqlx::Result<Backend<Self>> {
        let conn = tx.conn();
        let state = State {
            flags: Arc::default(),
            busy_timeout: replace_busy_timeout(conn, Duration::ZERO).await?,
            schema_version: None,
            sent_commit: false,
        };
        // The relay sends before it begins a transaction, so it would repeat messages that it cannot mark as sent.
        // SQLite refuses a read-only connection before it asks for the lock, so this need not wait for other writers.
        let write = format!("DELETE FROM {} WHERE FALSE", statements.tables.locks);
        if let Err(error) = run::<Self>(conn, write).await
            && result_code(&error) == Some(READONLY)
        {
            return Err(read_only());
        }
        replace_busy_timeout(conn, statements.claim_timeout).await?;
        state.set_hooks(conn).await?;
        Ok(Backend {
            tx,
            statements,
            state,
        })
    }

    async fn reset(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        Self::roll_back(backend).await?;
        replace_busy_timeout(backend.tx.conn(), backend.state.busy_timeout).await?;
        let restore = format!("PRAGMA synchronous = {}", backend.statements.synchronous);
        run::<Self>(backend.tx.conn(), restore).await?;
        let mut handle = backend.tx.conn().lock_handle().await?;
        handle.remove_commit_hook();
        handle.remove_rollback_hook();
        handle.remove_progress_handler();
        Ok(())
    }

    async fn begin(backend: &mut Backend<Self>, begin: &Begin) -> sqlx::Result<()> {
        begin_at(backend, begin, backend.statements.durable).await
    }

    async fn begin_lease(backend: &mut Backend<Self>, begin: &Begin) -> sqlx::Result<()> {
        begin_at(backend, begin, backend.statements.synchronous).await
    }

    async fn commit(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        let (conn, state) = (backend.tx.conn(), &backend.state);
        // If this future is dropped, the session is dropped too.
        state.flags.may_commit.store(true, Ordering::Release);
        let committed = driver::commit::<Self>(conn).await;
        state.revoke_commit();
        committed
    }

    async fn roll_back(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        unwind_to::<Self>(backend.tx.conn(), 0).await
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        state.flags.is_interrupted.store(true, Ordering::Release);
        None
    }
}

async fn begin_at(
    backend: &mut Backend<Sqlite>,
    begin: &Begin,
    synchronous: i64,
) -> sqlx::Result<()> {
    // `synchronous` cannot change inside a transaction, so setting it here decides the durability of the commit.
    // IMMEDIATE, because a reader that starts to write can fail with SQLITE_BUSY_SNAPSHOT, which waiting cannot fix.
    let text = format!(
        "PRAGMA busy_timeout = {}; PRAGMA synchronous = {synchronous}; BEGIN IMMEDIATE",
        begin.lock_timeout.as_millis(),
    );
    begin_counted::<Sqlite>(backend.tx.conn(), text).await?;
    let flags = &backend.state.flags;
    flags.is_rolled_back.store(false, Ordering::Release);
    Ok(())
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
