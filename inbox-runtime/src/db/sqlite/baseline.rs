//! Records a connection's state at checkout, and restores it after a handler.

use inbox_core::__private::Backend as _;
use sqlx::{Sqlite, SqliteConnection};

use crate::db::driver::run;

macro_rules! settings {
    ($($pragma:literal)*) => {
        concat!(
            "SELECT (SELECT group_concat(name || '=' || file) FROM pragma_database_list WHERE name <> 'temp') \
             || ',' || ('a' LIKE 'A')",
            $(" || ',' || COALESCE((SELECT * FROM pragma_", $pragma, "), '')",)*
        )
    };
}

/// Selects a summary of the attached databases, the case sensitivity of LIKE, and all per-connection settings.
const SETTINGS: &str = settings!(
    "analysis_limit" "automatic_index" "cache_size" "cache_spill" "cell_size_check" "checkpoint_fullfsync"
    "count_changes" "empty_result_callbacks" "foreign_keys" "full_column_names" "fullfsync"
    "ignore_check_constraints" "journal_mode" "journal_size_limit" "legacy_alter_table" "locking_mode"
    "max_page_count" "query_only" "read_uncommitted" "recursive_triggers" "reverse_unordered_selects"
    "secure_delete" "short_column_names" "synchronous" "temp_store" "threads" "trusted_schema"
    "writable_schema"
);

/// Kind, name and definition.
type TemporaryObject = (String, String, String);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Baseline {
    temporary: Vec<TemporaryObject>,
    settings: String,
    /// The one setting that a SELECT cannot read.
    wal_autocheckpoint: i64,
}

impl Baseline {
    pub(super) async fn read(conn: &mut SqliteConnection) -> sqlx::Result<Self> {
        let checkpoint = sqlx::query_scalar("PRAGMA wal_autocheckpoint");
        Ok(Self {
            temporary: temporary(conn).await?,
            settings: sqlx::query_scalar(SETTINGS).fetch_one(&mut *conn).await?,
            wal_autocheckpoint: checkpoint.fetch_one(conn).await?,
        })
    }

    pub(super) const fn has_temporary_objects(&self) -> bool {
        !self.temporary.is_empty()
    }

    /// Drops new temporary objects. Returns `true` if the connection then matches the baseline.
    pub(super) async fn restore(&self, conn: &mut SqliteConnection) -> sqlx::Result<bool> {
        let mut found = Self::read(conn).await?;
        if found.temporary != self.temporary {
            found
                .temporary
                .retain(|object| !self.temporary.contains(object));
            for (kind, name, _) in &found.temporary {
                let name = Sqlite::quoted(name);
                run::<Sqlite>(conn, format!("DROP {kind} IF EXISTS temp.{name}")).await?;
            }
            found.temporary = temporary(conn).await?;
        }
        Ok(found == *self)
    }
}

/// Lists temporary tables, views and triggers. Indexes and SQLite's internal tables are dropped along with them.
async fn temporary(conn: &mut SqliteConnection) -> sqlx::Result<Vec<TemporaryObject>> {
    sqlx::query_as(
        "SELECT type, name, sql FROM temp.sqlite_schema \
         WHERE type <> 'index' AND name NOT LIKE 'sqlite!_%' ESCAPE '!'",
    )
    .fetch_all(conn)
    .await
}
