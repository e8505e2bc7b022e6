//! Runs the published SQL files with the table names that the user chose.

use inbox_core::{TableKind, Tables};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{AssertSqlSafe, SqlSafeStr as _};

use super::dialect::Dialect;

/// The migrations, oldest first. Each database has a file for each.
const MIGRATIONS: [&str; 1] = ["inbox"];

/// The SQL files of one database.
pub(super) type Files = [&'static str; MIGRATIONS.len()];

/// Why the tables could not be created or upgraded.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// A table or schema name cannot be used.
    #[error(transparent)]
    InvalidTableNames(#[from] inbox_core::InvalidTableNames),
    /// The database has no schemas.
    #[error("{database} has no schemas: remove `.schema({schema:?})`")]
    NoSchemas {
        /// The database.
        database: &'static str,
        /// The schema asked for.
        schema: String,
    },
    /// The connection has no database, and none was asked for.
    #[error(
        "the connection has no database for the inbox tables: name one in its address, or with `.schema(..)`"
    )]
    NoDatabase,
    /// The migration failed.
    #[error("the inbox tables could not be migrated")]
    Migrate(#[from] sqlx::migrate::MigrateError),
    /// No connection, or a query failed.
    #[error("the inbox tables could not be migrated")]
    Database(#[from] sqlx::Error),
}

inbox_core::debug_in_words!(MigrationError);

/// The name and the SQL of each of these migrations, for tables with these names.
pub(crate) fn migrations<'a, Db: Dialect>(
    files: &'a [&str],
    tables: &'a Tables,
) -> impl Iterator<Item = (&'static str, String)> {
    let published = Tables::default();
    // The name of an index is that of its table and a suffix.
    let rename = move |word: &str| {
        TableKind::ALL.iter().find_map(|&kind| {
            let chosen = tables.name(kind);
            match word.strip_prefix(published.name(kind))? {
                "" => Some(Db::quoted_table(tables, kind)),
                suffix => Some(Db::quoted(&format!("{chosen}{suffix}"))),
            }
        })
    };
    let files = files.iter().map(move |sql| replace_words(sql, &rename));
    MIGRATIONS.into_iter().zip(files)
}

/// A migrator with a ledger of its own, apart from the application's `_sqlx_migrations`.
pub(super) fn migrator<Db: Dialect>(files: Files, tables: &Tables) -> Migrator {
    let migrations = (1..).zip(migrations::<Db>(&files, tables));
    let migrations = migrations.map(|(version, (name, sql))| {
        let sql = AssertSqlSafe(sql).into_sql_str();
        Migration::new(version, name.into(), MigrationType::Simple, sql, false)
    });
    let mut migrator = Migrator::with_migrations(migrations.collect());
    migrator.dangerous_set_table_name(Db::quoted_table(tables, TableKind::Migrations));
    if let Some(schema) = tables.schema_name() {
        migrator.create_schema(Db::quoted(schema));
    }
    migrator
}

fn replace_words(sql: &str, replacement: impl Fn(&str) -> Option<String>) -> String {
    let ends_word = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let mut replaced = String::with_capacity(sql.len());
    for piece in sql.split_inclusive(ends_word) {
        let (word, separator) = piece.split_at(piece.find(ends_word).unwrap_or(piece.len()));
        replaced.extend([replacement(word).as_deref().unwrap_or(word), separator]);
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_are_replaced() {
        let rename = |word: &str| (word == "inbox").then(|| "a.b".to_owned());
        assert_eq!(
            replace_words("CREATE inbox_x inbox(inbox);", rename),
            "CREATE inbox_x a.b(a.b);"
        );
    }
}
