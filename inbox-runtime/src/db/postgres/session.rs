//! Sessions on PostgreSQL. The round trip that begins a transaction first cleans up after the previous one.
//!
//! A handler's ROLLBACK undoes that cleanup, so the round trip that ends a transaction also makes the session
//! read-only.

use futures_util::future::BoxFuture;
use sqlx::{PgConnection, PgPool, Postgres};

use super::dialect::{CHECK_CONNECTION, READ_ONLY, Setting, Statements, milliseconds};
use super::interrupt::Interrupt;
use super::pipeline::{Pipeline, State, text_of};
use super::prepared::Prepared;
use crate::db::driver::{begin_counted, check_depth, garbled, unwind_to};
use crate::db::session::{Sessions, TransactionOptions};

/// Begins a transaction in which each statement sees all committed data, regardless of the database's default.
pub(super) const BEGIN_TO_READ: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Together with resetting settings and advisory locks, this is DISCARD ALL but keeps prepared statements and plans.
const DROP_LEFTOVERS: [&str; 3] = ["CLOSE ALL", "UNLISTEN *", "DISCARD TEMP"];

/// Fails if an administrator has made the database read-only, which the inbox's BEGIN READ WRITE would override.
const UNLESS_FROZEN: &str = "DO $$ BEGIN IF current_setting('transaction_read_only')::bool THEN \
    RAISE read_only_sql_transaction USING MESSAGE = 'the database is read-only'; END IF; END $$";

impl Sessions for Postgres {
    type State = State;

    async fn prepare(
        conn: &mut PgConnection,
        statements: &Statements,
        pool: &PgPool,
    ) -> sqlx::Result<State> {
        let checks_connection = statements.worker_settings.contains(&CHECK_CONNECTION);
        let mut state = State::new((!checks_connection).then(|| Interrupt {
            pool: pool.clone(),
            mark: String::new(),
        }));
        let mut pipeline = Pipeline::new(statements, &mut state);
        pipeline.push(UNLESS_FROZEN);
        push_begin(&mut pipeline, "BEGIN", statements.worker_settings);
        // The driver counts a transaction only if one stays open. The next round trip ends it.
        pipeline.extend(["COMMIT", BEGIN_TO_READ]);
        begin_counted::<Self>(conn, pipeline.into_text()).await?;
        state.is_clean = true;
        Ok(state)
    }

    async fn reset(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        let mut pipeline = between_transactions(conn, statements, state)?;
        pipeline.push("BEGIN");
        push_clean_up(&mut pipeline, &[]);
        pipeline.push("DISCARD SEQUENCES");
        for statement in std::mem::take(&mut pipeline.state.prepared) {
            let name = pipeline.state.name_of(statement);
            pipeline.push(format_args!("DEALLOCATE {name}"));
        }
        // The driver stops counting only by ending a transaction, so it gets an empty one.
        pipeline.extend(["COMMIT", "BEGIN"]);
        pipeline.run(conn).await?;
        unwind_to::<Self>(conn, 0).await
    }

    async fn clean_up(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        check_depth::<Self>(conn)?;
        // Behind a pooler, the session has already been reset and reassigned.
        if state.is_clean || state.is_set_for_leases || state.is_open || statements.behind_pooler {
            return Ok(());
        }
        let mut pipeline = Pipeline::new(statements, state);
        push_clean_up(&mut pipeline, statements.worker_settings);
        pipeline.run(conn).await?;
        state.is_clean = true;
        Ok(())
    }

    fn begin_text(statements: &Statements, options: &TransactionOptions) -> String {
        let idle = statements
            .idle_limit
            .map_or(options.idle_limit, |own| own.min(options.idle_limit));
        format!(
            "BEGIN ISOLATION LEVEL {level} READ WRITE; SET LOCAL lock_timeout = {wait}; \
             SET LOCAL idle_in_transaction_session_timeout = {idle}",
            level = options.isolation.as_sql(),
            wait = milliseconds(options.claim_timeout),
            idle = milliseconds(idle),
        )
    }

    async fn begin(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        begin: &str,
    ) -> sqlx::Result<()> {
        let mut pipeline = between_transactions(conn, statements, state)?;
        push_begin(&mut pipeline, begin, statements.worker_settings);
        pipeline.run(conn).await.map(drop)
    }

    async fn commit(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        state.set_interruptible(None);
        let mut pipeline = Pipeline::new(statements, state);
        pipeline.set(&[READ_ONLY]);
        pipeline.push("COMMIT");
        pipeline.run(conn).await?;
        state.is_open = false;
        Ok(())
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
        pipeline.set(&[READ_ONLY]);
        // The handler may have left a response unread, or dropped the prepared statements.
        let has_prepared = pipeline.state.prepared.contains(&Prepared::Fence);
        let if_intact = has_prepared.then(|| if_same_session(pipeline.state));
        pipeline.push(format_args!(
            "SELECT 'rolled back' {}",
            if_intact.unwrap_or_default()
        ));
        let rows = pipeline.run(conn).await?;
        if rows.first().map(text_of) != Some("rolled back") {
            return Err(garbled());
        }
        state.is_open = false;
        Ok(())
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        let interrupt = state.interrupt.as_ref()?;
        if !state.is_open || interrupt.mark.is_empty() {
            return None;
        }
        Some(Box::pin(interrupt.clone().run()))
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

/// Adds `begin`, surrounded by the cleanup and `settings` unless the session was already cleaned while idle.
pub(super) fn push_begin(pipeline: &mut Pipeline<'_>, begin: &str, settings: &[Setting]) {
    pipeline.state.is_open = true;
    pipeline.state.is_set_for_leases = false;
    if std::mem::take(&mut pipeline.state.is_clean) {
        return pipeline.extend(begin.split("; "));
    }
    // The order matters. RESET ALL would undo the SET LOCALs in `begin`, and DISCARD takes a snapshot, after which the
    // isolation level cannot change.
    pipeline.extend(&pipeline.statements.restore_settings);
    pipeline.set(settings);
    pipeline.extend(begin.split("; "));
    pipeline.extend(DROP_LEFTOVERS);
}

/// Adds the cleanup for when no transaction follows.
fn push_clean_up(pipeline: &mut Pipeline<'_>, settings: &[Setting]) {
    pipeline.extend(&pipeline.statements.restore_settings);
    pipeline.set(settings);
    pipeline.push("SELECT pg_advisory_unlock_all()");
    pipeline.extend(DROP_LEFTOVERS);
}

/// Returns a FROM clause that yields a row only on the server session that has the inbox's prepared statements.
pub(super) fn if_same_session(state: &State) -> String {
    let fence = state.name_of(Prepared::Fence);
    format!("FROM pg_prepared_statements WHERE name = '{fence}'")
}
