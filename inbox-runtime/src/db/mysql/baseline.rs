//! Records a session's state at checkout, and restores it after a handler.

use inbox_core::__private::Backend as _;
use sqlx::{MySql, MySqlConnection};

use super::dialect::{Flavor, Statements, literal};
use crate::db::dialect::list;
use crate::db::driver::{Row, all_rows, garbled, run};

/// The settings to restore, in this order. The server has no RESET ALL.
const SETTINGS: &[&str] = &[
    "sql_mode",
    "time_zone",
    "character_set_client",
    "character_set_results",
    "character_set_connection",
    "collation_connection",
    "lc_time_names",
    "foreign_key_checks",
    "unique_checks",
    "sql_safe_updates",
    "sql_select_limit",
    "sql_auto_is_null",
    "max_join_size",
    "sql_big_selects",
    "completion_type",
    "div_precision_increment",
    "group_concat_max_len",
    "default_storage_engine",
    "default_week_format",
    "lock_wait_timeout",
    "wait_timeout",
    "auto_increment_increment",
    "auto_increment_offset",
    "net_read_timeout",
    "net_write_timeout",
    "max_sort_length",
    "sort_buffer_size",
    "tmp_table_size",
    "updatable_views_with_limit",
];

/// Settings that MySQL lacks, or that need a privilege there.
const MARIADB_SETTINGS: &[&str] = &[
    "innodb_strict_mode",
    "max_statement_time",
    "idle_transaction_timeout",
    "idle_readonly_transaction_timeout",
    "idle_write_transaction_timeout",
    "check_constraint_checks",
    "default_regex_flags",
    "max_recursive_iterations",
    "max_session_mem_used",
    "old_mode",
    "tmp_disk_table_size",
];

/// Settings that MariaDB lacks.
const MYSQL_SETTINGS: &[&str] = &[
    "block_encryption_mode",
    "cte_max_recursion_depth",
    "max_execution_time",
    "windowing_use_high_precision",
];

#[derive(Debug)]
pub(super) struct Baseline {
    /// The SQL that restores the settings, and then selects the fingerprint and the names of user variables.
    clean_up: String,
    /// A summary of the state that cannot be restored.
    fingerprint: Vec<String>,
    /// `innodb_lock_wait_timeout`.
    pub(super) lock_wait: String,
}

impl Baseline {
    pub(super) async fn read(
        conn: &mut MySqlConnection,
        statements: &Statements,
    ) -> sqlx::Result<Self> {
        let flavor = statements.flavor;
        let of_transactions = ["isolation", "read_only"]
            .map(|name| format!("{}_{name}", flavor.transaction_prefix()));
        let mut names = vec!["innodb_lock_wait_timeout"];
        names.extend(SETTINGS);
        names.extend(of_transactions.iter().map(String::as_str));
        if flavor.is_mariadb {
            names.extend(MARIADB_SETTINGS);
        } else {
            names.extend(MYSQL_SETTINGS);
        }
        if flavor.has_snapshot_isolation {
            names.push("innodb_snapshot_isolation");
        }
        let values = list(&names, |name| format!("CAST(@@SESSION.{name} AS CHAR)"));
        let fingerprint = fingerprint(flavor);
        let select = format!("SELECT {values}; {fingerprint}");
        let rows = all_rows::<MySql>(conn, select).await?;
        let (row, rest) = rows.split_first().ok_or_else(garbled)?;

        let mut text =
            "SET SESSION autocommit = 1, timestamp = DEFAULT, last_insert_id = 0".to_owned();
        for (column, name) in names.iter().enumerate() {
            text += &format!(", {name} = {}", as_sql(row.optional_text(column)?));
        }
        if flavor.is_mariadb {
            text += ", system_versioning_asof = DEFAULT";
        }
        text += &format!("; DO RELEASE_ALL_LOCKS(); {fingerprint}");
        if flavor.has_user_variables {
            text += &format!("; {}", flavor.user_variables());
        }
        Ok(Self {
            clean_up: text,
            fingerprint: column(rest, 1)?,
            lock_wait: row.text(0)?,
        })
    }

    /// Cleans up, and runs `then` in the same round trip. Fails if the session has state that cannot be restored.
    pub(super) async fn restore(
        &self,
        conn: &mut MySqlConnection,
        then: Option<&str>,
    ) -> sqlx::Result<()> {
        let text = match then {
            Some(then) => format!("{}; {then}", self.clean_up),
            None => self.clean_up.clone(),
        };
        let rows = all_rows::<MySql>(conn, text).await?;
        let (fingerprint, variables) = rows
            .split_at_checked(self.fingerprint.len())
            .ok_or_else(garbled)?;
        if column(fingerprint, 1)? != self.fingerprint {
            return Err(sqlx::Error::Protocol(
                "a handler changed its session's database, role or binary logging, or left temporary tables, an open \
                 HANDLER or an unread result"
                    .to_owned(),
            ));
        }
        // Some handlers set a user variable for every message, for an audit trigger. That must not close the session.
        if !variables.is_empty() {
            let unset = list(&column(variables, 0)?, |name| {
                format!("@{} = NULL", MySql::quoted(name))
            });
            run::<MySql>(conn, format!("SET {unset}")).await?;
        }
        Ok(())
    }
}

/// Returns the SQL that selects the fingerprint as rows of name and value.
fn fingerprint(flavor: Flavor) -> String {
    let created = if flavor.is_mariadb {
        "Com_create_temporary_table"
    } else {
        "Com_create_table"
    };
    // These counters are the only trace of a temporary table or an open HANDLER, so even a closed one counts.
    format!(
        "SELECT 'session', CONCAT_WS('/', HEX(COALESCE(DATABASE(), '')), HEX(COALESCE(CURRENT_ROLE(), '')), \
         @@sql_log_bin); SHOW SESSION STATUS WHERE Variable_name IN ('{created}', 'Com_ha_open')"
    )
}

fn column(rows: &[Row<MySql>], column: usize) -> sqlx::Result<Vec<String>> {
    rows.iter().map(|row| row.text(column)).collect()
}

/// Formats a setting's value. Numbers are not quoted, because numeric settings reject strings.
fn as_sql(value: Option<String>) -> String {
    let Some(value) = value else {
        return "NULL".to_owned();
    };
    let is_number = !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_number { value } else { literal(&value) }
}
