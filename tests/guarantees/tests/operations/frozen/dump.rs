//! Prints the rows of the inbox's tables as SQL statements.

use inbox_guarantees::{Sandbox, TestDatabase};
use sqlx::{
    AssertSqlSafe, Column as _, ColumnIndex, Decode, Executor, Row as _, TypeInfo as _,
    ValueRef as _,
};

/// The tables whose ids come from a sequence on PostgreSQL.
const WITH_SEQUENCE: [&str; 3] = ["inbox_dead_letters", "inbox_messages", "inbox_outbox"];

const CREATE_PARTITIONS: &str = "
    SELECT format('CREATE TABLE %s PARTITION OF inbox_partitioned_claims %s;', relname, pg_get_expr(relpartbound, oid))
    FROM pg_class WHERE relispartition AND relkind = 'r' ORDER BY 1";

pub(super) async fn dump<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> String
where
    for<'c> &'c mut Db::Connection: Executor<'c, Database = Db>,
    for<'r> Vec<u8>: Decode<'r, Db>,
    for<'r> String: Decode<'r, Db>,
    usize: ColumnIndex<Db::Row>,
{
    let is_postgres = Db::NAME == "PostgreSQL";
    let mut lines = Vec::new();
    if is_postgres {
        lines = sandbox.texts(CREATE_PARTITIONS).await;
    }
    for table in super::tables::<Db>() {
        let has_sequence = is_postgres && WITH_SEQUENCE.contains(&&*table);
        // The migration has written to some tables.
        lines.push(format!("\nDELETE FROM {table};"));
        let select = sqlx::raw_sql(AssertSqlSafe(format!("SELECT * FROM {table} ORDER BY 1")));
        for row in select.fetch_all(&sandbox.pool).await.unwrap() {
            let (mut names, mut values) = (Vec::new(), Vec::new());
            for (index, column) in row.columns().iter().enumerate() {
                let value = row.try_get_raw(index).unwrap();
                if value.is_null() {
                    continue;
                }
                let type_name = value.type_info().name().to_owned();
                names.push(column.name());
                values.push(match &*type_name {
                    "BYTEA" | "BLOB" | "VARBINARY" => bytes::<Db>(&Vec::decode(value).unwrap()),
                    name if name.contains("INT") => String::decode(value).unwrap(),
                    _ => text::<Db>(&String::decode(value).unwrap()),
                });
            }
            let (names, values) = (names.join(", "), values.join(", "));
            let overriding = has_sequence.then_some(" OVERRIDING SYSTEM VALUE");
            let overriding = overriding.unwrap_or_default();
            lines.push(format!(
                "INSERT INTO {table} ({names}){overriding}\n    VALUES ({values});"
            ));
        }
        if has_sequence {
            lines.push(format!(
                "SELECT setval('{table}_id_seq', max(id)) FROM {table};"
            ));
        }
    }
    lines.join("\n") + "\n"
}

fn text<Db: TestDatabase>(text: &str) -> String {
    let quoted = format!("'{}'", text.replace('\'', "''"));
    match Db::NAME {
        "MySQL" => quoted.replace('\\', r"\\"),
        _ => quoted,
    }
}

/// Prints bytes as text if they are readable. U+001F separates an id from its tenant.
fn bytes<Db: TestDatabase>(bytes: &[u8]) -> String {
    let is_plain = |c: char| c == '\x1F' || !c.is_control();
    let readable = str::from_utf8(bytes).ok();
    match (Db::NAME, readable.filter(|it| it.chars().all(is_plain))) {
        ("PostgreSQL", Some(it)) => text::<Db>(&it.replace('\\', r"\\")),
        ("PostgreSQL", None) => format!(r"'\x{}'", hex::encode(bytes)),
        ("SQLite", Some(it)) => format!("CAST({} AS BLOB)", text::<Db>(it)),
        (_, Some(it)) => text::<Db>(it),
        (_, None) => format!("X'{}'", hex::encode(bytes)),
    }
}
