//! Checks the tables and settings of MariaDB and MySQL at startup, as a pooled session sees them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::{Backend as _, Isolation};
use inbox_core::schema::{TableKind, Tables};
use sqlx::{MySql, MySqlConnection};

use super::dialect::{Flavor, LIMIT_WAITS, MySqlSql, RESTORE_WAITS, SQL_FILES, Statements};
use super::errors::number;
use super::schema::{denied, visible_indexes};
use super::session::Xid;
use super::settings::{PoolSettings, table_wait};
use crate::db::database::Replicating;
use crate::db::driver::begin::{Begin, IDLE_MARGIN, MAX_LOCK_WAIT};
use crate::db::driver::dialect::syntax;
use crate::db::driver::query::{all_rows, is_locked_out, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, SqlFiles};
use crate::db::startup::inspect::{Finding, InspectOptions, Inspection, STATEMENT_OVERHEAD};
use crate::db::startup::schema::{Catalog as _, check_tables};
use crate::db::values::letter_status::IS_BLOCKING;

/// Below this `max_allowed_packet`, a message is likely to be too large to store as a dead letter.
const SMALL_PACKET: u64 = 16 * 1024 * 1024;

/// The tables in the connection's database whose engine does not take part in XA transactions, such as MyISAM and
/// FEDERATED.
const TABLES_WITHOUT_XA: &str = "
    SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = DATABASE() AND TABLE_TYPE = 'BASE TABLE'
        AND ENGINE NOT IN (SELECT ENGINE FROM information_schema.ENGINES WHERE XA = 'YES')
    ORDER BY TABLE_NAME";

pub(super) async fn inspect(
    conn: &mut MySqlConnection,
    tables: &Tables,
    options: &InspectOptions,
) -> sqlx::Result<Inspection<MySql>> {
    let flavor = flavor(conn).await?;
    let settings = Settings::read(conn, "VARIABLES").await?;
    let database = resolve_database(conn, tables).await?;
    run::<MySql>(conn, &*LIMIT_WAITS).await?;
    let mut findings = match &database {
        Some(database) => check_tables::<MySql>(conn, tables, database, false).await?,
        None => vec![Finding::problem(
            "the pool's connections have no database: set one in the URL, or with `.schema(..)`",
        )],
    };
    let database = database.unwrap_or_default();
    let [due_index_hint, order_index_hint] =
        index_hints(conn, tables, &database, &mut findings).await?;
    findings.extend(check_engines(conn).await?);
    run::<MySql>(conn, RESTORE_WAITS).await?;
    check_server(&settings, flavor, options, &mut findings);
    check_sessions(&settings, &mut findings);
    let mut names = TableNames::new::<MySql>(tables, &database);
    if let Some(hint) = order_index_hint {
        names.messages_by_key += &format!(" {hint}");
    }
    let files =
        SqlFiles::new(SQL_FILES, &names, syntax::<MySql>()).with("is_blocking", IS_BLOCKING);
    let statements = Statements {
        sql: MySqlSql::load(&files)?,
        shared_sql: SharedSql::load(&files)?,
        tables: names,
        flavor,
        due_index_hint,
    };
    Ok(Inspection {
        findings,
        isolation: pool_isolation(&settings, flavor),
        statements: Arc::new(statements),
        max_payload: (
            settings.max_packet().saturating_sub(STATEMENT_OVERHEAD),
            "max_allowed_packet",
        ),
    })
}

/// READ UNCOMMITTED is raised, because the claim must not read a history that is then rolled back.
fn pool_isolation(settings: &Settings, flavor: Flavor) -> Isolation {
    let [level, _] = flavor.transaction_settings();
    match settings.get(level) {
        Some("READ-UNCOMMITTED" | "READ-COMMITTED") => Isolation::ReadCommitted,
        Some("SERIALIZABLE") => Isolation::Serializable,
        _ if settings.is_on("innodb_snapshot_isolation") => Isolation::RepeatableRead,
        _ => Isolation::InnoDbRepeatableRead,
    }
}

/// Finds the indexes of due messages and of ordering keys by their columns, because a renamed table keeps their names.
async fn index_hints(
    conn: &mut MySqlConnection,
    tables: &Tables,
    database: &str,
    findings: &mut Vec<Finding>,
) -> sqlx::Result<[Option<String>; 2]> {
    const DUE: [&str; 4] = ["status", "consumer_name", "is_retry", "next_attempt_at"];
    const ORDER: [&str; 4] = ["ordering_key", "consumer_name", "status", "id"];
    let name = tables.name(TableKind::Messages);
    let Some(Ok(table)) = MySql::describe(conn, database, &[name]).await?.remove(name) else {
        return Ok([None, None]);
    };
    let qualified = [database, name].map(MySql::quoted).join(".");
    let visible = visible_indexes(conn, &qualified, "TRUE").await?;
    let hints = [DUE, ORDER].map(|columns| {
        let matching = table.indexes.iter().filter(|index| index.parts == columns);
        let mut names = matching.map(|index| MySql::quoted(&index.name));
        let index = names.find(|index| visible.contains(index))?;
        Some(format!("FORCE INDEX ({index})"))
    });
    if hints[0].is_none() {
        findings.push(Finding::warning(format!(
            "the table {name:?} has no visible index on ({}), so each poll reads all of its rows; create the one \
             that `inbox migrate --print` shows",
            DUE.join(", ")
        )));
    }
    Ok(hints)
}

/// Returns the database that holds the tables: the configured schema, or else the connection's database.
pub(super) async fn resolve_database(
    conn: &mut MySqlConnection,
    tables: &Tables,
) -> sqlx::Result<Option<String>> {
    if let Some(schema) = tables.schema_name() {
        return Ok(Some(schema.to_owned()));
    }
    let row = one_row::<MySql>(conn, "SELECT DATABASE()").await?;
    row.optional_text(0)
}

async fn flavor(conn: &mut MySqlConnection) -> sqlx::Result<Flavor> {
    let version = one_row::<MySql>(conn, "SELECT VERSION()").await?.text(0)?;
    let mut flavor = Flavor::of_version(&version);
    let probe = "SELECT @@innodb_snapshot_isolation";
    flavor.has_snapshot_isolation = run::<MySql>(conn, probe).await.is_ok();
    Ok(flavor)
}

async fn check_engines(conn: &mut MySqlConnection) -> sqlx::Result<Option<Finding>> {
    let mut writable = Vec::new();
    for row in all_rows::<MySql>(conn, TABLES_WITHOUT_XA).await? {
        let table = MySql::quoted(&row.text(0)?);
        let denied = denied(conn, &table).await?;
        if ["INSERT", "UPDATE", "DELETE"]
            .iter()
            .any(|write| !denied.iter().any(|it| it == write))
        {
            writable.push(table);
        }
    }
    Ok(Finding::commits_elsewhere(
        "tables without transactions",
        &writable,
    ))
}

fn check_server(
    settings: &Settings,
    flavor: Flavor,
    options: &InspectOptions,
    findings: &mut Vec<Finding>,
) {
    if !flavor.is_supported() {
        findings.push(Finding::problem(format!(
            "the server is {flavor}, but the inbox needs at least MariaDB 10.6 or MySQL 8.0"
        )));
    }
    if options.behind_pooler {
        findings.push(Finding::problem(
            "transaction poolers are not supported on MariaDB and MySQL: remove `.behind_transaction_pooler()`, and \
             connect directly",
        ));
    }
    let [_, of_transactions] = flavor.transaction_settings();
    for name in ["read_only", "super_read_only", of_transactions] {
        if settings.is_on(name) {
            findings.push(Finding::cannot_write(format!(
                "{name} is on, as on a replica, but the inbox must write; connect the pool to the primary, or \
                 turn it off"
            )));
        }
    }
    if settings.is_on("log_bin") && settings.get("binlog_format") == Some("STATEMENT") {
        findings.push(Finding::cannot_write(
            "binlog_format = STATEMENT: the server rejects writes at the isolation level READ COMMITTED; set it to ROW \
             or MIXED",
        ));
    }
    let packet = settings.max_packet();
    if packet < SMALL_PACKET {
        findings.push(Finding::warning(format!(
            "max_allowed_packet = {packet}: a message of about that size cannot be processed or dead-lettered; set it \
             above the size of the largest message, for example to {SMALL_PACKET}"
        )));
    }
    for name in ["idle_transaction_timeout", "wait_timeout"] {
        let limit = settings.get(name);
        let limit = limit.and_then(|text| text.parse().ok()).filter(|s| *s > 0);
        if let Some(limit) = limit.map(Duration::from_secs)
            && limit < options.max_handler
        {
            findings.push(Finding::warning(format!(
                "{name} = {} s is shorter than the longest handler timeout of {} s: the server will disconnect a \
                 handler that waits that long between statements; raise the setting or lower the timeout",
                limit.as_secs(),
                options.max_handler.as_secs_f64()
            )));
        }
    }
}

/// The inbox cannot just override these settings, because statements outside a worker's session depend on them too.
fn check_sessions(settings: &Settings, findings: &mut Vec<Finding>) {
    if !settings.is_on("autocommit") {
        findings.push(Finding::problem(
            "autocommit is off on the pool's sessions: statements outside a transaction would never be committed; \
             turn it on",
        ));
    }
    if settings.is_on("sql_safe_updates") {
        findings.push(Finding::problem(
            "sql_safe_updates is on for the pool's sessions: the server would reject the updates of parked and \
             replayed messages; turn it off",
        ));
    }
    let completion = settings.get("completion_type");
    if let Some(completion) = completion.filter(|kind| *kind != "NO_CHAIN") {
        findings.push(Finding::problem(format!(
            "completion_type = {completion} on the pool's sessions: each COMMIT begins another transaction or closes \
             the connection; set it to NO_CHAIN"
        )));
    }
    for name in [
        "character_set_client",
        "character_set_connection",
        "character_set_results",
    ] {
        let characters = settings.get(name).unwrap_or_default();
        if characters != "utf8mb4" {
            findings.push(Finding::problem(format!(
                "{name} = {characters} on the pool's sessions: a message with characters outside that set could not \
                 be parked or dead-lettered; use utf8mb4, which is the default if the URL has no charset"
            )));
            break;
        }
    }
    let mode = settings.get("sql_mode").unwrap_or_default();
    if mode.split(',').any(|mode| mode == "EMPTY_STRING_IS_NULL") {
        findings.push(Finding::problem(
            "sql_mode has EMPTY_STRING_IS_NULL on the pool's sessions: a message with an empty payload could not be \
             parked or dead-lettered, and failures could not be counted; remove that mode",
        ));
    }
}

/// Tries an empty XA transaction, because many servers speak the MySQL protocol without supporting the same SQL.
pub(super) async fn try_transaction(
    conn: &mut MySqlConnection,
    statements: &Statements,
) -> sqlx::Result<Option<Finding>> {
    let begin = Begin {
        isolation: Isolation::ReadCommitted,
        lock_timeout: MAX_LOCK_WAIT,
        idle_timeout: IDLE_MARGIN,
    };
    let trial = async {
        let settings = PoolSettings::read(conn, statements.flavor).await?;
        let waits = settings.own_waits(&begin, table_wait(&begin));
        let (options, xid) = (settings.options(&begin, &waits), Xid::new());
        let transaction =
            format!("SET SESSION {options}; XA START {xid}; XA END {xid}; XA ROLLBACK {xid}");
        let ran = run::<MySql>(conn, transaction).await;
        ran.and(run::<MySql>(conn, settings.restore).await)
    };
    match trial.await {
        // Even an empty transaction waits for a backup's lock.
        Err(error) if is_locked_out::<MySql>(&error) => Err(error),
        Err(refusal) if number(&refusal).is_some() => Ok(Some(Finding::problem(format!(
            "the server rejected the XA transaction that handlers run in, or its settings ({refusal}); connect \
             directly to a MariaDB or MySQL server that is not part of a Galera cluster"
        )))),
        other => other.map(|()| None),
    }
}

impl Replicating for MySql {
    async fn check_durability(
        conn: &mut MySqlConnection,
        statements: &Statements,
    ) -> sqlx::Result<Vec<Finding>> {
        let settings = Settings::read(conn, "VARIABLES").await?;
        let mut findings = check_flushes(&settings, statements.flavor);
        if settings.is_on("log_bin") {
            findings.extend(match check_replicas(conn, &settings).await {
                Err(sqlx::Error::Database(error)) => {
                    Some(Finding::failover_not_checked(error.message()))
                }
                checked => checked?,
            });
        }
        Ok(findings)
    }
}

fn check_flushes(settings: &Settings, flavor: Flavor) -> Vec<Finding> {
    let flush = settings.get("innodb_flush_log_at_trx_commit");
    let of_innodb = flush.filter(|it| !matches!(*it, "1" | "3"));
    let of_innodb =
        of_innodb.map(|it| format!("innodb_flush_log_at_trx_commit = {it}, so a crash"));
    // InnoDB leaves flushing a commit to the binary log. MariaDB's does it itself with the value 3, or if it holds that log.
    let is_in_innodb = settings
        .get("binlog_storage_engine")
        .is_some_and(|it| it.eq_ignore_ascii_case("innodb"));
    let relies_on_log =
        settings.is_on("log_bin") && !is_in_innodb && !(flavor.is_mariadb && flush == Some("3"));
    let of_log = settings
        .get("sync_binlog")
        .filter(|it| relies_on_log && *it != "1");
    let of_log = of_log
        .map(|it| format!("the binary log is on with sync_binlog = {it}, so a power failure"));
    let events = of_innodb.into_iter().chain(of_log);
    events
        .map(|event| Finding::lossy_commits(&event, "set it to 1"))
        .collect()
}

async fn check_replicas(
    conn: &mut MySqlConnection,
    settings: &Settings,
) -> sqlx::Result<Option<Finding>> {
    let status = Settings::read(conn, "GLOBAL STATUS").await?;
    let count = |name: &str| status.get(name)?.parse::<usize>().ok();
    // Unlike the setting, the status turns off when replication falls back to asynchronous after a timeout.
    let waits = ["source", "master"].into_iter().any(|role| {
        status.is_on(&format!("Rpl_semi_sync_{role}_status"))
            && settings.get(&format!("rpl_semi_sync_{role}_wait_point")) == Some("AFTER_SYNC")
            && count(&format!("Rpl_semi_sync_{role}_clients")) > Some(0)
    });
    if waits {
        return Ok(None);
    }
    // Only MariaDB counts its replicas without a privilege.
    let replicas = match count("Slaves_connected") {
        Some(replicas) => replicas,
        None => all_rows::<MySql>(conn, "SHOW REPLICAS").await?.len(),
    };
    // MariaDB also counts backups and other readers of the log, which do not register as replicas.
    if replicas > 0 && count("Slave_connections") == Some(0) {
        let why = "a client reads the binary log, but has not registered as a replica";
        return Ok(Some(Finding::failover_not_checked(why)));
    }
    let remedy = "use semisynchronous replication with the wait point AFTER_SYNC";
    Ok((replicas > 0).then(|| Finding::lossy_failover("any replica", remedy)))
}

/// All settings or status variables, by name.
struct Settings(HashMap<String, String>);

impl Settings {
    async fn read(conn: &mut MySqlConnection, kind: &str) -> sqlx::Result<Self> {
        let rows = all_rows::<MySql>(conn, format!("SHOW {kind}")).await?;
        let pairs = rows.iter().map(|row| {
            Ok((
                row.text("variable_name")?,
                row.optional_text("value")?.unwrap_or_default(),
            ))
        });
        pairs.collect::<sqlx::Result<_>>().map(Self)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        !matches!(self.get(name), None | Some("OFF" | "0" | ""))
    }

    fn max_packet(&self) -> u64 {
        let bytes = self.get("max_allowed_packet");
        bytes.and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
    }
}
