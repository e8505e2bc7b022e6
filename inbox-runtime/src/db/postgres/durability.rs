//! The durability barrier on PostgreSQL.
//!
//! A commit that waits for a synchronous standby becomes visible if its session ends or the server restarts. A later
//! commit that writes to the WAL waits for all earlier WAL too, so it serves as a barrier.

use std::sync::atomic::Ordering::Relaxed;

use sqlx::{PgConnection, Postgres};

use super::dialect::{BEGIN_TO_READ, Statements};
use super::guards::FLUSH_COMMIT;
use super::literals::text;
use super::pipeline::{Pipeline, State};
use crate::db::database::{Backend, Replicating};
use crate::db::driver::dialect::list;
use crate::db::driver::query::{Query, QueryResults, Row, all_rows, one_row, out_of_sync, run};
use crate::db::startup::inspect::{Finding, InspectOptions};
use crate::db::worker::durability::{Replication, Server};

/// The levels of `synchronous_commit`, from the weakest to the strongest.
const LEVELS: [&str; 5] = ["off", "local", "remote_write", "on", "remote_apply"];

/// Writes to the WAL without changing a table. A transaction that only has an id does not wait when it commits.
const WRITE_WAL: &str = "SELECT pg_logical_emit_message(true, 'inbox', '') IS NULL";

/// Without synchronous standbys, the rows of an inbox's own transactions are flushed before they become visible.
const IF_SYNCHRONOUS: &str = "WHERE current_setting('synchronous_standby_names') <> ''";

/// Identifies the server. Its start time does not change when it recovers from the crash of a session, but that recovery
/// keeps every commit of the inbox.
const IDENTIFY: &str = "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

/// Returns at least one row. Backup tools replay nothing, and a logical subscriber cannot be promoted.
const REPLICATION: &str = "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, \
     (pg_current_wal_flush_lsn() - '0/0')::bigint, application_name, (flush_lsn - '0/0')::bigint \
     FROM (SELECT) AS one LEFT JOIN pg_stat_replication ON replay_lsn IS NOT NULL \
     AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical')";

/// Finds the physical standbys, and whether a commit waits for one of them. A failover is meant to choose that one.
///
/// Any role sees that a logical client has a database. One without the privilege sees no client's state, and can tell
/// backups only by their names and their progress. It knows that none is synchronous if the settings name none.
const STANDBYS: &str = "SELECT string_agg(format('`%s`', application_name), ', ' ORDER BY application_name) AS names, \
         count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) AS synchronous, \
         count(*) - count(state) AS hidden, quote_ident(current_user) AS role, \
         (current_setting('synchronous_standby_names') = '' \
             OR current_setting('synchronous_commit') IN ('off', 'local'))::int AS waits_for_none \
     FROM pg_stat_replication \
     WHERE CASE WHEN state IS NOT NULL THEN replay_lsn IS NOT NULL \
             ELSE application_name !~ '^(pg_basebackup|pg_receivewal|barman_)' \
                 AND pid NOT IN (SELECT pid FROM pg_stat_progress_basebackup) END \
         AND pid IN (SELECT pid FROM pg_stat_activity WHERE datid IS NULL)";

impl Replicating for Postgres {
    const HAS_BARRIER: bool = true;

    async fn commit_found(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        commit(backend, Some(&format!("{WRITE_WAL} {IF_SYNCHRONOUS}"))).await
    }

    fn identify_commits(statements: &Statements) {
        statements.waits_for_standbys.store(true, Relaxed);
    }

    fn server(state: &State) -> Option<Server> {
        state.server
    }

    async fn read_server(conn: &mut PgConnection) -> sqlx::Result<Server> {
        let row = one_row::<Self>(conn, IDENTIFY).await?;
        row.integer(0).map(Server)
    }

    async fn flush(conn: &mut PgConnection, statements: &Statements) -> sqlx::Result<Server> {
        let level = text(&*statements.synchronous_commit).to_string();
        let writing = format!(
            "SET LOCAL synchronous_commit = {level}; {WRITE_WAL}; {IDENTIFY}, {FLUSH_COMMIT}"
        );
        let flush = match statements.behind_pooler {
            true => writing,
            false => format!("{BEGIN_TO_READ}; {writing}; COMMIT"),
        };
        one_row::<Self>(conn, flush).await?.integer(0).map(Server)
    }

    async fn check_durability(
        conn: &mut PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<Vec<Finding>> {
        let select = format!(
            "SELECT count(*) AS consumers, string_agg(format('`%s`', consumer_name), ', ' ORDER BY consumer_name) \
             FILTER (WHERE standbys IS NULL) AS exposed FROM {}",
            statements.tables.consumers
        );
        let recorded = one_row::<Self>(conn, select).await?;
        let exposed = match recorded.optional_text("exposed")? {
            Some(names) => names,
            None if recorded.flag("consumers")? => return Ok(Vec::new()),
            None => "every consumer".to_owned(),
        };
        if statements.citus.is_some() {
            let why = "the standbys of Citus nodes are not visible; use synchronous replication on every node";
            return Ok(vec![Finding::failover_not_checked(why)]);
        }
        let standbys = one_row::<Self>(conn, STANDBYS).await?;
        let Some(names) = standbys.optional_text("names")? else {
            return Ok(Vec::new());
        };
        let grant = format!(
            "run `GRANT pg_read_all_stats TO {}`",
            standbys.text("role")?
        );
        Ok(Vec::from_iter(
            match (standbys.flag("waits_for_none")?, standbys.flag("hidden")?) {
                // Waiting for a client that is no standby would keep every message from its ack.
                (true, true) => Some(Finding::lossy_failover(
                    &format!("{names}, which may be standbys"),
                    &format!("{grant} to let the inbox find out"),
                )),
                (false, true) => Some(Finding::failover_not_checked(&grant)),
                (false, false) if standbys.flag("synchronous")? => None,
                (_, false) => Some(Finding::lossy_failover(
                    &format!("the standbys {names}"),
                    &format!("set `.durability(Durability::standbys(1))` for {exposed}"),
                )),
            },
        ))
    }

    async fn replication(
        conn: &mut PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<Replication> {
        // Planning takes longer than running it, but behind a pooler a `Query` needs a transaction.
        let rows = if statements.behind_pooler {
            all_rows::<Self>(conn, REPLICATION).await?
        } else {
            Query::<Self>::new(REPLICATION).all(conn).await?
        };
        let mut standbys = Vec::new();
        for row in &rows {
            if row.optional_integer(3)?.is_some() {
                standbys.push((row.text(2)?, row.integer(3)?));
            }
        }
        let first = rows.first().ok_or_else(out_of_sync)?;
        Ok(Replication {
            server: Server(first.integer(0)?),
            flushed: first.integer(1)?,
            standbys,
        })
    }
}

/// Returns a `jsonb` constant in which `-> a ->> b` is the stronger of two [`LEVELS`], and never `off`.
///
/// The fence compares them on the server, because a reload of its configuration can change the pool's level. This
/// lookup is about 3 µs faster than comparing positions in an array.
pub(super) fn stronger_level() -> String {
    let rows = list(0..LEVELS.len(), |a| {
        let row = list(0..LEVELS.len(), |b| {
            format!(r#""{}":"{}""#, LEVELS[b], LEVELS[a.max(b).max(1)])
        });
        format!(r#""{}":{{{row}}}"#, LEVELS[a])
    });
    format!("'{{{rows}}}'::jsonb")
}

/// Raises `synchronous_commit` to its default for the open transaction, if the session has lowered it. Behind a pooler,
/// any client may have done that, so the inbox must not adopt that level as the pool's.
pub(super) async fn ignore_weaker_session(conn: &mut PgConnection) -> sqlx::Result<()> {
    let raise = format!(
        "SELECT set_config(name, {} -> setting ->> reset_val, true) FROM pg_settings \
         WHERE name = 'synchronous_commit' AND source = 'session'",
        stronger_level()
    );
    run::<Postgres>(conn, raise).await
}

/// Adds COMMIT and returns its position. If the inbox waits for standbys, the statement before it identifies the
/// server, because behind a pooler each transaction may reach another one.
pub(super) fn push_commit(pipeline: &mut Pipeline<'_>) -> usize {
    pipeline.state.identifies_server = pipeline.statements.waits_for_standbys.load(Relaxed);
    if pipeline.state.identifies_server {
        pipeline.push(IDENTIFY);
    }
    pipeline.push("COMMIT")
}

/// Records the server on which the statement from [`push_commit`] succeeded.
pub(super) fn record_server(state: &mut State, results: &QueryResults<Postgres>, commit: usize) {
    if state.identifies_server {
        let read = |row: &Row<Postgres>| row.integer::<i64>(0).ok();
        let server = results.rows_of(commit - 1).first().and_then(read);
        state.server = Some(server.map_or(Server::NONE, Server));
    }
}

/// Commits the open transaction, in one round trip with its `last` statement.
pub(super) async fn commit(
    backend: &mut Backend<Postgres>,
    last: Option<&str>,
) -> sqlx::Result<()> {
    backend.state.set_interruptible(None);
    let mut pipeline = Pipeline::new(backend);
    pipeline.extend(last);
    let commit = push_commit(&mut pipeline);
    let results = pipeline.send().await.checked()?;
    backend.state.is_open = false;
    record_server(&mut backend.state, &results, commit);
    Ok(())
}

/// Checks that the barrier can work on this server, with this role.
pub(super) async fn check(
    conn: &mut PgConnection,
    options: &InspectOptions,
) -> sqlx::Result<Vec<Finding>> {
    let select = "SELECT quote_ident(current_user) AS role, pg_has_role('pg_read_all_stats', 'USAGE')::int AS reads_stats, \
         (SELECT count(*) FROM pg_extension WHERE extname = 'citus') AS has_citus, \
         (SELECT min(oid::regprocedure::text) FROM pg_proc WHERE proname = 'pg_logical_emit_message' \
             AND proargtypes[2] = 'text'::regtype AND NOT has_function_privilege(oid, 'EXECUTE')) AS denied_function";
    let row = one_row::<Postgres>(conn, select).await?;
    let (role, mut findings) = (row.text("role")?, Vec::new());
    if options.waits_for_standbys && !row.flag("reads_stats")? {
        findings.push(Finding::problem(format!(
            "standby durability needs the positions in pg_stat_replication, which the role {role} cannot read; run \
             `GRANT pg_read_all_stats TO {role}`"
        )));
    }
    if options.waits_for_standbys && row.flag("has_citus")? {
        findings.push(Finding::problem(
            "standby durability does not work with Citus, because it cannot see the standbys of the worker nodes; \
             remove `.durability(..)`, and use synchronous replication on every node",
        ));
    }
    if let Some(function) = row.optional_text("denied_function")? {
        findings.push(Finding::cannot_write(format!(
            "the role {role} cannot call {function}, which the inbox needs to wait until a row is durable; run \
             `GRANT EXECUTE ON FUNCTION {function} TO {role}`"
        )));
    }
    Ok(findings)
}
