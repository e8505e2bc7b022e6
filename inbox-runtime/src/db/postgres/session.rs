//! Sessions on PostgreSQL. Their state belongs to the application, except for `guard` and a worker's timeouts.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use sqlx::{PgConnection, PgPool, Postgres};

use super::dialect::{Statements, timeouts};
use super::durability::commit;
use super::errors::{DIVISION_BY_ZERO, sqlstate};
use super::interrupt::Interrupt;
use super::pipeline::{Pipeline, State, str_at};
use super::prepared::Prepared;
use crate::db::driver::{begin_counted, check_depth, garbled, unwind_to};
use crate::db::durability::Replicating as _;
use crate::db::session::{Sessions, TransactionOptions};

/// Begins a transaction in which each statement sees all committed data, regardless of the database's default.
pub(super) const BEGIN_TO_READ: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// The default BEGIN, which is the only one that COMMIT AND CHAIN replaces.
const CHAINABLE_BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE";

/// Divides by zero if an administrator has made the database read-only, which the inbox's BEGIN READ WRITE would
/// override. RAISE would be clearer, but loading PL/pgSQL costs a new session as much as several messages.
const UNLESS_FROZEN: &str = "SELECT 1 / (current_setting('transaction_read_only') = 'off')::int";

impl Sessions for Postgres {
    type State = State;

    async fn prepare(
        conn: &mut PgConnection,
        statements: &Statements,
        pool: &PgPool,
    ) -> sqlx::Result<State> {
        let interrupt = (!statements.checks_connection).then(|| Interrupt::new(pool.clone()));
        let mut state = State::new(interrupt);
        let mut pipeline = Pipeline::new(statements, &mut state);
        pipeline.extend(["BEGIN", UNLESS_FROZEN]);
        pipeline.extend(&statements.set_for_worker);
        pipeline.push(statements.sql.guard.text());
        // The driver counts a transaction only if one stays open. The next round trip ends it.
        pipeline.extend(["COMMIT", BEGIN_TO_READ]);
        let begun = begin_counted::<Self>(conn, pipeline.into_text()).await;
        begun.map_err(|error| match sqlstate(&error) {
            Some(DIVISION_BY_ZERO) => io::Error::other("the database is read-only").into(),
            _ => error,
        })?;
        state.is_open = true;
        if statements.waits_for_standbys.load(Relaxed) {
            state.server = Some(Self::read_server(conn).await?);
        }
        Ok(state)
    }

    async fn reset(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        state.set_interruptible(None);
        let mut pipeline = between_transactions(conn, statements, state)?;
        pipeline.push("BEGIN");
        pipeline.extend(&statements.set_for_pool);
        for statement in std::mem::take(&mut pipeline.state.prepared) {
            let name = pipeline.state.name_of(statement);
            pipeline.push(format_args!("DEALLOCATE {name}"));
        }
        // The driver stops counting only by ending a transaction, so it gets an empty one.
        pipeline.extend(["COMMIT", "BEGIN"]);
        pipeline.run(conn).await?;
        unwind_to::<Self>(conn, 0).await
    }

    fn begin_text(statements: &Statements, options: &TransactionOptions) -> String {
        let level = options.isolation.as_sql();
        let idle = options.idle_limit.min(statements.idle_limit);
        let own_timeouts: String = timeouts(options.claim_timeout, idle)
            .iter()
            .filter(|timeout| !statements.worker_timeouts.contains(timeout))
            .flat_map(|(name, value)| ["; SET LOCAL ", name, " = ", value])
            .collect();
        format!("BEGIN ISOLATION LEVEL {level} READ WRITE{own_timeouts}")
    }

    async fn begin(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        begin: &str,
    ) -> sqlx::Result<()> {
        let mut pipeline = between_transactions(conn, statements, state)?;
        push_begin(&mut pipeline, begin);
        pipeline.run(conn).await.map(drop)
    }

    async fn commit(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        commit(conn, Pipeline::new(statements, state)).await
    }

    async fn roll_back(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        unwind_to::<Self>(conn, 1).await?;
        if !state.is_open {
            return check_depth::<Self>(conn);
        }
        let mut pipeline = between_transactions(conn, statements, state)?;
        // The handler may have ended the transaction itself, so that ROLLBACK does not undo its settings.
        pipeline.push(statements.sql.guard.text());
        // It may also have left a response unread, or dropped the prepared statements.
        let has_prepared = pipeline.state.prepared.contains(&Prepared::Fence);
        let if_intact = has_prepared.then(|| if_same_session(pipeline.state));
        let check = pipeline.push(format_args!(
            "SELECT 'rolled back' {}",
            if_intact.unwrap_or_default()
        ));
        match pipeline.run(conn).await?.rows_of(check) {
            [row] if matches!(str_at(row, 0), Ok("rolled back")) => state.is_open = false,
            _ => return Err(garbled()),
        }
        Ok(())
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        let interrupt = state.interrupt.as_ref().filter(|_| state.is_open)?;
        interrupt.run()
    }
}

/// Starts a pipeline that runs outside any transaction. It first rolls back an open one.
pub(super) fn between_transactions<'s>(
    conn: &PgConnection,
    statements: &'s Statements,
    state: &'s mut State,
) -> sqlx::Result<Pipeline<'s>> {
    check_depth::<Postgres>(conn)?;
    let mut pipeline = Pipeline::new(statements, state);
    if pipeline.state.is_open {
        pipeline.push("ROLLBACK");
    }
    Ok(pipeline)
}

/// Adds the statements in `begin`. After a COMMIT, it uses AND CHAIN instead of BEGIN if it can, which saves the server
/// about 3% of a small message's cost.
pub(super) fn push_begin(pipeline: &mut Pipeline<'_>, begin: &str) {
    pipeline.state.is_open = true;
    // A pooler gives each transaction a session that it has reset.
    if pipeline.statements.behind_pooler {
        pipeline.extend(&pipeline.statements.set_for_worker);
    }
    let is_chainable = begin.starts_with(CHAINABLE_BEGIN) && pipeline.statements.can_chain();
    let was_chainable = std::mem::replace(&mut pipeline.state.is_chainable, is_chainable);
    let is_chained = is_chainable && was_chainable && pipeline.chain_commit();
    pipeline.extend(begin.split("; ").skip(is_chained.into()));
}

/// Returns a FROM clause that yields a row only on the server session that has the inbox's prepared statements.
fn if_same_session(state: &State) -> String {
    let fence = state.name_of(Prepared::Fence);
    format!("FROM pg_prepared_statements WHERE name = '{fence}'")
}
