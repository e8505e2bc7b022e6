//! Checks PostgreSQL's tables and settings at startup, as a pooled session sees them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use inbox_core::__internal::{Backend as _, Isolation};
use inbox_core::schema::{TableKind, Tables};
use sqlx::{Connection as _, PgConnection, Postgres};

use super::citus::layout::Layout;
use super::citus::statements::{CLUSTER_SQL, Citus, DISTRIBUTED_SQL, GUARD};
use super::citus::{nodes, objects};
use super::dialect::{
    INDEX_PLANS, LIMIT_WAITS, LaterPooler, PostgresSql, SQL_FILES, Statements, timeouts,
};
use super::guards::{CHECK_CONNECTION, FLUSH_COMMIT, READ_ONLY, unless_read_only};
use super::literals::text;
use super::procedure::Procedure;
use super::{durability, partitions, pooler, steps};
use crate::db::driver::begin::IDLE_MARGIN;
use crate::db::driver::dialect::syntax;
use crate::db::driver::query::{Query, all_rows, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, SqlFiles};
use crate::db::startup::inspect::{Finding, InspectOptions, Inspection, STATEMENT_OVERHEAD};
use crate::db::startup::schema::check_tables;
use crate::db::values::letter_status::IS_BLOCKING;

/// The settings that the statements change and later restore.
const RESTORED: [&str; 2] = ["lock_timeout", "synchronous_commit"];

/// The foreign tables that this role can write to, directly or as partitions of another table.
const FOREIGN_TABLES: &str = "
    SELECT ftrelid::regclass::text FROM pg_foreign_table
        JOIN pg_foreign_server s ON s.oid = ftserver JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
    WHERE fdwname <> 'file_fdw'
        AND COALESCE((SELECT lower(option_value) FROM pg_options_to_table(ftoptions || srvoptions)
            WHERE option_name = 'updatable' LIMIT 1), 'true') NOT IN ('false', 'off')
        AND EXISTS (SELECT FROM (SELECT ftrelid UNION SELECT relid FROM pg_partition_ancestors(ftrelid)) AS way (id)
            WHERE has_any_column_privilege(id, 'INSERT, UPDATE') OR has_table_privilege(id, 'DELETE, TRUNCATE'))
    ORDER BY 1";

pub(super) async fn inspect(
    conn: &mut PgConnection,
    tables: &Tables,
    options: &InspectOptions,
) -> sqlx::Result<Inspection<Postgres>> {
    // Use one transaction, because behind a pooler a query with parameters needs one.
    let mut tx = conn.begin().await?;
    run::<Postgres>(&mut tx, format!("SAVEPOINT limited; {}", *LIMIT_WAITS)).await?;
    let schema = resolve_schema(&mut tx, tables).await?;
    let mut names = TableNames::new::<Postgres>(tables, &schema);
    let layout = Layout::read(&mut tx, &names.plain).await?;
    let is_distributed = layout.as_ref().is_some_and(|it| it.is_distributed);
    names.tenant = is_distributed.then(|| objects::name(&names.plain, "tenant"));
    let mut findings = layout.as_ref().map(Layout::problems).unwrap_or_default();
    if layout.is_some() {
        findings.extend(nodes::check(&mut tx).await?);
    }
    findings.extend(check_tables::<Postgres>(&mut tx, tables, &schema, is_distributed).await?);
    findings.extend(partitions::check_default(&mut tx, &names).await?);
    let foreign = all_rows::<Postgres>(&mut tx, FOREIGN_TABLES).await?;
    let foreign = foreign
        .iter()
        .map(|row| row.text(0))
        .collect::<sqlx::Result<Vec<_>>>()?;
    findings.extend(Finding::commits_elsewhere("foreign tables", &foreign));
    findings.extend(durability::check(&mut tx, options).await?);
    // The remaining checks use no table, and must see the session's own limits.
    run::<Postgres>(&mut tx, "ROLLBACK TO limited").await?;
    let settings = Settings::read(&mut tx).await?;
    if options.behind_pooler {
        durability::ignore_weaker_session(&mut tx).await?;
    }
    let set_by_pool = set_by_pool(&mut tx).await?;
    let isolation = pool_isolation(&mut tx, options.behind_pooler).await?;
    let mut procedure = None;
    if options.runs_handlers && options.behind_pooler && layout.is_none() {
        let pool_value = |name| set_by_pool.get(name).map(String::as_str);
        let restored = RESTORED.map(pool_value);
        procedure = Procedure::find(&mut tx, &names, &settings.role, restored).await?;
    }
    let witness = match options.behind_pooler {
        true => None,
        false => pooler::find_witness(&mut tx).await?,
    };
    // This comes last, because an error aborts the transaction.
    let (name, value) = CHECK_CONNECTION;
    let probe = run::<Postgres>(&mut tx, format!("SET LOCAL {name} = {value}")).await;
    tx.rollback().await?;

    settings.check(options, layout.is_some(), &mut findings);
    let found = Found {
        options,
        names,
        has_citus: layout.is_some(),
        is_distributed,
        settings,
        set_by_pool,
        checks_connection: probe.is_ok(),
        waits_for_standbys: Arc::new(options.waits_for_standbys.into()),
    };
    let mut statements = found.statements(options.behind_pooler)?;
    // It does not take the lock of `and_lock`.
    statements.procedure = procedure.filter(|_| probe.is_ok());
    if let Some(witness) = witness {
        statements.later_pooler = Some(LaterPooler {
            unless_pooled: pooler::unless_pooled(&witness),
            statements: Arc::new(Statements {
                unchecked_cache: Some(pooler::UncheckedCache {
                    witness,
                    has_passed: AtomicBool::new(false),
                }),
                ..found.statements(true)?
            }),
            has_appeared: AtomicBool::new(false),
        });
    }
    Ok(Inspection {
        findings,
        isolation,
        statements: Arc::new(statements),
        max_payload: (
            (1 << 29) - STATEMENT_OVERHEAD,
            "the largest value that can be read as text",
        ),
    })
}

/// The results of the inspection that the statements depend on.
struct Found<'a> {
    options: &'a InspectOptions,
    names: TableNames,
    has_citus: bool,
    is_distributed: bool,
    settings: Settings,
    set_by_pool: HashMap<String, String>,
    checks_connection: bool,
    waits_for_standbys: Arc<AtomicBool>,
}

impl Found<'_> {
    fn statements(&self, behind_pooler: bool) -> sqlx::Result<Statements> {
        let Self {
            options,
            names,
            settings,
            ..
        } = self;
        let pool_value = |name| self.set_by_pool.get(name).map(String::as_str);
        let idle = options.max_handler.saturating_add(IDLE_MARGIN);
        let worker_timeouts = timeouts(options.claim_timeout, idle.min(settings.idle_limit));
        let timeout_texts = worker_timeouts.map(|(name, ms)| (name, ms.to_string()));
        let restore_locally = |name| match pool_value(name) {
            Some(value) => format!("SET LOCAL {name} = {}", text(value)),
            None => format!("SET LOCAL {name} = DEFAULT"),
        };
        let limits = timeout_texts.iter().map(|(name, ms)| (*name, &**ms));
        let limits = limits.chain(self.checks_connection.then_some(CHECK_CONNECTION));
        let (set_for_worker, set_for_pool) = if behind_pooler {
            // These also replace `guard`, because any client may have changed the session.
            let citus = self.has_citus.then_some(GUARD);
            let guarded = [("role", &*settings.role), ("client_encoding", "UTF8")];
            let all = citus.into_iter().chain(guarded).chain(limits);
            let set = all.map(|(name, value)| format!("SET LOCAL {name} = {}", text(value)));
            let set = set.chain([restore_locally("synchronous_commit")]);
            (set.collect(), Vec::new())
        } else {
            let set_and_restore = |(name, value)| {
                let set = |value: &str| format!("SET {name} = {}", text(value));
                let restore = pool_value(name).map_or_else(|| format!("RESET {name}"), set);
                (set(value), restore)
            };
            [READ_ONLY]
                .into_iter()
                .chain(limits)
                .map(set_and_restore)
                .unzip()
        };

        let role = text(&*settings.role).to_string();
        let restored = RESTORED.map(|name| (name, text(pool_value(name)).to_string()));
        let functions = objects::functions(&names.plain);
        let and_lock = (!self.checks_connection).then_some(", pg_try_advisory_xact_lock($6)");
        let stronger_level = durability::stronger_level();
        let is_local = behind_pooler.to_string();
        let citus_guard = format!(", set_config('{}', '{}', {is_local})", GUARD.0, GUARD.1);
        let unless_read_only = unless_read_only(behind_pooler, pool_value(READ_ONLY.0));
        // A claim on a worker node gives the coordinator's transaction no id.
        let may_have_won = match self.is_distributed {
            true => "TRUE",
            false => "pg_current_xact_id_if_assigned() IS NOT NULL",
        };
        // Citus would not pass the setting on to its worker nodes.
        let compress = match settings.may_use_lz4 && !self.has_citus {
            true => "set_config('default_toast_compression', 'lz4', true) IS NOT NULL",
            false => "TRUE",
        };
        let mut files = SqlFiles::new(SQL_FILES, names, syntax::<Postgres>())
            .with("is_blocking", IS_BLOCKING)
            .with("may_have_won", may_have_won)
            .with("unless_read_only", &unless_read_only)
            .with("flush_commit", FLUSH_COMMIT)
            .with("role", &role)
            .with("compress", compress)
            .with("is_local", &is_local)
            .with("stronger_level", &stronger_level)
            .with("and_lock", and_lock.unwrap_or_default());
        for (name, value) in restored.iter().chain(&functions) {
            files = files.with(name, value);
        }
        files = match self.has_citus {
            true => files
                .extended(CLUSTER_SQL)
                .with("citus_guard", &citus_guard),
            false => files.with("citus_guard", ""),
        };
        if self.is_distributed {
            files = files.extended(DISTRIBUTED_SQL);
        }
        let first_row = files.template("first_row")?.fill(&[("consumer", "$1")]);
        let guard_session = match behind_pooler {
            true => String::new(),
            false => files.template("guard_session")?.text(),
        };
        let shared_sql = SharedSql::load(&files)?;
        let probe = steps::probe_of_asked(&shared_sql);
        let as_inbox = format!(", {}", files.template("as_inbox")?.text());
        let files = files
            .with("first_row", &first_row)
            .with("guard_session", &guard_session)
            .with("probe", &probe);
        let fence_for_leases = files.clone().with("then", &as_inbox).template("fence")?;
        let files = files.with("then", "");
        Ok(Statements {
            sql: PostgresSql::load(&files)?,
            fence_for_leases,
            shared_sql,
            citus: self.has_citus.then(|| Citus::load(&files)).transpose()?,
            tables: names.clone(),
            set_for_worker,
            set_for_pool,
            checks_connection: self.checks_connection,
            synchronous_commit: pool_value("synchronous_commit")
                .unwrap_or(&settings.synchronous_commit)
                .to_owned(),
            idle_limit: settings.idle_limit,
            worker_timeouts,
            version: settings.version,
            restore_plans: INDEX_PLANS.map(|(name, _)| restore_locally(name)),
            behind_pooler,
            later_pooler: None,
            unchecked_cache: None,
            procedure: None,
            waits_for_standbys: Arc::clone(&self.waits_for_standbys),
        })
    }
}

/// Behind a pooler, another client may have lowered the level of this session, so the configured one counts too.
async fn pool_isolation(conn: &mut PgConnection, behind_pooler: bool) -> sqlx::Result<Isolation> {
    let select =
        "SELECT setting, reset_val FROM pg_settings WHERE name = 'default_transaction_isolation'";
    let row = one_row::<Postgres>(conn, select).await?;
    let levels = [row.text(0)?, row.text(usize::from(behind_pooler))?];
    let has = |level| levels.iter().any(|it| it == level);
    Ok(match (has("serializable"), has("repeatable read")) {
        (true, _) => Isolation::Serializable,
        (false, true) => Isolation::RepeatableRead,
        (false, false) => Isolation::ReadCommitted,
    })
}

/// Returns the configured schema, or else the one in which the search path finds the tables or would create them.
pub(super) async fn resolve_schema(
    conn: &mut PgConnection,
    tables: &Tables,
) -> sqlx::Result<String> {
    if let Some(schema) = tables.schema_name() {
        return Ok(schema.to_owned());
    }
    let table = Postgres::quoted(tables.name(TableKind::Processed));
    let select = Query::<Postgres>::new(
        "SELECT COALESCE((SELECT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.oid = to_regclass($1)), current_schema()::text)",
    );
    let found = select.text(&*table).one(conn).await?.optional_text(0)?;
    Ok(found.unwrap_or_else(|| "public".to_owned()))
}

struct Settings {
    version: i64,
    encoding: String,
    client_encoding: String,
    in_recovery: bool,
    synchronous_commit: String,
    /// Neon turns `fsync` off, because its safekeepers make commits durable.
    skips_fsync: bool,
    prepared_transactions: i64,
    idle_limit: Duration,
    role: String,
    /// Whether the server has lz4, and nobody has chosen a method of compression.
    may_use_lz4: bool,
}

impl Settings {
    async fn read(conn: &mut PgConnection) -> sqlx::Result<Self> {
        let row = one_row::<Postgres>(conn,
            "SELECT current_setting('server_version_num')::bigint AS version, \
             current_setting('server_encoding') AS encoding, current_setting('client_encoding') AS client_encoding, \
             pg_is_in_recovery()::int AS in_recovery, current_setting('synchronous_commit') AS synchronous_commit, \
             (current_setting('fsync') = 'off' AND current_setting('neon.timeline_id', true) IS NULL)::int \
                 AS skips_fsync, \
             current_setting('max_prepared_transactions')::bigint AS prepared_transactions, \
             (SELECT setting::bigint FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout') AS idle_ms, \
             (SELECT count(*) FROM pg_settings WHERE name = 'default_toast_compression' AND source = 'default' \
                 AND 'lz4' = ANY (enumvals)) AS may_use_lz4, \
             current_setting('role') AS role",
        )
        .await?;
        let idle: i64 = row.integer("idle_ms")?;
        Ok(Self {
            version: row.integer("version")?,
            encoding: row.text("encoding")?,
            client_encoding: row.text("client_encoding")?,
            in_recovery: row.flag("in_recovery")?,
            synchronous_commit: row.text("synchronous_commit")?,
            skips_fsync: row.flag("skips_fsync")?,
            prepared_transactions: row.integer("prepared_transactions")?,
            idle_limit: match idle {
                0 => Duration::MAX,
                _ => Duration::from_millis(idle.unsigned_abs()),
            },
            role: row.text("role")?,
            may_use_lz4: row.flag("may_use_lz4")?,
        })
    }

    fn check(&self, options: &InspectOptions, has_citus: bool, findings: &mut Vec<Finding>) {
        if self.version < 130_000 {
            findings.push(Finding::problem(format!(
                "the server's version is {}, but the inbox needs PostgreSQL 13 or later",
                self.version
            )));
        }
        if self.encoding != "UTF8" {
            findings.push(Finding::problem(format!(
                "the database's encoding is {}, but it must be UTF8, because message ids and types can contain any \
                 Unicode text",
                self.encoding
            )));
        }
        if self.client_encoding != "UTF8" {
            findings.push(Finding::problem(format!(
                "the pool sets client_encoding = {}: the driver uses UTF-8, so stored text would be corrupted; remove \
                 the setting",
                self.client_encoding
            )));
        }
        if self.in_recovery {
            findings.push(Finding::cannot_write(
                "the server is a standby in recovery, but the inbox must write; connect the pool to the primary",
            ));
        }
        if self.skips_fsync {
            findings.push(Finding::warning(
                "fsync = off: a power failure can lose a commit after its message was acked; set it to on",
            ));
        }
        if self.prepared_transactions > 0 && !has_citus {
            findings.push(Finding::warning(format!(
                "max_prepared_transactions = {}: a handler that runs PREPARE TRANSACTION keeps its claim locked; \
                 set it to 0 unless something else needs it",
                self.prepared_transactions
            )));
        }
        if self.idle_limit < options.max_handler {
            findings.push(Finding::warning(format!(
                "idle_in_transaction_session_timeout = {} ms is shorter than the longest handler timeout of {} ms: \
                 the server will disconnect a handler that waits that long between statements; raise the setting or \
                 lower the timeout",
                self.idle_limit.as_millis(),
                options.max_handler.as_millis()
            )));
        }
    }
}

/// Returns the settings that the pool's `after_connect` has made.
async fn set_by_pool(conn: &mut PgConnection) -> sqlx::Result<HashMap<String, String>> {
    let select = "SELECT name, current_setting(name) FROM pg_settings WHERE source = 'session'";
    let rows = all_rows::<Postgres>(conn, select).await?;
    rows.iter()
        .map(|row| Ok((row.text("name")?, row.text("current_setting")?)))
        .collect()
}
