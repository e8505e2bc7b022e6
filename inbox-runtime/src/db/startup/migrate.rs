//! Runs the migration files with the table names that the user chose.
//!
//! A migration ends by recording its own version. It also records the oldest version that may still use the tables
//! (`version.rs`). If no migration is pending, nothing is locked or written.
//!
//! A schema-only dump has the tables without those records. Every migration after the first must therefore tolerate
//! that its changes already exist.

use inbox_core::schema::{TableKind, Tables};

use super::schema::{Catalog, advise_on_other_schemas};
use super::version::{MIGRATIONS, VERSION, too_new, unmet_version};
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{all_rows, run};

/// The SQL files of one database.
pub(in crate::db) type Files = [&'static str; MIGRATIONS.len()];

/// The error returned when the inbox tables cannot be created or upgraded.
///
/// # Examples
///
/// ```
/// # async fn example(pool: sqlx::PgPool) {
/// use inbox_runtime::schema::MigrationError;
///
/// if let Err(MigrationError::Database(error)) = inbox_runtime::migrate(&pool).await {
///     eprintln!("the database is unavailable: {error}");
/// }
/// # }
/// ```
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// A table or schema name is invalid.
    #[error(transparent)]
    InvalidTableNames(#[from] inbox_core::schema::InvalidTableNames),
    /// A schema was configured, but the database does not support schemas.
    #[error("{database} has no schemas: remove `.schema({schema:?})`")]
    NoSchemas {
        /// The name of the database system.
        database: &'static str,
        /// The configured schema.
        schema: String,
    },
    /// Neither the connection URL nor the configured schema names a database. Only MySQL and MariaDB return this.
    #[error(
        "the connection has no database for the inbox tables: set one in its URL, or with `.schema(..)`"
    )]
    NoDatabase,
    /// [`Tables::colocate_with`] was set, but the database does not have Citus.
    #[error(
        "only Citus can distribute the claims: run `CREATE EXTENSION citus` on PostgreSQL, or remove `colocate_with`"
    )]
    NoCitus,
    /// The server is a worker node of a Citus cluster.
    #[error("the server is a Citus worker node: connect to the coordinator")]
    NotCoordinator,
    /// The schema is one that Citus distributes as a whole.
    #[error(
        "Citus distributes the schema {schema:?}: choose a new schema for the inbox tables with `.schema(..)`"
    )]
    DistributedSchema {
        /// The schema's name.
        schema: String,
    },
    /// The inbox's tables exist without the table of claims. Only MySQL and MariaDB return this.
    #[error(
        "the inbox tables exist without the table of claims {table:?}, and an empty one would let messages be applied \
         twice: restore that table, or set its actual name with `.processed(..)` or `--processed-table`"
    )]
    NoClaimsTable {
        /// The configured name of the table.
        table: String,
    },
    /// A later release has migrated the tables, and [no longer allows](crate::schema) this one to use them.
    #[error("{}", too_new(*required, *supported))]
    TablesTooNew {
        /// The oldest schema version that may use the tables.
        required: i64,
        /// This release's schema version, which is the number of its last migration.
        supported: i64,
    },
    /// A statement of a migration failed.
    #[error("migration {version} of the inbox tables failed")]
    Failed {
        /// The number of the migration, starting at 1.
        version: i64,
        /// The database's error.
        source: sqlx::Error,
    },
    /// Connecting failed, or a query outside the migration failed.
    #[error("the inbox tables could not be migrated")]
    Database(#[from] sqlx::Error),
}

inbox_core::debug_as_display!(MigrationError);

/// Returns the name and SQL of each migration, with the configured table names substituted.
pub(crate) fn migrations<'a, Db: Dialect>(
    files: &'a [&str],
    tables: &'a Tables,
) -> impl Iterator<Item = (&'static str, String)> {
    let published = Tables::default();
    // An index is named after its table, plus a suffix.
    let rename = move |word: &str| {
        TableKind::ALL.iter().find_map(|&kind| {
            let chosen = tables.name(kind);
            match word.strip_prefix(published.name(kind))? {
                "" => Some(Db::quoted_table(tables, kind)),
                suffix => Some(Db::quoted(&format!("{chosen}{suffix}"))),
            }
        })
    };
    let files = files.iter().map(move |sql| {
        let creates = |kind: &TableKind| {
            let mut lines = sql.lines().filter(|it| it.starts_with("CREATE TABLE"));
            lines.any(|line| {
                line.split(' ')
                    .any(|it| it == Tables::default().name(*kind))
            })
        };
        let created = Vec::from_iter(TableKind::ALL.iter().copied().filter(creates));
        let closing = Db::close_new_tables(tables, &created).map(|sql| format!("\n{sql};\n"));
        replace_words(sql, &rename) + &closing.unwrap_or_default()
    });
    MIGRATIONS.into_iter().zip(files)
}

/// Returns the version and SQL of each migration that has not been applied to the tables in `schema`.
pub(in crate::db) async fn pending<Db: Catalog>(
    conn: &mut Db::Connection,
    files: Files,
    tables: &Tables,
    schema: &str,
) -> Result<Vec<(i64, String)>, MigrationError> {
    let mut all =
        Vec::from_iter((1_i64..).zip(migrations::<Db>(&files, tables).map(|(_, sql)| sql)));
    let [ledger, claims] = [TableKind::Migrations, TableKind::Processed].map(|it| tables.name(it));
    if Db::describe(conn, schema, &[ledger]).await?.is_empty() {
        return Ok(all);
    }
    let table = Db::quoted_table(tables, TableKind::Migrations);
    if let Some(required) = unmet_version::<Db>(conn, &table).await? {
        return Err(MigrationError::TablesTooNew {
            required,
            supported: VERSION,
        });
    }
    let mut applied = Vec::<i64>::new();
    for row in all_rows::<Db>(conn, format!("SELECT version FROM {table}")).await? {
        applied.push(row.integer(0)?);
    }
    // The first migration creates its own table last, so only the rows are missing, as after a schema-only dump. The
    // namespace is left to `build()`, which warns that it differs from that of the original.
    if applied.is_empty() && !Db::describe(conn, schema, &[claims]).await?.is_empty() {
        all[0].1 = format!("INSERT INTO {table} (version, min_version) VALUES (1, 1)");
    }
    all.retain(|(version, _)| !applied.contains(version));
    Ok(all)
}

/// Applies the [`pending`] migrations, and returns warnings. The caller holds a lock that excludes other processes.
pub(in crate::db) async fn apply<Db: Catalog>(
    conn: &mut Db::Connection,
    files: Files,
    tables: &Tables,
    schema: &str,
) -> Result<Vec<String>, MigrationError> {
    let mut warnings = Vec::new();
    for (version, sql) in pending::<Db>(conn, files, tables, schema).await? {
        let applied = run::<Db>(conn, sql).await;
        applied.map_err(|source| MigrationError::Failed { version, source })?;
        if version == 1 {
            let names = Vec::from_iter(TableKind::ALL.iter().map(|&it| tables.name(it)));
            let advice = advise_on_other_schemas::<Db>(conn, schema, &names).await?;
            warnings.extend(advice.map(|advice| {
                format!("created empty tables in the schema `{schema}`, {advice}, or messages can be applied twice")
            }));
        }
    }
    Ok(warnings)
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
