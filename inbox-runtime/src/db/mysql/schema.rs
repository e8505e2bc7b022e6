//! Describes a table from the information schema of MariaDB and MySQL.
//!
//! Partitions need no separate check. Every unique key must include their columns, so the check of the keys covers
//! them.

use inbox_core::__internal::{Backend as _, MAX_ID_BYTES};
use sqlx::{MySql, MySqlConnection};

use super::dialect::literal;
use super::errors::number;
use crate::db::driver::query::{Query, all_rows, is_locked_out, run};
use crate::db::startup::schema::{Catalog, Column, Content, Described, Index, Table};

const ER_TABLEACCESS_DENIED: u16 = 1142;

const TABLE: &str = "
    SELECT LOWER(TABLE_TYPE) AS kind, ENGINE, EXISTS (SELECT 1 FROM information_schema.REFERENTIAL_CONSTRAINTS
        WHERE CONSTRAINT_SCHEMA = $1 AND TABLE_NAME = $2 AND DELETE_RULE = 'CASCADE') AS cascades
    FROM information_schema.TABLES WHERE TABLE_SCHEMA = $1 AND TABLE_NAME = $2";

/// All collations except these two ignore trailing spaces, even `utf8mb4_bin`.
const COLUMNS: &str = "
    SELECT LOWER(COLUMN_NAME) AS name, CONCAT_WS(' CHARACTER SET ', COLUMN_TYPE, CHARACTER_SET_NAME) AS type_name,
        CAST(CHARACTER_MAXIMUM_LENGTH AS SIGNED) AS max_length,
        IF(COLLATION_NAME IN ('utf8mb4_nopad_bin', 'utf8mb4_0900_bin'), NULL, COLLATION_NAME) AS loose_collation,
        IS_NULLABLE = 'YES' AS is_nullable, COLUMN_DEFAULT AS default_value, EXTRA LIKE '%auto_increment%' AS is_serial
    FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = $1 AND TABLE_NAME = $2 ORDER BY ORDINAL_POSITION";

/// MariaDB enforces a key that is too long for InnoDB with a hash, outside InnoDB's locks.
const INDEXES: &str = "
    SELECT INDEX_NAME AS name, NON_UNIQUE = 0 AS is_unique, IF(INDEX_TYPE = 'HASH', 'is a hash', NULL) AS gap, NULL AS defect,
        IF(SUB_PART < $3, CONCAT(COLUMN_NAME, '(', SUB_PART, ')'), COALESCE(LOWER(COLUMN_NAME), 'an expression'))
            AS part_name
    FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = $1 AND TABLE_NAME = $2
    ORDER BY INDEX_NAME, SEQ_IN_INDEX";

impl Catalog for MySql {
    async fn describe(
        conn: &mut MySqlConnection,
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

    fn can_store(column: &Column, content: Content) -> bool {
        let family = column.family();
        let is_bytes = family == "varbinary" || family.ends_with("blob");
        let is_text = (family == "varchar" || family.ends_with("text"))
            && column.type_name.ends_with("utf8mb4");
        match content {
            Content::Id(bytes) | Content::Text(bytes) => {
                (is_bytes || is_text) && column.has_room_for(bytes)
            }
            Content::Bytes(bytes) => is_bytes && column.has_room_for(bytes),
            // The nonce is only compared. Other integers are read, and the driver needs them to be signed.
            Content::Integer(8) => family == "bigint",
            Content::Integer(_) => {
                matches!(family, "int" | "bigint") && !column.type_name.contains("unsigned")
            }
            // A TIMESTAMP is converted by the session's time zone.
            Content::Time => family == "datetime",
        }
    }

    fn type_for(content: Content) -> String {
        match content {
            Content::Id(bytes) | Content::Bytes(bytes @ ..=255) => format!("VARBINARY({bytes})"),
            Content::Text(bytes @ ..=255) => format!("VARCHAR({bytes}) CHARACTER SET utf8mb4"),
            Content::Text(_) => "LONGTEXT CHARACTER SET utf8mb4".to_owned(),
            Content::Bytes(_) => "LONGBLOB".to_owned(),
            Content::Integer(_) => "BIGINT".to_owned(),
            Content::Time => "DATETIME(6)".to_owned(),
        }
    }

    fn is_now(default: &str) -> bool {
        default.trim_matches(|c: char| c.is_ascii_digit() || "()".contains(c)) == "utc_timestamp"
    }
}

/// The information schema opens only the table that a query names with `=`, so each table has its own queries.
async fn describe_table(
    conn: &mut MySqlConnection,
    schema: &str,
    name: &str,
) -> sqlx::Result<Option<Result<Table, String>>> {
    let select = |text: &str| Query::<MySql>::new(text).text(schema).text(name);
    let Some(table) = select(TABLE).optional(conn).await? else {
        return Ok(None);
    };
    match table.text("kind")?.as_str() {
        "base table" => {}
        "view" => return Ok(Some(Err("a view".to_owned()))),
        other => return Ok(Some(Err(other.to_owned()))),
    }
    let engine = table.text("engine")?;
    let wrong_engine = (engine != "InnoDB").then(|| {
        format!("has the engine {engine}, but the inbox needs InnoDB's transactions; run `ALTER TABLE {name} \
         ENGINE = InnoDB`")
    });
    let columns = select(COLUMNS).all(conn).await?;
    let indexes = select(INDEXES).integer(MAX_ID_BYTES).all(conn).await?;
    Ok(Some(Ok(Table {
        columns: columns.iter().map(Column::read).collect::<Result<_, _>>()?,
        indexes: Index::read_all(&indexes)?,
        cascades: table.flag("cascades")?,
        denied: denied(conn, &[schema, name].map(MySql::quoted).join(".")).await?,
        flaws: Vec::from_iter(wrong_engine),
    })))
}

/// Returns the quoted names of the indexes that meet a `condition` of `SHOW INDEX`, and that a hint may name.
///
/// A hint that names a hidden index is an error. MariaDB calls such an index ignored, and MySQL invisible.
pub(super) async fn visible_indexes(
    conn: &mut MySqlConnection,
    table: &str,
    condition: &str,
) -> sqlx::Result<Vec<String>> {
    let show = format!("SHOW INDEX FROM {table} WHERE {condition}");
    let mut names = Vec::new();
    for index in all_rows::<MySql>(conn, show).await? {
        let has = |column, value| index.text(column).is_ok_and(|it| it == value);
        if !has("Ignored", "YES") && !has("Visible", "NO") {
            names.push(MySql::quoted(&index.text("Key_name")?));
        }
    }
    Ok(names)
}

/// Finds missing privileges by preparing statements, because no view shows the privileges granted through roles.
pub(super) async fn denied(conn: &mut MySqlConnection, table: &str) -> sqlx::Result<Vec<String>> {
    let mut denied = Vec::new();
    for (privilege, rest) in [
        ("SELECT", format!("1 FROM {table}")),
        ("INSERT", format!("INTO {table} () VALUES ()")),
        ("UPDATE", format!("{table} SET message_id = 'm'")),
        ("DELETE", format!("FROM {table}")),
    ] {
        let statement = literal(&format!("{privilege} {rest}"));
        let probe = format!("PREPARE inbox_probe FROM {statement}; DEALLOCATE PREPARE inbox_probe");
        match run::<MySql>(conn, probe).await {
            Err(error) if number(&error).is_none() || is_locked_out::<MySql>(&error) => {
                return Err(error);
            }
            Err(error) if number(&error) == Some(ER_TABLEACCESS_DENIED) => {
                denied.push(privilege.to_owned())
            }
            // Other errors, such as a missing column, are reported by other checks.
            _ => {}
        }
    }
    Ok(denied)
}
