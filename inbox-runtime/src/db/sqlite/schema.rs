//! Describes a table from SQLite's pragmas.

use inbox_core::__internal::Backend as _;
use sqlx::{Sqlite, SqliteConnection};

use crate::db::driver::dialect::list;
use crate::db::driver::query::{Query, one_row};
use crate::db::startup::schema::{Catalog, Column, Content, Described, Index, Table};

const TABLE: &str = "
    SELECT CASE WHEN type = 'view' THEN 'a view' WHEN rootpage = 0 THEN 'virtual' END AS kind,
        EXISTS (SELECT 1 FROM pragma_foreign_key_list($1, $2) WHERE on_delete = 'CASCADE') AS cascades
    FROM sqlite_master WHERE name = $1 COLLATE NOCASE AND type IN ('table', 'view')";

/// A primary key without an index is the rowid.
const COLUMNS: &str = "
    SELECT lower(name) AS name, upper(type) AS type_name, NULL AS max_length, NULL AS loose_collation,
        NOT \"notnull\" AS is_nullable, dflt_value AS default_value,
        pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list($1, $2) WHERE origin = 'pk') AS is_serial
    FROM pragma_table_info($1, $2)";

/// A key's own ON CONFLICT clause needs no check, because the clause in the inbox's statements takes precedence.
const INDEXES: &str = "
    SELECT list.name AS name, list.\"unique\" AS is_unique, iif(partial, 'covers only some rows', NULL) AS gap, NULL AS defect,
        coalesce(lower(part.name), 'an expression') || iif(upper(coll) = 'BINARY', '', ' COLLATE ' || upper(coll))
            AS part_name,
        seqno
    FROM pragma_index_list($1, $2) AS list, pragma_index_xinfo(list.name, $2) AS part WHERE part.key
    UNION ALL SELECT 'rowid', 1, NULL, NULL, lower(name), 0 FROM pragma_table_info($1, $2)
    WHERE pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list($1, $2) WHERE origin = 'pk')
    ORDER BY 1, 6";

impl Catalog for Sqlite {
    async fn describe(
        conn: &mut SqliteConnection,
        schema: &str,
        names: &[&str],
    ) -> sqlx::Result<Described> {
        let mut described = Described::new();
        for &name in names {
            let table = describe_table(conn, schema, name).await?;
            described.extend(table.map(|table| (name.to_owned(), table)));
        }
        Ok(described)
    }

    /// Follows the affinity rules: <https://www.sqlite.org/datatype3.html#determination_of_column_affinity>.
    fn can_store(column: &Column, content: Content) -> bool {
        let has = |words: &[&str]| words.iter().any(|word| column.type_name.contains(word));
        let is_text = has(&["CHAR", "CLOB", "TEXT"]);
        let is_untouched = has(&["BLOB"]) || column.type_name.is_empty();
        match content {
            _ if has(&["INT"]) => matches!(content, Content::Integer(_)),
            _ if has(&["REAL", "FLOA", "DOUB"]) => false,
            // Any other type stores text that looks like a number as that number.
            Content::Id(_) | Content::Text(_) => is_text || is_untouched,
            Content::Bytes(_) | Content::Integer(_) => !is_text,
            Content::Time => true,
        }
    }

    fn type_for(content: Content) -> String {
        String::from(match content {
            Content::Id(_) => "TEXT COLLATE BINARY",
            Content::Text(_) | Content::Time => "TEXT",
            Content::Bytes(_) => "BLOB",
            Content::Integer(_) => "INTEGER",
        })
    }

    fn is_now(default: &str) -> bool {
        let default = default.replace(' ', "").replace(",'subsec'", "");
        matches!(
            &*default,
            "current_timestamp" | "datetime()" | "datetime('now')"
        ) || (default.starts_with("strftime('%y-%m-%d")
            && default.contains("%h:%m")
            && default.ends_with(",'now')"))
    }
}

async fn describe_table(
    conn: &mut SqliteConnection,
    schema: &str,
    name: &str,
) -> sqlx::Result<Option<Result<Table, String>>> {
    let select = |text: &str| Query::<Sqlite>::new(text).text(name).text(schema);
    let Some(row) = select(TABLE).optional(conn).await? else {
        return Ok(None);
    };
    if let Some(kind) = row.optional_text("kind")? {
        return Ok(Some(Err(kind)));
    }
    let mut table = Table {
        indexes: Index::read_all(&select(INDEXES).all(conn).await?)?,
        cascades: row.flag("cascades")?,
        ..Table::default()
    };
    let columns = select(COLUMNS).all(conn).await?;
    table.columns = columns.iter().map(Column::read).collect::<Result<_, _>>()?;
    let collations = one_row::<Sqlite>(conn, select_collations(name, &table.columns)).await?;
    for (position, column) in table.columns.iter_mut().enumerate() {
        column.loose_collation = collations.optional_text(position)?;
        if let Some(collation) = &column.loose_collation {
            // An index that only inherits its column's collation is not a second problem.
            let inherited = format!("{} COLLATE {collation}", column.name);
            let parts = table.indexes.iter_mut().flat_map(|index| &mut index.parts);
            for part in parts.filter(|part| **part == inherited) {
                part.clone_from(&column.name);
            }
        }
    }
    Ok(Some(Ok(table)))
}

/// Returns a SELECT of one row, with each column's collation if that treats different strings as equal.
///
/// No pragma reports a collation, but the columns of a UNION have those of its first SELECT.
fn select_collations(table: &str, columns: &[Column]) -> String {
    let quoted = |column: &Column| Sqlite::quoted(&column.name);
    let collations = list(columns.iter().map(quoted), |column| {
        format!("CASE WHEN {column} = 'A' THEN 'NOCASE' WHEN {column} = 'a ' THEN 'RTRIM' END")
    });
    format!(
        "SELECT {collations} FROM (SELECT {} FROM main.{} WHERE 0 UNION SELECT {})",
        list(columns, quoted),
        Sqlite::quoted(table),
        list(columns, |_| "'a'".to_owned())
    )
}
