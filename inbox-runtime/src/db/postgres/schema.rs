//! Describes tables from PostgreSQL's catalog.

use std::collections::HashMap;

use sqlx::{PgConnection, Postgres};

use crate::db::driver::query::Row;
use crate::db::startup::schema::{Catalog, Column, Content, Described, Index, Table};

/// Only plain tables are accepted. The other checks do not inspect partitions or child tables, and a unique key does
/// not cover the rows of child tables.
const TABLES: &str = "
    SELECT c.oid::bigint AS oid, relname::text AS name,
        CASE WHEN relkind = 'p' THEN 'partitioned'
            WHEN relkind IN ('v', 'm') THEN 'a view'
            WHEN relkind = 'f' THEN 'a foreign table'
            WHEN relispartition THEN 'a partition'
            WHEN relpersistence = 't' THEN 'temporary'
            WHEN EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid) THEN 'inherited by other tables' END AS kind,
        EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND confdeltype = 'c')::int AS cascades,
        (SELECT string_agg(privilege, ' ') FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS privilege
            WHERE NOT has_table_privilege(c.oid, privilege)) AS denied
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = $1 AND relname = ANY ($2::name[]) AND relkind IN ('r', 'p', 'v', 'm', 'f')";

/// Row-level security is harmless if one of the user's policies allows everything and none is restrictive. Role 0 is
/// PUBLIC.
const FLAWS: &str = "
    SELECT oid::bigint,
            format('is unlogged: a crash of the server empties it; run `ALTER TABLE %s SET LOGGED`', oid::regclass) AS flaw
        FROM pg_class WHERE oid = ANY ($1::oid[]) AND relpersistence = 'u'
    UNION ALL SELECT ev_class::bigint, format('has a rule %I: it rewrites the statements of the inbox; drop it', rulename)
        FROM pg_rewrite WHERE ev_class = ANY ($1::oid[]) AND ev_enabled <> 'D'
    UNION ALL SELECT relation::bigint,
            'has row-level security: it could hide rows from the inbox; disable it on this table, '
            || 'or give this user a policy `FOR ALL USING (true)` and no restrictive one'
        FROM unnest($1::oid[]) AS relation WHERE row_security_active(relation) AND (
            SELECT bool_and(polpermissive) AND bool_or(polcmd = '*' AND pg_get_expr(polqual, polrelid) = 'true'
                AND COALESCE(pg_get_expr(polwithcheck, polrelid), 'true') = 'true')
            FROM pg_policy, unnest(polroles) AS grantee
            WHERE polrelid = relation AND (grantee = 0 OR pg_has_role(grantee, 'USAGE'))) IS NOT TRUE";

const COLUMNS: &str = "
    SELECT attrelid::bigint, attname::text AS name, format_type(atttypid, atttypmod) AS type_name,
        NULLIF(atttypmod, -1) - 4 AS max_length,
        (SELECT collname::text FROM pg_collation WHERE oid = attcollation AND NOT collisdeterministic) AS loose_collation,
        (NOT attnotnull)::int AS is_nullable, pg_get_expr(adbin, adrelid) AS default_value,
        (attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%')::int AS is_serial
    FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

/// ON CONFLICT rejects a deferrable key, even if there is also an immediate one.
const INDEXES: &str = "
    SELECT indrelid::bigint, relname::text AS name, (indisunique OR indisexclusion)::int AS is_unique,
        CASE WHEN NOT indisvalid THEN 'is invalid' WHEN indpred IS NOT NULL THEN 'covers only some rows' END AS gap,
        CASE WHEN indisexclusion THEN 'is an exclusion constraint' WHEN NOT indimmediate THEN 'is deferrable' END
            AS defect,
        concat(COALESCE(attname::text, pg_get_indexdef(indexrelid, part + 1, true)),
            (SELECT ' COLLATE ' || collname FROM pg_collation
                WHERE oid = indcollation[part] AND oid <> attcollation AND NOT collisdeterministic)) AS part_name
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
        CROSS JOIN generate_series(0, indnkeyatts - 1) AS part
        LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[part]
    WHERE indrelid = ANY ($1::oid[]) ORDER BY relname, part";

impl Catalog for Postgres {
    async fn other_schemas(
        conn: &mut PgConnection,
        schema: &str,
        names: &[&str],
    ) -> sqlx::Result<Vec<String>> {
        let select = "SELECT DISTINCT schemaname::text FROM pg_tables \
            WHERE schemaname <> $1 AND tablename = ANY ($2) ORDER BY 1";
        let select = sqlx::query_scalar(select).bind(schema).bind(names);
        select.persistent(false).fetch_all(conn).await
    }

    async fn describe(
        conn: &mut PgConnection,
        schema: &str,
        names: &[&str],
    ) -> sqlx::Result<Described> {
        let select = sqlx::query(TABLES).bind(schema).bind(names);
        let mut described = Described::new();
        let mut plain = HashMap::<i64, Row<Self>>::new();
        for row in select.persistent(false).fetch_all(&mut *conn).await? {
            let row = Row::<Self>(row);
            if let Some(kind) = row.optional_text("kind")? {
                described.insert(row.text("name")?, Err(kind));
            } else {
                plain.insert(row.integer("oid")?, row);
            }
        }
        let oids = Vec::from_iter(plain.keys().copied());
        let mut columns = rows_by_table(conn, COLUMNS, &oids).await?;
        let mut indexes = rows_by_table(conn, INDEXES, &oids).await?;
        let mut flaws = rows_by_table(conn, FLAWS, &oids).await?;
        for (oid, row) in plain {
            let [columns, indexes, flaws] = [&mut columns, &mut indexes, &mut flaws]
                .map(|rows| rows.remove(&oid).unwrap_or_default());
            let denied = row.optional_text("denied")?.unwrap_or_default();
            let flaws = flaws.iter().map(|row| row.text("flaw"));
            let table = Table {
                columns: columns.iter().map(Column::read).collect::<Result<_, _>>()?,
                indexes: Index::read_all(&indexes)?,
                cascades: row.flag("cascades")?,
                denied: denied.split_whitespace().map(From::from).collect(),
                flaws: flaws.collect::<Result<_, _>>()?,
            };
            described.insert(row.text("name")?, Ok(table));
        }
        Ok(described)
    }

    fn can_store(column: &Column, content: Content) -> bool {
        let name = column.type_name.as_str();
        match content {
            Content::Id(bytes) | Content::Text(bytes) => {
                (name == "text" || name.starts_with("character varying"))
                    && column.has_room_for(bytes)
            }
            Content::Bytes(_) => name == "bytea",
            Content::Integer(bytes) => name == "bigint" || (name == "integer" && bytes <= 4),
            Content::Time => column.family() == "timestamp" && name.ends_with("with time zone"),
        }
    }

    fn type_for(content: Content) -> String {
        String::from(match content {
            Content::Id(_) => "text COLLATE \"C\"",
            Content::Text(_) => "text",
            Content::Bytes(_) => "bytea",
            Content::Integer(_) => "bigint",
            Content::Time => "timestamptz",
        })
    }

    fn is_now(default: &str) -> bool {
        let function = default.trim_end_matches(|c: char| c.is_ascii_digit() || "()".contains(c));
        matches!(
            function.rsplit('.').next(),
            Some(
                "now"
                    | "current_timestamp"
                    | "transaction_timestamp"
                    | "statement_timestamp"
                    | "clock_timestamp"
            )
        )
    }
}

/// Runs a query about all tables at once, and groups its rows by their first column, which is a table's oid.
async fn rows_by_table(
    conn: &mut PgConnection,
    select: &'static str,
    oids: &[i64],
) -> sqlx::Result<HashMap<i64, Vec<Row<Postgres>>>> {
    let select = sqlx::query(select).bind(oids).persistent(false);
    let mut groups = HashMap::<i64, Vec<_>>::new();
    for row in select
        .fetch_all(conn)
        .await?
        .into_iter()
        .map(Row::<Postgres>)
    {
        groups.entry(row.integer(0)?).or_default().push(row);
    }
    Ok(groups)
}
