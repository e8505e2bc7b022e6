//! The settings and checks with which each transaction starts. `sql/postgres/claim.sql` explains them.

use super::errors::{DIVISION_BY_ZERO, sqlstate};
use super::literals::text;
use crate::db::driver::query::read_only;

/// Makes the server notice a closed connection while a statement runs. It is missing on PostgreSQL 13 and Windows.
pub(super) const CHECK_CONNECTION: (&str, &str) = ("client_connection_check_interval", "500");

/// The settings that limit a transaction's waits, with their values in milliseconds.
pub(super) type Timeouts = [(&'static str, i32); 2];

/// A worker's setting between transactions.
pub(super) const READ_ONLY: (&str, &str) = ("default_transaction_read_only", "on");

/// Makes the open transaction wait at least for the local disk.
pub(super) const FLUSH_COMMIT: &str = "CASE current_setting('synchronous_commit') \
     WHEN 'off' THEN set_config('synchronous_commit', 'local', true) END";

/// Returns an expression that divides by zero if the application's transactions would be read-only on this session.
pub(super) fn unless_read_only(behind_pooler: bool, set_by_pool: Option<&str>) -> String {
    let (name, on) = READ_ONLY;
    if behind_pooler {
        return format!("1 / (current_setting('{name}') <> '{on}')::int");
    }
    // The worker's own value hides the server's. Setting NULL returns the server's, also after a reload, and the second
    // call undoes that. `pg_settings.reset_val` has it too, but that view formats every setting.
    format!(
        "1 / (set_config('{name}', {}, true) <> set_config('{name}', '{on}', true))::int",
        text(set_by_pool)
    )
}

/// Explains the error of a statement that divides by zero if the database is read-only.
pub(super) fn explain_guard(error: sqlx::Error) -> sqlx::Error {
    match sqlstate(&error) {
        Some(DIVISION_BY_ZERO) => read_only(),
        _ => error,
    }
}
