//! The few session settings that the inbox changes for a transaction, or restores after it. All others belong to the
//! application.

use inbox_core::__internal::Isolation;
use sqlx::{MySql, MySqlConnection};

use super::dialect::{Flavor, literal, seconds};
use crate::db::driver::begin::{Begin, IDLE_MARGIN, MAX_LOCK_WAIT};
use crate::db::driver::dialect::list;
use crate::db::driver::query::one_row;

/// The settings that the inbox changes, and those on which its claims and stored text depend.
#[derive(Debug)]
pub(super) struct PoolSettings {
    flavor: Flavor,
    /// The statement that restores them.
    pub(super) restore: String,
    /// The part of that statement that [`options`](Self::options) does not always replace.
    pub(super) restore_others: String,
    /// `innodb_lock_wait_timeout`.
    pub(super) lock_wait: String,
    /// `lock_wait_timeout`, and the two [`limits`](Flavor::limits).
    limits: [String; 3],
    /// The server's `read_only`, which `super_read_only` implies, or the session's `transaction_read_only`.
    pub(super) is_read_only: bool,
}

impl PoolSettings {
    pub(super) async fn read(conn: &mut MySqlConnection, flavor: Flavor) -> sqlx::Result<Self> {
        let [isolation, read_only] = flavor.transaction_settings();
        let [(idle, _), (statement, _)] = flavor.limits();
        let options = [
            "innodb_lock_wait_timeout",
            "lock_wait_timeout",
            idle,
            statement,
            isolation,
        ];
        let mut names = Vec::from(options);
        names.extend([
            read_only,
            "unique_checks",
            "character_set_client",
            "character_set_results",
            "collation_connection",
        ]);
        names.extend(
            flavor
                .has_snapshot_isolation
                .then_some("innodb_snapshot_isolation"),
        );
        let values = list(&names, |name| format!("CAST(@@SESSION.{name} AS CHAR)"));
        let select = format!("SELECT {values}, CAST(@@GLOBAL.read_only AS CHAR)");
        let row = one_row::<MySql>(conn, select).await?;
        let mut assignments = Vec::new();
        for (column, name) in names.iter().enumerate() {
            assignments.push(format!("{name} = {}", as_sql(row.optional_text(column)?)));
        }
        let others = assignments.split_off(options.len()).join(", ");
        // `timestamp` sets the session's clock, and so the age of its claims.
        let restore_others = format!("SET SESSION autocommit = 1, timestamp = DEFAULT, {others}");
        Ok(Self {
            flavor,
            restore: format!("{restore_others}, {}", assignments.join(", ")),
            restore_others,
            lock_wait: row.text(0)?,
            limits: [row.text(1)?, row.text(2)?, row.text(3)?],
            // MySQL shows a number, and MariaDB a word.
            is_read_only: [row.text(options.len())?, row.text(names.len())?]
                .iter()
                .any(|switch| !matches!(&**switch, "0" | "OFF")),
        })
    }

    /// Returns the assignments that give the session the options of its next transaction, which end with these
    /// [`waits`](Self::waits).
    pub(super) fn options(&self, begin: &Begin, waits: &str) -> String {
        let flavor = self.flavor;
        let (isolation, snapshot_isolation) = match begin.isolation {
            // An UPDATE that scans a small table must skip the locked rows that it does not need. With this setting, which
            // MariaDB 11.8 has on by default, it would wait for them.
            Isolation::ReadCommitted if flavor.has_snapshot_isolation => {
                ("READ-COMMITTED", ", innodb_snapshot_isolation = OFF")
            }
            Isolation::ReadCommitted => ("READ-COMMITTED", ""),
            Isolation::InnoDbRepeatableRead if flavor.has_snapshot_isolation => {
                ("REPEATABLE-READ", ", innodb_snapshot_isolation = OFF")
            }
            Isolation::InnoDbRepeatableRead => ("REPEATABLE-READ", ""),
            // InnoDB's default REPEATABLE READ reads from the snapshot, but overwrites rows that were committed after it.
            Isolation::RepeatableRead if flavor.has_snapshot_isolation => {
                ("REPEATABLE-READ", ", innodb_snapshot_isolation = ON")
            }
            _ => ("SERIALIZABLE", ""),
        };
        let [level, _] = flavor.transaction_settings();
        let [(idle, idle_unit), (statement, statement_unit)] = flavor.limits();
        let [_, pool_idle, pool_statement] = &self.limits;
        // The statement timeout ends the statement of a process that has died.
        let limit = seconds(begin.idle_timeout);
        format!(
            "{idle} = {}, {statement} = {}, {level} = '{isolation}'{snapshot_isolation}, {waits}",
            stricter(pool_idle, limit * idle_unit),
            stricter(pool_statement, limit * statement_unit),
        )
    }

    /// Returns the [`waits`](Self::waits) of the inbox's own statements.
    pub(super) fn own_waits(&self, begin: &Begin, for_table: u64) -> String {
        self.waits(&seconds(begin.lock_timeout).to_string(), for_table)
    }

    /// Returns the assignments that limit the waits for a row and for a table, in seconds.
    pub(super) fn waits(&self, for_row: &str, for_table: u64) -> String {
        let for_table = stricter(&self.limits[0], for_table);
        format!("innodb_lock_wait_timeout = {for_row}, lock_wait_timeout = {for_table}")
    }
}

/// Returns how many seconds a transaction waits for a table.
///
/// A COMMIT is never killed, so only this ends its wait for a backup. The handler's own timeout comes first.
pub(super) fn table_wait(begin: &Begin) -> u64 {
    let of_handler = seconds(begin.idle_timeout).saturating_sub(seconds(IDLE_MARGIN));
    (of_handler + 1).max(seconds(MAX_LOCK_WAIT))
}

/// Returns the pool's limit if it has one, and that is below ours.
fn stricter(of_pool: &str, limit: u64) -> String {
    match of_pool.parse::<f64>() {
        Ok(value) if value > 0.0 && value < limit as f64 => of_pool.to_owned(),
        _ => limit.to_string(),
    }
}

/// Formats a setting's value. Numbers are not quoted, because numeric settings reject strings.
fn as_sql(value: Option<String>) -> String {
    let Some(value) = value else {
        return "NULL".to_owned();
    };
    let is_number = !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_number { value } else { literal(&value) }
}
