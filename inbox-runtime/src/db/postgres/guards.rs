//! The checks that each transaction evaluates with its first statement. `sql/postgres/claim.sql` explains them.

use super::literals::text;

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
