//! The probe: one lookup of every row that could stop a message from running its steps.

use std::time::SystemTime;

use super::claim::ClaimKey;
use super::stored::StoredKey;
use crate::db::database::{Backend, Connecting};
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Query;
use crate::db::driver::templates::SharedSql;
use crate::db::driver::time::microseconds;

/// The values of a message that its probe needs.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(in crate::db) message_id: String,
    pub(in crate::db) consumer: String,
    /// Whether the message was leased from its own row, which is therefore no copy.
    pub(in crate::db) has_row: bool,
    /// The ordering key of an inline delivery.
    pub(in crate::db) kept_key: Option<String>,
    pub(in crate::db) created_at: Option<SystemTime>,
}

impl Probe {
    pub(crate) fn new(key: ClaimKey<'_>, has_row: bool, kept_key: Option<&StoredKey>) -> Self {
        Self {
            message_id: key.message_id.encoded().to_owned(),
            consumer: key.consumer.to_owned(),
            has_row,
            kept_key: kept_key.map(|key| key.as_str().to_owned()),
            created_at: key.created_at,
        }
    }

    /// Returns a SELECT of one value, which is NULL for a new message.
    pub(in crate::db) fn select(&self, sql: &SharedSql) -> String {
        let has_row = if self.has_row { "1" } else { "0" };
        let (key, created) = (
            self.kept_key.as_ref().and(Some("$3")),
            self.created_at.and(Some("$4")),
        );
        format!(
            "SELECT {}",
            probe_sql(sql, ["$1", "$2", has_row], key, created)
        )
    }

    /// Returns the parameters of [`select`](Self::select) as literals.
    pub(in crate::db) fn values<Db: Dialect>(&self) -> [String; 4] {
        let key = self.kept_key.as_deref().unwrap_or_default();
        let [id, consumer, key] = [&*self.message_id, &self.consumer, key].map(Db::text_literal);
        [
            id,
            consumer,
            key,
            self.created_at.map_or(0, microseconds).to_string(),
        ]
    }
}

/// Runs each probe as a statement with parameters. It takes no lock and so needs no transaction, on a database without a
/// server.
pub(in crate::db) async fn probe_rowwise<Db: Connecting>(
    backend: &mut Backend<Db>,
    probes: &[Probe],
) -> sqlx::Result<Vec<bool>> {
    let ((conn, statements), mut are_new) = (backend.parts(), Vec::new());
    for probe in probes {
        let select = Query::<Db>::new(probe.select(Db::sql(statements)))
            .id(&*probe.message_id)
            .id(&*probe.consumer);
        let select = select.id(probe.kept_key.as_deref()).time(probe.created_at);
        are_new.push(select.one(conn).await?.optional_integer(0)?.is_none());
    }
    Ok(are_new)
}

/// Returns the expression `probe_steps`. The arguments are expressions too.
pub(in crate::db) fn probe_sql(
    sql: &SharedSql,
    [id, consumer, has_row]: [&str; 3],
    key: Option<&str>,
    created: Option<&str>,
) -> String {
    let consumer = ("consumer", consumer);
    let and_key = key.map(|key| sql.probe_key.fill(&[consumer, ("key", key)]));
    let and_time = created.map(|time| sql.probe_time.fill(&[consumer, ("created", time)]));
    sql.probe_steps.fill(&[
        ("id", id),
        consumer,
        ("has_row", has_row),
        ("and_key", &and_key.unwrap_or_default()),
        ("and_time", &and_time.unwrap_or_default()),
    ])
}
