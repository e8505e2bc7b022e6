//! The records of the builds. A start writes only its own, and no row is ever deleted.

use indexmap::IndexMap;

use super::reports::to_json;
use crate::db::driver::dialect::Dialect;
use crate::db::driver::lock::lock;
use crate::db::driver::query::{Query, all_rows};
use crate::db::driver::rows::rows;
use crate::db::values::build::BuildRecord;
use crate::log_limit::log_limited;

/// The records of all builds on these tables.
#[derive(Debug, Clone, Default)]
pub(crate) struct BuildRecords {
    /// It grows with each change.
    pub(crate) revision: i64,
    /// By the names of their rows, with the latest start first.
    pub(crate) by_name: IndexMap<String, BuildRecord>,
}

rows! {
    /// The builds table on one connection.
    BuildRows, builds
}

impl<Db: Dialect> BuildRows<'_, Db> {
    /// Returns all records. It is plain text, so a pooler needs no transaction.
    pub(crate) async fn all(&mut self) -> sqlx::Result<BuildRecords> {
        read::<Db>(self.conn, self.table).await
    }

    /// Returns all records, and keeps them from changing until the transaction ends.
    pub(crate) async fn locked(&mut self) -> sqlx::Result<BuildRecords> {
        lock::<Db>(self.conn, self.statements, "builds").await?;
        self.all().await
    }

    /// Writes one of the [`locked`](Self::locked) records, or adds it.
    pub(crate) async fn put(
        &mut self,
        records: &mut BuildRecords,
        name: &str,
        record: BuildRecord,
    ) -> sqlx::Result<()> {
        let changes = [
            ("revision", "excluded.revision"),
            ("record", "excluded.record"),
        ];
        let upsert = Query::<Db>::new(format!(
            "INSERT INTO {} (name, revision, record) VALUES ($1, $2, $3) {}",
            self.table,
            Db::on_conflict(self.table, "name", &changes, "TRUE"),
        ));
        records.revision += 1;
        let json = to_json(&record)?;
        let upsert = upsert.uncached().id(name).integer(records.revision);
        upsert.text(&*json).execute(self.conn).await?;
        records.by_name.insert(name.to_owned(), record);
        records.by_name.sort_by_key(|_, it| -it.started);
        Ok(())
    }

    /// Returns the names of the other tables of builds that this role can read, with their records.
    pub(crate) async fn in_other_tables(&mut self) -> sqlx::Result<Vec<(String, BuildRecords)>> {
        let mut found = Vec::new();
        for row in all_rows::<Db>(self.conn, Db::other_build_tables(self.tables)).await? {
            let parts = [row.text(0)?, row.text(1)?];
            let table = parts.each_ref().map(|it| Db::quoted(it)).join(".");
            match read::<Db>(self.conn, &table).await {
                Ok(records) => found.push((parts.join("."), records)),
                // The table was dropped meanwhile, or is not an inbox's.
                Err(sqlx::Error::Database(_) | sqlx::Error::ColumnDecode { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

async fn read<Db: Dialect>(conn: &mut Db::Connection, table: &str) -> sqlx::Result<BuildRecords> {
    let mut all = BuildRecords::default();
    for row in all_rows::<Db>(conn, format!("SELECT name, revision, record FROM {table}")).await? {
        let name = row.text(0)?;
        all.revision = all.revision.max(row.integer(1)?);
        match serde_json::from_slice(&row.bytes(2)?) {
            Ok(record) => _ = all.by_name.insert(name, record),
            Err(error) => log_limited!(
                error,
                (),
                table,
                name,
                %error,
                "the record of a build cannot be read, so no messages are kept for it until it starts again"
            ),
        }
    }
    all.by_name.sort_by_key(|_, it: &BuildRecord| -it.started);
    Ok(all)
}
