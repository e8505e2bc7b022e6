//! Checks PostgreSQL's tables and settings at startup, as a pooled session sees them.

use std::time::Duration;

use inbox_core::__private::Backend as _;
use inbox_core::{TableKind, Tables};
use sqlx::{Connection as _, PgConnection, Postgres, Row as _};

use super::dialect::{CHECK_CONNECTION, PostgresSql, READ_ONLY, SQL_FILES, Statements};
use super::literals::text;
use super::pooler;
use crate::db::dialect::list;
use crate::db::driver::run;
use crate::db::inspect::{Finding, InspectOptions, Inspection, STATEMENT_OVERHEAD};
use crate::db::schema::check_tables;
use crate::db::sql::{SharedSql, SqlFiles};
use crate::db::tables::TableNames;

pub(super) async fn inspect(
    conn: &mut PgConnection,
    tables: &Tables,
    options: &InspectOptions,
) -> sqlx::Result<Inspection<Postgres>> {
    pooler::check(conn, options.behind_pooler).await?;
    // Use one transaction, because behind a pooler the driver's prepared statements do not outlast it.
    let mut tx = conn.begin().await?;
    let schema = resolve_schema(&mut tx, tables).await?;
    let mut findings = check_tables::<Postgres>(&mut tx, tables, &schema).await?;
    let settings = Settings::read(&mut tx).await?;
    let restore_settings = restore_settings(&mut tx, &settings).await?;
    // This comes last, because an error aborts the transaction.
    let (name, value) = CHECK_CONNECTION;
    let probe = run::<Postgres>(&mut tx, format!("SET LOCAL {name} = {value}")).await;
    tx.rollback().await?;

    settings.check(options, &mut findings);
    if options.behind_pooler {
        findings.extend(pooler::cache_finding(conn));
    }
    let worker_settings: &[_] = if probe.is_ok() {
        &[READ_ONLY, CHECK_CONNECTION]
    } else {
        &[READ_ONLY]
    };
    let names = TableNames::new::<Postgres>(tables, &schema);
    let lock_timeout = text(&*settings.lock_timeout).to_string();
    let synchronous_commit = text(&*settings.synchronous_commit).to_string();
    let set_for_worker = list(worker_settings, |(name, value)| {
        format!("set_config('{name}', '{value}', false)")
    });
    let files = SqlFiles::new(SQL_FILES, &names)
        .with("lock_timeout", &lock_timeout)
        .with("synchronous_commit", &synchronous_commit)
        .with("worker_settings", &set_for_worker);
    Ok(Inspection {
        findings,
        statements: Statements {
            sql: PostgresSql::load(&files)?,
            shared_sql: SharedSql::load(&files)?,
            tables: names,
            restore_role: settings.restore_role(),
            restore_settings,
            worker_settings,
            synchronous_commit: settings.synchronous_commit,
            lock_timeout: settings.lock_timeout,
            idle_limit: settings.idle_limit,
            behind_pooler: options.behind_pooler,
        },
        max_payload: (
            (1 << 29) - STATEMENT_OVERHEAD,
            "the largest value that can be read as text",
        ),
    })
}

/// Returns the configured schema, or else the one in which the search path finds the tables or would create them.
async fn resolve_schema(conn: &mut PgConnection, tables: &Tables) -> sqlx::Result<String> {
    if let Some(schema) = tables.schema_name() {
        return Ok(schema.to_owned());
    }
    let found: Option<String> = sqlx::query_scalar(
        "SELECT COALESCE((SELECT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.oid = to_regclass($1)), current_schema()::text)",
    )
    .bind(Postgres::quoted(tables.name(TableKind::Processed)))
    .fetch_one(conn)
    .await?;
    Ok(found.unwrap_or_else(|| "public".to_owned()))
}

struct Settings {
    version: i64,
    encoding: String,
    client_encoding: String,
    in_recovery: bool,
    synchronous_commit: String,
    fsync: String,
    prepared_transactions: i64,
    lock_timeout: String,
    idle_limit: Option<Duration>,
    role: String,
    is_superuser: bool,
}

impl Settings {
    async fn read(conn: &mut PgConnection) -> sqlx::Result<Self> {
        let row = sqlx::query(
            "SELECT current_setting('server_version_num')::bigint, current_setting('server_encoding'), \
                 current_setting('client_encoding'), pg_is_in_recovery(), \
                 current_setting('synchronous_commit'), current_setting('fsync'), \
                 current_setting('max_prepared_transactions')::bigint, current_setting('lock_timeout'), \
                 (SELECT setting::bigint FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout'), \
                 current_setting('role'), (SELECT rolsuper FROM pg_roles WHERE rolname = session_user)",
        )
        .fetch_one(conn)
        .await?;
        let idle: i64 = row.try_get(8)?;
        Ok(Self {
            version: row.try_get(0)?,
            encoding: row.try_get(1)?,
            client_encoding: row.try_get(2)?,
            in_recovery: row.try_get(3)?,
            synchronous_commit: row.try_get(4)?,
            fsync: row.try_get(5)?,
            prepared_transactions: row.try_get(6)?,
            lock_timeout: row.try_get(7)?,
            idle_limit: (idle > 0).then(|| Duration::from_millis(idle.unsigned_abs())),
            role: row.try_get(9)?,
            is_superuser: row.try_get(10)?,
        })
    }

    fn restore_role(&self) -> String {
        match &*self.role {
            "none" => "RESET ROLE".to_owned(),
            role => format!("SET ROLE {}", Postgres::quoted(role)),
        }
    }

    fn check(&self, options: &InspectOptions, findings: &mut Vec<Finding>) {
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
            findings.push(Finding::problem(
                "the server is a standby in recovery, but the inbox must write; connect the pool to the primary",
            ));
        }
        if matches!(self.synchronous_commit.as_str(), "off") {
            findings.push(Finding::warning(
                "synchronous_commit = off: a crash of the server can lose a commit after its message was acked; \
                 set it to on",
            ));
        }
        if self.fsync == "off" {
            findings.push(Finding::warning(
                "fsync = off: a power failure can lose a commit after its message was acked; set it to on",
            ));
        }
        if self.prepared_transactions > 0 {
            findings.push(Finding::warning(format!(
                "max_prepared_transactions = {}: a handler that runs PREPARE TRANSACTION keeps its claim locked; \
                 set it to 0 unless something else needs it",
                self.prepared_transactions
            )));
        }
        if let Some(limit) = self.idle_limit.filter(|limit| *limit < options.max_handler) {
            findings.push(Finding::warning(format!(
                "idle_in_transaction_session_timeout = {} ms is shorter than the longest handler timeout of {} ms: \
                 the server will disconnect a handler that waits that long between statements; raise the setting or \
                 lower the timeout",
                limit.as_millis(),
                options.max_handler.as_millis()
            )));
        }
    }
}

/// Returns the statements that reset a session and reapply the pool's own settings.
async fn restore_settings(
    conn: &mut PgConnection,
    settings: &Settings,
) -> sqlx::Result<Vec<String>> {
    let mut restore = vec!["RESET ALL".to_owned()];
    if settings.is_superuser {
        // Only a superuser can change the session authorization.
        restore.push("SET SESSION AUTHORIZATION DEFAULT".to_owned());
    }
    restore.push(settings.restore_role());
    let set_by_pool: Vec<(String, String)> = sqlx::query_as(
        "SELECT name, current_setting(name) FROM pg_settings WHERE source = 'session' ORDER BY name",
    )
    .fetch_all(conn)
    .await?;
    for (name, mut value) in set_by_pool {
        if !is_list_setting(&name) || value.is_empty() {
            value = format!("{}", text(&*value));
        }
        restore.push(format!("SET {} = {value}", Postgres::quoted(&name)));
    }
    Ok(restore)
}

/// Returns `true` for settings whose value is a list of names, which quoting would turn into one name.
fn is_list_setting(name: &str) -> bool {
    matches!(
        name,
        "search_path"
            | "DateStyle"
            | "local_preload_libraries"
            | "session_preload_libraries"
            | "temp_tablespaces"
    )
}
