//! The table names as statements use them.

use inbox_core::handler::Database;
use inbox_core::schema::{TableKind, Tables};

/// The quoted, schema-qualified table names, so that no session setting can redirect a statement.
#[derive(Debug, Clone)]
pub(crate) struct TableNames {
    pub(in crate::db) processed: String,
    pub(in crate::db) partitioned: String,
    pub(in crate::db) attempts: String,
    pub(in crate::db) dead_letters: String,
    pub(in crate::db) messages: String,
    /// The same with any hint that a lookup by ordering key needs while the statistics are stale.
    pub(in crate::db) messages_by_key: String,
    pub(in crate::db) locks: String,
    pub(in crate::db) audit: String,
    pub(in crate::db) outbox: String,
    pub(in crate::db) steps: String,
    pub(in crate::db) reports: String,
    pub(in crate::db) consumers: String,
    pub(in crate::db) relay: String,
    pub(in crate::db) namespace: String,
    pub(in crate::db) builds: String,
    pub(in crate::db) positions: String,
    pub(in crate::db) limits: String,
    pub(in crate::db) limit_waits: String,
    /// If the claims are distributed: the function that returns the value of their `tenant` column for a message id.
    pub(in crate::db) tenant: Option<String>,
    /// The unquoted names, with the resolved schema.
    pub(crate) plain: Tables,
}

impl TableNames {
    pub(in crate::db) fn new<Db: Database>(tables: &Tables, schema: &str) -> Self {
        let plain = tables.clone().schema(schema);
        let qualified = |table| Db::quoted_table(&plain, table);
        Self {
            processed: qualified(TableKind::Processed),
            partitioned: qualified(TableKind::Partitioned),
            attempts: qualified(TableKind::Attempts),
            dead_letters: qualified(TableKind::DeadLetters),
            messages: qualified(TableKind::Messages),
            messages_by_key: qualified(TableKind::Messages),
            locks: qualified(TableKind::Locks),
            audit: qualified(TableKind::Audit),
            outbox: qualified(TableKind::Outbox),
            steps: qualified(TableKind::Steps),
            reports: qualified(TableKind::Reports),
            consumers: qualified(TableKind::Consumers),
            relay: qualified(TableKind::Relay),
            namespace: qualified(TableKind::Namespace),
            builds: qualified(TableKind::Builds),
            positions: qualified(TableKind::Positions),
            limits: qualified(TableKind::Limits),
            limit_waits: qualified(TableKind::LimitWaits),
            tenant: None,
            plain,
        }
    }
}
