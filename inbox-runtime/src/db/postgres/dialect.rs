//! PostgreSQL's SQL dialect, and the session settings that were read at startup.

use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sqlx::Postgres;

use super::access;
use super::citus::statements::Citus;
use super::guards::{CHECK_CONNECTION, Timeouts};
use super::procedure::{self, Procedure};
use super::{errors, pooler};
use crate::db::driver::begin::{Begin, IDLE_MARGIN, MAX_LOCK_WAIT};
use crate::db::driver::dialect::{Dialect, WaitLimit};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, Template, templates};

/// The statements on the delivery path.
pub(super) const SQL_FILES: &str = concat!(
    include_str!("../../../sql/postgres/claim.sql"),
    include_str!("../../../sql/postgres/attempts.sql"),
    include_str!("../../../sql/postgres/stored.sql"),
    include_str!("../../../sql/postgres/outbox.sql"),
    include_str!("../../../sql/postgres/steps.sql")
);

/// The settings for prepared lookups. A session keeps their plans, and a plan made for a small table would scan it
/// until the next ANALYZE, however large it has grown. After growing from 10 rows to 100,000, a lookup by id takes
/// 25 ms instead of 0.04.
pub(super) const INDEX_PLANS: [(&str, &str); 2] = [
    ("enable_seqscan", "off"),
    ("plan_cache_mode", "force_generic_plan"),
];

/// Begins a transaction in which each statement sees all committed data, regardless of the database's default.
pub(super) const BEGIN_TO_READ: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Limits the waits of the open transaction, and how long it keeps its locks if its process hangs.
pub(super) static LIMIT_WAITS: LazyLock<String> = LazyLock::new(|| {
    let limits = timeouts(MAX_LOCK_WAIT, IDLE_MARGIN);
    let limits = limits.map(|(name, limit)| format!("SET LOCAL {name} = {limit}"));
    limits.join("; ")
});

/// Also ends a statement that is slow, or that waits on a Citus worker node.
static LIMIT_WAITS_AND_CHECK: LazyLock<String> = LazyLock::new(|| {
    let (name, value) = CHECK_CONNECTION;
    format!("{}; SET LOCAL {name} = {value}", *LIMIT_WAITS)
});

templates! {
    /// The statements that are specific to PostgreSQL.
    PostgresSql {
        claim, claim_many, claimed, fence, begin_bookkeeping, end_bookkeeping, guard, history, head, existing,
        claim_unpartitioned, claim_partitioned, claim_timed, existing_timed, boundaries, writable,
        adopt_claim, find_new, write_steps,
        touch_attempts, forget_attempts, store, lease_settings, first_row, advance, lease, done,
    }
}

/// The table names, the statements, and the settings of a session at checkout.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(super) tables: TableNames,
    pub(super) sql: PostgresSql,
    /// The fence of a transaction that marks leased rows as done.
    pub(super) fence_for_leases: Template,
    pub(super) shared_sql: SharedSql,
    /// The statements that give a session a worker's own settings, and those that undo them. Behind a pooler, the
    /// settings last for one transaction, and nothing needs to be undone.
    pub(super) set_for_worker: Vec<String>,
    pub(super) set_for_pool: Vec<String>,
    /// The statements that undo [`INDEX_PLANS`] for the rest of a transaction.
    pub(super) restore_plans: [String; 2],
    /// Whether the server cancels a running statement when its connection closes.
    pub(super) checks_connection: bool,
    pub(super) synchronous_commit: String,
    /// The server's own limit on idle transactions, or `Duration::MAX`.
    pub(super) idle_limit: Duration,
    /// The timeouts in `set_for_worker`. A transaction sets only those that differ.
    pub(super) worker_timeouts: Timeouts,
    /// The server's `server_version_num`.
    pub(super) version: i64,
    pub(super) behind_pooler: bool,
    /// `None` if the inbox has started behind a pooler, or behind a proxy that hides one.
    pub(super) later_pooler: Option<LaterPooler>,
    /// Set in the statements of a [`LaterPooler`].
    pub(super) unchecked_cache: Option<pooler::UncheckedCache>,
    /// `None` unless the inbox has started behind a pooler.
    pub(super) procedure: Option<Procedure>,
    /// Can become `true` while the inbox runs, and then stays so.
    pub(super) waits_for_standbys: Arc<AtomicBool>,
    /// `None` unless the database has the extension.
    pub(super) citus: Option<Citus>,
}

/// What an inbox with direct connections needs if its database's address moves to a pooler.
#[derive(Debug)]
pub(super) struct LaterPooler {
    /// Precedes the settings of each session.
    pub(super) unless_pooled: String,
    pub(super) statements: Arc<Statements>,
    /// Stays `true`, because those statements work on a direct connection too.
    pub(super) has_appeared: AtomicBool,
}

impl Statements {
    /// Switches to the pooler's statements if this is the error of [`LaterPooler::unless_pooled`].
    pub(super) fn notice_pooler(&self, error: &sqlx::Error) {
        if let Some(later) = &self.later_pooler
            && errors::sqlstate(error) == Some(errors::UNDEFINED_OBJECT)
            && !later.has_appeared.swap(true, Relaxed)
        {
            tracing::warn!(
                "the pool now connects through a pooler, so the inbox works as it does with \
                 `.behind_transaction_pooler()`; add that call"
            );
        }
    }

    pub(super) fn timeouts_of(&self, begin: &Begin) -> Timeouts {
        timeouts(begin.lock_timeout, begin.idle_timeout.min(self.idle_limit))
    }

    /// Returns `true` if COMMIT AND CHAIN can replace a BEGIN.
    ///
    /// After an unreleased savepoint, older servers may pass on the modes of another transaction. Citus forwards the
    /// modes of a BEGIN to its worker nodes.
    pub(super) const fn can_chain(&self) -> bool {
        matches!(self.version, 150_005..=159_999 | 160_001..) && self.citus.is_none()
    }

    /// Returns `Some` if the claims are on the worker nodes of a Citus cluster.
    pub(super) fn distributed(&self) -> Option<&Citus> {
        self.tables.tenant.as_ref().and(self.citus.as_ref())
    }
}

impl Dialect for Postgres {
    type Statements = Statements;

    const CURRENT_TIME: &str = "statement_timestamp()";
    const SERVER_NAME: &str = "host(inet_server_addr())";
    const PLAIN_ID: &str = r"regexp_replace(message_id, E'\x1F[^\x1F]+\x1F$', '')";
    const TENANT_OF_ID: &str = r"substring(message_id FROM E'\x1F([^\x1F]+)\x1F$')";
    const BEGIN: &str = BEGIN_TO_READ;
    const BYTE_ORDER: &str = r#"COLLATE "C""#;
    const HAS_PARTITIONS: bool = true;
    const HAS_LATERAL: bool = true;
    const KEEPS_PLANS: bool = true;
    const HAS_POOLER_MODE: bool = true;
    const BY_INDEX: &[&str] = &[
        "SET LOCAL enable_seqscan = off",
        "SET LOCAL enable_bitmapscan = off",
        "SET LOCAL enable_sort = off",
        "SET LOCAL jit = off",
    ];

    fn address(options: &sqlx::postgres::PgConnectOptions, schema: &str) -> String {
        let (host, port) = (options.get_host(), options.get_port());
        let database = options.get_database().unwrap_or_default();
        match schema {
            "public" => format!("{host}:{port}/{database}"),
            _ => format!("{host}:{port}/{database}, schema {schema}"),
        }
    }

    fn other_build_tables(own: &TableNames) -> String {
        let name = Self::text_literal(own.plain.name(inbox_core::schema::TableKind::Builds));
        let schema = Self::text_literal(own.plain.schema_name().unwrap_or_default());
        format!(
            "SELECT nspname::text, relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE relkind = 'r' AND right(relname, 7) = '_builds' AND NOT (nspname = {schema} AND relname = {name}) \
             AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')"
        )
    }

    fn table_names(statements: &Statements) -> &TableNames {
        &statements.tables
    }

    fn sql(statements: &Statements) -> &SharedSql {
        &statements.shared_sql
    }

    fn is_behind_pooler(statements: &Statements) -> bool {
        statements.behind_pooler
    }

    fn in_force(statements: &Arc<Statements>) -> &Arc<Statements> {
        let later = statements
            .later_pooler
            .as_ref()
            .filter(|it| it.has_appeared.load(Relaxed));
        later.map_or(statements, |it| &it.statements)
    }

    async fn check_connection(
        conn: &mut sqlx::PgConnection,
        statements: &Statements,
    ) -> sqlx::Result<()> {
        match &statements.unchecked_cache {
            Some(cache) => pooler::check_cache(conn, cache).await,
            None => Ok(()),
        }
    }

    fn wait_limit(statements: &Statements) -> WaitLimit {
        let set = match statements.checks_connection {
            true => &LIMIT_WAITS_AND_CHECK,
            false => &LIMIT_WAITS,
        };
        WaitLimit {
            set: Some(set),
            restore: None,
        }
    }

    fn close_new_tables(
        tables: &inbox_core::schema::Tables,
        new: &[inbox_core::schema::TableKind],
    ) -> Option<String> {
        Some(access::revoke_defaults(&access::quoted(tables, new)))
    }

    fn drop_other_objects(tables: &inbox_core::schema::Tables) -> Vec<String> {
        let mut statements = super::citus::objects::drop_all(tables);
        statements.extend(procedure::drop_statement(tables));
        statements
    }

    fn size_of(statements: &Statements, table: &str) -> String {
        if let Some(citus) = statements.distributed()
            && table == statements.tables.processed
        {
            return citus.size_of(table);
        }
        "SELECT reltuples::bigint AS row_count, pg_total_relation_size(pg_class.oid) AS bytes FROM pg_class \
         JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE nspname = $1 AND relname = $2"
            .to_owned()
    }

    fn text_literal(text: &str) -> String {
        super::literals::text(text).to_string()
    }

    fn bytes_literal(bytes: &[u8]) -> String {
        format!("decode('{}', 'hex')", hex::encode(bytes))
    }

    fn now_plus(microseconds: &str) -> String {
        format!("statement_timestamp() + {microseconds} * interval '1 microsecond'")
    }

    fn from_epoch(microseconds: &str) -> String {
        format!("to_timestamp({microseconds} / 1e6)")
    }

    fn epoch_microseconds(time: &str) -> String {
        format!("(extract(epoch FROM {time}) * 1000000)::bigint")
    }
}

pub(super) fn timeouts(lock: Duration, idle: Duration) -> Timeouts {
    [
        ("lock_timeout", lock),
        ("idle_in_transaction_session_timeout", idle),
    ]
    .map(|(name, limit)| (name, milliseconds(limit)))
}

/// Converts a timeout for use in a setting. The result is at least 1, because 0 means "no limit".
pub(super) fn milliseconds(limit: Duration) -> i32 {
    i32::try_from(limit.as_millis()).unwrap_or(i32::MAX).max(1)
}
