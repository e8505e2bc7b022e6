//! Sessions on PostgreSQL. Their state belongs to the application, except for `guard` and a worker's timeouts.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use inbox_core::__internal::{Isolation, WorkerTx, driver};
use sqlx::{PgPool, Postgres};

use super::dialect::{BEGIN_TO_READ, Statements};
use super::durability::commit;
use super::guards::explain_guard;
use super::interrupt::Interrupt;
use super::literals::text;
use super::pipeline::{Pipeline, State, str_at};
use super::prepared::Prepared;
use crate::db::database::{Backend, Connecting, Replicating as _};
use crate::db::driver::begin::Begin;
use crate::db::driver::dialect::Dialect as _;
use crate::db::driver::lock::locking;
use crate::db::driver::query::{begin_counted, check_depth, out_of_sync, unwind_to};

/// Divides by zero if an administrator has made the database read-only, so that tasks wait for a session as in an
/// outage. RAISE would be clearer, but loading PL/pgSQL costs a new session as much as several messages.
const UNLESS_FROZEN: &str = "SELECT 1 / (current_setting('transaction_read_only') = 'off')::int";

/// Returns how many more levels of transactions the driver counts than the server has.
///
/// If a nested `begin` fails or is dropped, sqlx rolls back one level too many. Without a spare level, it would send a
/// bare ROLLBACK, or later a bare COMMIT. With one, it names a savepoint that does not exist, which aborts the
/// transaction. Each further `begin` then fails and uses up a level. Once they are gone, only `guard` keeps writes from
/// committing, and a pooler's sessions have none. A level costs one round trip for each checkout.
const fn spare_levels(statements: &Statements) -> usize {
    if statements.behind_pooler { 8 } else { 1 }
}

impl Connecting for Postgres {
    type State = State;

    async fn prepare(
        mut tx: WorkerTx<Self>,
        statements: Arc<Statements>,
        pool: &PgPool,
    ) -> sqlx::Result<Backend<Self>> {
        Self::check_connection(tx.conn(), &statements).await?;
        let interrupt = (!statements.checks_connection).then(|| Interrupt::new(pool.clone()));
        let mut backend = Backend {
            tx,
            statements,
            state: State::new(interrupt),
        };
        let mut pipeline = Pipeline::new(&mut backend);
        // The driver counts a transaction only if one stays open. The next round trip ends it.
        if pipeline.statements.behind_pooler {
            pipeline.extend([BEGIN_TO_READ, UNLESS_FROZEN]);
        } else {
            pipeline.push("BEGIN");
            pipeline.extend(
                pipeline
                    .statements
                    .later_pooler
                    .as_ref()
                    .map(|it| &it.unless_pooled),
            );
            pipeline.push(UNLESS_FROZEN);
            pipeline.extend(&pipeline.statements.set_for_worker);
            pipeline.push(pipeline.statements.sql.guard.text());
            pipeline.extend(["COMMIT", BEGIN_TO_READ]);
        }
        after_begin(&mut pipeline);
        let setup = pipeline.into_text();
        let begun = begin_counted::<Self>(backend.tx.conn(), setup).await;
        let begun = begun.inspect_err(|error| backend.statements.notice_pooler(error));
        begun.map_err(explain_guard)?;
        for _ in 0..spare_levels(&backend.statements) {
            backend.tx.add_spare_level().await?;
        }
        if backend.statements.waits_for_standbys.load(Relaxed) {
            backend.state.server = Some(Self::read_server(backend.tx.conn()).await?);
        }
        Ok(backend)
    }

    async fn reset(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        backend.state.set_interruptible(None);
        let depth = backend.tx.base_depth();
        let mut pipeline = between_transactions(backend)?;
        pipeline.push("BEGIN");
        pipeline.extend(&pipeline.statements.set_for_pool);
        for statement in std::mem::take(&mut pipeline.state.prepared) {
            let name = pipeline.state.name_of(statement);
            pipeline.push(format_args!("DEALLOCATE {name}"));
        }
        pipeline.push("COMMIT");
        // The driver stops counting a level only by ending it, so it gets empty ones.
        for level in 0..depth {
            pipeline.push(driver::begin_statement(level).as_str());
        }
        pipeline.run().await?;
        let conn = backend.tx.conn();
        (0..depth).for_each(|_| driver::start_rollback::<Self>(conn));
        driver::flush::<Self>(conn).await
    }

    async fn begin(backend: &mut Backend<Self>, begin: &Begin) -> sqlx::Result<()> {
        let mut pipeline = between_transactions(backend)?;
        push_begin(&mut pipeline, begin);
        pipeline.run().await.map(drop)
    }

    /// Takes one round trip, because each adds to the latency of the queue.
    async fn begin_locked(
        backend: &mut Backend<Self>,
        begin: &Begin,
        name: &str,
    ) -> sqlx::Result<()> {
        let mut pipeline = between_transactions(backend)?;
        push_begin(&mut pipeline, begin);
        // The statistics of a queue are always stale.
        pipeline.extend(Self::BY_INDEX);
        pipeline.push(locking::<Self>(
            pipeline.statements,
            &text(name).to_string(),
        ));
        pipeline.run().await.map(drop)
    }

    async fn commit(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        commit(backend, None).await
    }

    async fn roll_back(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        let depth = backend.tx.base_depth();
        unwind_to::<Self>(backend.tx.conn(), depth).await?;
        if !backend.state.is_open {
            return check_depth(&backend.tx);
        }
        let mut pipeline = between_transactions(backend)?;
        // The handler may have ended the transaction itself, so that ROLLBACK does not undo its settings.
        if !pipeline.statements.behind_pooler {
            pipeline.push(pipeline.statements.sql.guard.text());
        }
        // It may also have left a response unread, or dropped the prepared statements.
        let has_prepared = pipeline.state.prepared.contains(&Prepared::Fence);
        let if_intact = has_prepared.then(|| if_same_session(pipeline.state));
        let check = pipeline.push(format_args!(
            "SELECT 'rolled back' {}",
            if_intact.unwrap_or_default()
        ));
        match pipeline.run().await?.rows_of(check) {
            [row] if matches!(str_at(row, 0), Ok("rolled back")) => backend.state.is_open = false,
            _ => return Err(out_of_sync()),
        }
        Ok(())
    }

    async fn roll_back_own(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        if backend.state.is_open {
            between_transactions(backend)?.run().await?;
            backend.state.is_open = false;
        }
        Ok(())
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        let interrupt = state.interrupt.as_ref().filter(|_| state.is_open)?;
        interrupt.run()
    }
}

/// Starts a pipeline that runs outside any transaction. It first rolls back an open one.
pub(super) fn between_transactions(backend: &mut Backend<Postgres>) -> sqlx::Result<Pipeline<'_>> {
    check_depth(&backend.tx)?;
    let mut pipeline = Pipeline::new(backend);
    if pipeline.state.is_open {
        pipeline.push("ROLLBACK");
    }
    Ok(pipeline)
}

/// Adds the statements that begin a transaction without claims. They fail if the database is read-only.
pub(super) fn push_begin(pipeline: &mut Pipeline<'_>, begin: &Begin) {
    push_begin_unchecked(pipeline, begin);
    pipeline.writable = Some(pipeline.call(Prepared::Writable));
}

/// Adds BEGIN, and the timeouts that differ from the worker's. The caller must check that the database is writable.
pub(super) fn push_begin_unchecked(pipeline: &mut Pipeline<'_>, begin: &Begin) {
    push_bare_begin(pipeline, begin);
    after_begin(pipeline);
    for (name, value) in pipeline.statements.timeouts_of(begin) {
        if !pipeline.statements.worker_timeouts.contains(&(name, value)) {
            pipeline.push(format_args!("SET LOCAL {name} = {value}"));
        }
    }
}

/// Adds BEGIN without any settings.
///
/// Between two transactions at the default isolation level, it uses COMMIT AND CHAIN instead of BEGIN if it can, which
/// saves the server about 3% of a small message's cost.
pub(super) fn push_bare_begin(pipeline: &mut Pipeline<'_>, begin: &Begin) {
    let statements = pipeline.statements;
    let is_chainable = begin.isolation == Isolation::ReadCommitted && statements.can_chain();
    let was_chainable = std::mem::replace(&mut pipeline.state.is_chainable, is_chainable);
    if !(is_chainable && was_chainable && pipeline.chain_commit()) {
        let level = begin.isolation.as_sql();
        if statements.citus.is_none() {
            pipeline.push(format_args!("BEGIN ISOLATION LEVEL {level} READ WRITE"));
        } else {
            // Citus would forward a BEGIN's READ WRITE, and so write to a worker node that an operator has made
            // read-only.
            pipeline.push(format_args!("BEGIN ISOLATION LEVEL {level}"));
            pipeline.push("SET transaction_read_only = off");
        }
    }
    pipeline.state.is_open = true;
}

/// Begins a read-only transaction with the worker's timeouts.
pub(super) async fn begin_to_read(backend: &mut Backend<Postgres>) -> sqlx::Result<()> {
    let mut pipeline = between_transactions(backend)?;
    push_begin_to_read(&mut pipeline);
    pipeline.run().await.map(drop)
}

pub(super) fn push_begin_to_read(pipeline: &mut Pipeline<'_>) {
    pipeline.state.is_chainable = false;
    pipeline.push(BEGIN_TO_READ);
    after_begin(pipeline);
}

/// Gives the transaction the worker's settings.
pub(super) fn after_begin(pipeline: &mut Pipeline<'_>) {
    pipeline.state.is_open = true;
    // A pooler may give each transaction another session.
    if pipeline.statements.behind_pooler {
        pipeline.extend(&pipeline.statements.set_for_worker);
    }
}

/// Returns a FROM clause that yields a row only on the server session that has the inbox's prepared statements.
fn if_same_session(state: &State) -> String {
    let fence = state.name_of(Prepared::Fence);
    format!("FROM pg_prepared_statements WHERE name = '{fence}'")
}
