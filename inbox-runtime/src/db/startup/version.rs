//! Lets a later release lock this one out of tables whose rows it would misread.
//!
//! A release's version is the number of its last migration. Only startup compares it, so no message pays for that.

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::one_row;

/// The migrations, oldest first. Each database has a file for each.
pub(super) const MIGRATIONS: [&str; 3] = ["inbox", "builds", "limits"];

pub(super) const VERSION: i64 = MIGRATIONS.len() as i64;

/// Returns the version that the migrations in `table` require, if this release is older.
pub(super) async fn unmet_version<Db: Dialect>(
    conn: &mut Db::Connection,
    table: &str,
) -> sqlx::Result<Option<i64>> {
    let row = one_row::<Db>(conn, format!("SELECT max(min_version) FROM {table}")).await?;
    Ok(row.optional_integer(0)?.filter(|it| *it > VERSION))
}

pub(super) fn too_new(required: i64, supported: i64) -> String {
    format!(
        "the inbox tables require schema version {required} or later, but this release has version {supported}: \
         upgrade the service or the CLI to the release that migrated them"
    )
}
