//! PostgreSQL 13 and later.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use sqlx::postgres::{PgConnection, PgDatabaseError, PgSeverity};
use sqlx::{Connection as _, Pool, Postgres, Row as _};
use sqlx_core::transaction::TransactionManager;

use self::inspect::{Effective, resolve_schema};
use self::literals::write_text;
use self::session::{Answers, Nonce, PostgresGuard, Query, garbled, run, settle};
use self::statements::{PostgresStatements, counted, judge_existing, number_of, write_begin};
use super::executor::executor_for_tx;
use super::{
    BESIDE_PAYLOAD, ClaimKey, Claimed, Claims, CommitOutcome, Counted, Dialect, Done, ErrorClass,
    Existing, Finding, FoundClaim, InboxDatabase, Inspection, Interruption, MigrationError,
    Requisites, driver_text, level, migrations, next_step, roll_back_all, schema_findings,
    uneven_depth,
};
use crate::db::Isolation;
use crate::dead_letter::FailureText;
use crate::session::TransactionOptions;
use crate::tables::{Tables, quoted};

mod dead_letters;
mod inspect;
mod literals;
mod pooler;
mod retention;
mod session;
mod statements;
mod stored;

const MIGRATIONS: migrations::Published = &[
    (
        1,
        "inbox",
        include_str!("../../../migrations/postgres/0001_inbox.sql"),
    ),
    (
        2,
        "messages",
        include_str!("../../../migrations/postgres/0002_messages.sql"),
    ),
];

/// How soon the server notices that the client of a running statement is gone.
const CONNECTION_CHECK: &str = "500ms";

/// Ends what a handler has left to its session and is no setting.
const DROP_LEFTOVERS: &str = "CLOSE ALL; UNLISTEN *; DISCARD TEMP";

/// Begins a transaction in which each statement sees what is committed by then, whatever the database's default is.
const BEGIN_TO_LOOK: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Answers a row, after a while, when the transaction is still open. A prepared one may be so for ever.
const AWAIT_END: &str = "SELECT pg_catalog.pg_sleep(0.02) FROM pg_catalog.pg_locks \
     WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted AND transactionid::pg_catalog.text = $1 \
     AND pid IS NOT NULL";

type PgTransactionManager = <Postgres as sqlx::Database>::TransactionManager;

executor_for_tx!(Postgres);

impl super::sealed::Sealed for Postgres {}

impl Dialect for Postgres {
    type Statements = PostgresStatements;
}

impl InboxDatabase for Postgres {
    const MAX_CONCURRENCY: Option<usize> = None;
    const ISOLATION_LEVELS: &'static [Isolation] = &[
        Isolation::ReadCommitted,
        Isolation::RepeatableRead,
        Isolation::Serializable,
    ];

    const COMMITS_ASYNCHRONOUSLY: bool = true;

    type Guard = PostgresGuard;

    async fn migrate(conn: &mut PgConnection, tables: &Tables) -> Result<(), MigrationError> {
        tables.check()?;
        let migrator = migrations::migrator(MIGRATIONS, tables, tables.schema_name(), quoted);
        migrator.run_direct(None, conn, false).await?;
        Ok(())
    }

    async fn inspect(
        conn: &mut PgConnection,
        tables: &Tables,
        requisites: &Requisites,
    ) -> Result<Inspection<Self>, sqlx::Error> {
        pooler::check(conn, requisites.behind_pooler).await?;
        // All in one transaction: behind a pooler, what the driver prepares is gone after it.
        let mut tx = conn.begin().await?;
        let schema = resolve_schema(&mut tx, tables).await?;
        let columns: Vec<(String, String)> = sqlx::query_as(
            "SELECT c.relname::text, a.attname::text FROM pg_class c \
             JOIN pg_namespace n ON n.oid = c.relnamespace \
             JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
             WHERE n.nspname = $1 AND c.relkind IN ('r', 'p')",
        )
        .bind(&schema)
        .fetch_all(&mut *tx)
        .await?;
        let effective = Effective::read(&mut tx).await?;
        tx.rollback().await?;
        let mut findings = schema_findings(tables, |table| {
            columns
                .iter()
                .filter(|(t, _)| t == table)
                .map(|(_, column)| column.clone())
                .collect()
        });
        effective.judge(requisites, &mut findings);
        if requisites.behind_pooler {
            findings.extend(pooler::cache_finding(conn));
        }
        let checks_connection = effective.checks_connection(conn).await;
        if !checks_connection {
            findings.push(Finding::warning(
                "client_connection_check_interval cannot be set (it needs PostgreSQL 14 on Linux): a statement of a \
                 handler that was timed out keeps its locks until it ends by itself; set statement_timeout",
            ));
        }
        let mut statements =
            PostgresStatements::new(tables, &schema, &effective, checks_connection);
        statements.behind_pooler = requisites.behind_pooler;
        Ok(Inspection {
            findings,
            statements,
            largest_payload: ((1 << 30) - BESIDE_PAYLOAD, "the largest value of a column"),
        })
    }

    async fn share_sessions(pool: &sqlx::PgPool) -> Result<bool, sqlx::Error> {
        pooler::share_sessions(pool).await
    }

    async fn prepare(
        conn: &mut PgConnection,
        _pool: &Pool<Self>,
        statements: &PostgresStatements,
    ) -> Result<PostgresGuard, sqlx::Error> {
        // A transaction of its own: what it sets must survive a rollback of the first message's.
        let settle = &statements.settle_session;
        let begin = format!("{settle}; {BEGIN_TO_LOOK}; {DROP_LEFTOVERS}");
        PgTransactionManager::begin(conn, Some(driver_text(&begin.into()))).await?;
        Ok(PostgresGuard {
            is_open: true,
            is_tidy: true,
            behind_pooler: statements.behind_pooler,
            ..PostgresGuard::default()
        })
    }

    async fn reset(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
    ) -> Result<(), sqlx::Error> {
        level::<Self>(conn)?;
        guard.may_have_moved();
        let mut text = String::with_capacity(512);
        if guard.is_settled {
            text.push_str("BEGIN; ");
        }
        text.extend([&statements.restore_session, "; "]);
        for name in guard.prepared.take() {
            let _ = write!(text, "DEALLOCATE {name}; ");
        }
        // The driver shall count no transaction when the pool gets the connection back, and can be told so only
        // by a rollback.
        text.push_str("COMMIT; BEGIN");
        run(conn, text).await?;
        roll_back_all::<Self>(conn).await
    }

    fn interrupt(_guard: &PostgresGuard) -> Option<Interruption> {
        // Closing the connection ends the statement: `client_connection_check_interval` is set.
        None
    }

    async fn clean_up(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
    ) -> Result<(), sqlx::Error> {
        level::<Self>(conn)?;
        // Behind a pooler it would be another's session.
        if guard.is_tidy || guard.is_open || guard.behind_pooler {
            return Ok(());
        }
        // The claim frees advisory locks too, but they may be waited for before it comes.
        let text = format!(
            "{}; SELECT pg_catalog.pg_advisory_unlock_all(); {DROP_LEFTOVERS}",
            statements.settle_session
        );
        run(conn, text).await?;
        guard.is_tidy = true;
        Ok(())
    }

    fn begin_text(statements: &PostgresStatements, options: &TransactionOptions) -> String {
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

    async fn claim(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        claims: &Claims<'_>,
    ) -> Result<Vec<Claimed>, sqlx::Error> {
        level::<Self>(conn)?;
        guard.may_have_moved();
        let mut text = String::with_capacity(1024);
        let nonce = Nonce::new();
        let preparing = statements.write_claims(&mut text, guard, claims, &nonce);
        guard.is_open = true;
        let answers = Answers::of(conn, text).await;
        preparing.judge(guard, answers.completed);
        match answers.error {
            None => PostgresStatements::judge_claims(guard, claims, &nonce, &answers.rows),
            Some(error) => Err(error),
        }
    }

    async fn begin(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        begin: &Arc<str>,
    ) -> Result<(), sqlx::Error> {
        level::<Self>(conn)?;
        guard.may_have_moved();
        let mut text = String::with_capacity(512);
        if !guard.is_settled {
            text.push_str("COMMIT; ");
        }
        write_begin(&mut text, &statements.settle_session, begin);
        guard.is_open = true;
        guard.is_tidy = false;
        run(conn, text).await?;
        guard.is_settled = true;
        Ok(())
    }

    async fn fence_and_commit(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        done: &Done<'_>,
        next: Option<&Claims<'_>>,
    ) -> (CommitOutcome, Option<Result<Vec<Claimed>, sqlx::Error>>) {
        if let Some(depth) = uneven_depth::<Self>(conn) {
            return (CommitOutcome::Uneven(depth), None);
        }
        let mut text = String::with_capacity(1536);
        let nonce = Nonce::new();
        let Ok(to_commit) = statements.write_seal(&mut text, guard, done, &nonce) else {
            return (CommitOutcome::Gone, None);
        };
        let preparing = next.map(|claims| {
            text.push_str("; ");
            statements.write_claims(&mut text, guard, claims, &nonce)
        });
        guard.sent_commit = false;
        // What the handler gave up waiting for is answered first, and may never be.
        let mut answers = match conn.flush().await {
            Ok(()) => {
                guard.sent_commit = true;
                Answers::of(conn, text).await
            }
            Err(error) => Answers::none(error),
        };
        if let Some(preparing) = preparing {
            preparing.judge(guard, answers.completed.saturating_sub(to_commit));
        }
        // When a handler leaves a COPY half-read, the driver takes its leftovers for answers to what comes after. The
        // fence's answer, and its place, say that these are ours.
        let proof = answers.rows.first().and_then(|row| nonce.answer(row));
        let is_proven = answers.rows_before.starts_with(&[0, 1])
            && proof.and_then(|proof| proof.split(' ').next()) == Some("1");
        if answers.completed > 1 && !is_proven {
            return (CommitOutcome::Garbled, None);
        }
        if answers.completed < to_commit {
            let sealed = match answers.error {
                Some(error) => statements.not_committed(guard, answers.completed, to_commit, error),
                None => CommitOutcome::Garbled,
            };
            return (sealed, None);
        }
        // COMMIT was answered: whatever comes behind it belongs to what follows.
        guard.is_open = next.is_some();
        let rows = answers.rows.split_off(1);
        let claimed = PostgresStatements::judge_next(guard, next, &nonce, &rows, answers.error);
        (CommitOutcome::Committed, claimed)
    }

    fn may_have_committed(guard: &PostgresGuard) -> bool {
        guard.sent_commit
    }

    async fn savepoint(
        conn: &mut PgConnection,
        guard: &mut PostgresGuard,
    ) -> Result<(), sqlx::Error> {
        run(conn, next_step(&mut guard.step)).await
    }

    async fn roll_back_message(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        key: ClaimKey<'_>,
    ) -> Result<(), sqlx::Error> {
        let step = guard.step.as_deref().unwrap_or_default();
        let nonce = Nonce::new();
        let mut text = format!("ROLLBACK TO SAVEPOINT {step}; {}; ", statements.own_role);
        text.push_str(&statements.withdraw_step);
        write_text(&mut text, Some(key.message_id));
        text.push_str(", ");
        write_text(&mut text, Some(key.consumer));
        text.push_str(") RETURNING pg_catalog.concat_ws(' ', '");
        text.extend([nonce.as_str(), "', ctid)"]);
        let answers = Answers::of(conn, text).await;
        if let Some(error) = answers.error {
            return Err(error);
        }
        let [row] = answers.rows.as_slice() else {
            return Err(garbled());
        };
        // The fence proves the others alone.
        let place = format!("\"{}\"", nonce.answer(row).ok_or_else(garbled)?);
        let mut rest = String::with_capacity(guard.claim_rows.len());
        rest.push('{');
        let places = guard.claim_rows.trim_matches(['{', '}']);
        for other in places.split_inclusive(")\"") {
            let other = other.trim_start_matches(',');
            if other != place {
                if rest.len() > 1 {
                    rest.push(',');
                }
                rest.push_str(other);
            }
        }
        rest.push('}');
        guard.claim_rows = rest;
        Ok(())
    }

    async fn commit(conn: &mut PgConnection, guard: &mut PostgresGuard) -> Result<(), sqlx::Error> {
        run(conn, "COMMIT").await?;
        guard.is_open = false;
        Ok(())
    }

    async fn roll_back(
        conn: &mut PgConnection,
        guard: &mut PostgresGuard,
    ) -> Result<(), sqlx::Error> {
        while PgTransactionManager::get_transaction_depth(conn) > 1 {
            PgTransactionManager::rollback(conn).await?;
        }
        level::<Self>(conn)?;
        if !guard.is_settled {
            // With this transaction goes what keeps a handler in its own.
            return Err(sqlx::Error::Protocol(
                "the session could not be settled".to_owned(),
            ));
        }
        if guard.is_open {
            // What follows on this session must get its own answers, and find the prepared statements that driver and
            // session know: a handler can have dropped them.
            let nonce = Nonce::new();
            let mut text = format!("ROLLBACK; SELECT '{}'", nonce.as_str());
            if let Ok(fence) = guard.prepared.name(Query::Fence) {
                text.extend([" WHERE 1 OPERATOR(pg_catalog.=) ", &counted(fence)]);
            }
            let answers = Answers::of(conn, text).await;
            if let Some(error) = answers.error {
                return Err(error);
            }
            if !nonce.is_sole_answer(&answers.rows) {
                return Err(garbled());
            }
            guard.is_open = false;
        }
        Ok(())
    }

    fn is_known_rollback(error: &sqlx::Error) -> bool {
        error
            .as_database_error()
            .and_then(|e| e.try_downcast_ref::<PgDatabaseError>())
            .is_some_and(|e| e.severity() == PgSeverity::Error)
    }

    async fn existing(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        keys: &[ClaimKey<'_>],
    ) -> Result<Vec<Existing>, sqlx::Error> {
        let nonce = Nonce::new();
        let mut text = String::with_capacity(256);
        let preparing = statements.write_existing(&mut text, guard, keys, &nonce)?;
        let answers = Answers::of(conn, text).await;
        preparing.judge(guard, answers.completed);
        match answers.error {
            None => judge_existing(&answers.rows, keys, &nonce),
            Some(error) => Err(error),
        }
    }

    async fn skip(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
        keys: &[ClaimKey<'_>],
        next: Option<&Claims<'_>>,
    ) -> Result<(Vec<Existing>, Option<Result<Vec<Claimed>, sqlx::Error>>), sqlx::Error> {
        level::<Self>(conn)?;
        let nonce = Nonce::new();
        let mut text = String::with_capacity(1536);
        let preparing = statements.write_existing(&mut text, guard, keys, &nonce)?;
        text.push_str("; ROLLBACK");
        let preparing_next = next.map(|claims| {
            text.push_str("; ");
            statements.write_claims(&mut text, guard, claims, &nonce)
        });
        let mut answers = Answers::of(conn, text).await;
        preparing.judge(guard, answers.completed);
        // One answer with a row for each key, and ROLLBACK's.
        let before = preparing.statements;
        let to_roll_back = before + 2;
        if let Some(preparing) = preparing_next {
            preparing.judge(guard, answers.completed.saturating_sub(to_roll_back));
        }
        if answers.rows_before.get(before..to_roll_back) != Some(&[keys.len(), keys.len()]) {
            return Err(answers.error.unwrap_or_else(garbled));
        }
        guard.is_open = next.is_some();
        let rows = answers.rows.split_off(keys.len());
        let existing = judge_existing(&answers.rows, keys, &nonce)?;
        let claimed = PostgresStatements::judge_next(guard, next, &nonce, &rows, answers.error);
        Ok((existing, claimed))
    }

    async fn flush(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        guard: &mut PostgresGuard,
    ) -> Result<(), sqlx::Error> {
        level::<Self>(conn)?;
        let nonce = Nonce::new();
        // A prepared statement proves that the session is the one that committed: behind a pooler, or after a restart
        // of the server, there is none of its name. A record of the log belongs to a transaction, whose commit waits
        // for everything logged before it.
        let text = format!(
            "{settle}; BEGIN READ WRITE; {durable}SELECT '{nonce}' FROM pg_catalog.pg_logical_emit_message(true, 'inbox', '') \
             WHERE 1 OPERATOR(pg_catalog.=) (1 OPERATOR(pg_catalog./) {counted}); COMMIT",
            settle = statements.settle_session,
            durable = statements.flushing,
            counted = counted(guard.prepared.name(Query::Fence)?),
            nonce = nonce.as_str(),
        );
        guard.is_open = true;
        let answers = Answers::of(conn, text).await;
        if let Some(error) = answers.error {
            return Err(error);
        }
        if !nonce.is_sole_answer(&answers.rows) {
            return Err(garbled());
        }
        guard.is_open = false;
        Ok(())
    }

    async fn find_claim(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        key: ClaimKey<'_>,
        mark: Option<&str>,
    ) -> Result<FoundClaim, sqlx::Error> {
        // What the handler did to this session (a role without rights) must not hide the claim.
        settle(conn, statements).await?;
        if statements.behind_pooler {
            run(conn, BEGIN_TO_LOOK).await?;
        }
        // Closing a connection does not end its transaction at once, and until then its COMMIT may still come.
        while let Some(mark) = mark
            && sqlx::query(AWAIT_END)
                .bind(number_of(mark))
                .fetch_optional(&mut *conn)
                .await?
                .is_some()
        {}
        let row = sqlx::query(statements.trace.text())
            .bind(key.message_id)
            .bind(key.consumer)
            .fetch_optional(&mut *conn)
            .await?;
        if statements.behind_pooler {
            run(conn, "COMMIT").await?;
        }
        let Some(row) = row else {
            return Ok(FoundClaim::Absent);
        };
        let written_by: String = row.try_get(0)?;
        Ok(if mark.is_none_or(|mark| mark == written_by) {
            FoundClaim::Ours
        } else {
            FoundClaim::Foreign
        })
    }

    async fn delete_claim(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        key: ClaimKey<'_>,
    ) -> Result<bool, sqlx::Error> {
        let deleted = sqlx::query(statements.delete_claim.text())
            .bind(key.message_id)
            .bind(key.consumer)
            .execute(conn)
            .await?;
        Ok(deleted.rows_affected() > 0)
    }

    async fn record_failure(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        key: ClaimKey<'_>,
        failure: &FailureText,
        ends_start: bool,
    ) -> Result<u32, sqlx::Error> {
        let all: i32 = sqlx::query_scalar(statements.record_failure.text())
            .bind(key.message_id)
            .bind(key.consumer)
            .bind(failure.as_str())
            .bind(i32::from(ends_start))
            .fetch_one(conn)
            .await?;
        Ok(count(all))
    }

    async fn record_start(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        key: ClaimKey<'_>,
        below: Option<u32>,
    ) -> Result<Option<Counted>, sqlx::Error> {
        let row: Option<(i32, i32)> = sqlx::query_as(statements.record_start.text())
            .bind(key.message_id)
            .bind(key.consumer)
            .bind(below.map(|below| i32::try_from(below).unwrap_or(i32::MAX)))
            .fetch_optional(conn)
            .await?;
        Ok(row.map(|(attempts, starts)| Counted::new(count(attempts), count(starts))))
    }

    async fn forget_start(
        conn: &mut PgConnection,
        statements: &PostgresStatements,
        key: ClaimKey<'_>,
    ) -> Result<(), sqlx::Error> {
        sqlx::query(statements.forget_start.text())
            .bind(key.message_id)
            .bind(key.consumer)
            .execute(conn)
            .await?;
        Ok(())
    }

    fn classify(error: &sqlx::Error) -> ErrorClass {
        match error {
            sqlx::Error::Database(_) => match sqlstate(error).as_deref() {
                // serialization_failure, deadlock_detected, lock_not_available
                Some("40001" | "40P01" | "55P03") => ErrorClass::Transient,
                // idle_in_transaction_session_timeout, transaction_timeout, idle_session_timeout: what the
                // message's own slowness does to its connection.
                Some("25P03" | "25P04" | "57P05") => ErrorClass::Lost,
                // configuration_limit_exceeded (temp_file_limit): what this message asks for is too much.
                Some("53400") => ErrorClass::Statement,
                // admin_shutdown, crash_shutdown, cannot_connect_now, database_dropped; insufficient resources;
                // connection exceptions; read_only_sql_transaction is judged where it happens.
                Some(code)
                    if code.starts_with("57P0")
                        || code.starts_with("53")
                        || code.starts_with("08") =>
                {
                    ErrorClass::Outage
                }
                _ => ErrorClass::Statement,
            },
            sqlx::Error::PoolTimedOut | sqlx::Error::PoolClosed | sqlx::Error::Tls(_) => {
                ErrorClass::Outage
            }
            sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed => {
                ErrorClass::Lost
            }
            _ => ErrorClass::Statement,
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    // Zero means "no limit" to the server.
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .clamp(1, i32::MAX as u64)
}

fn count(number: i32) -> u32 {
    u32::try_from(number).unwrap_or(0)
}

fn sqlstate(error: &sqlx::Error) -> Option<std::borrow::Cow<'_, str>> {
    error
        .as_database_error()
        .and_then(sqlx::error::DatabaseError::code)
}

#[cfg(test)]
mod tests;
