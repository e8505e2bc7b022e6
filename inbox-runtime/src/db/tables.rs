//! The table names as statements use them.

use inbox_core::{Database, TableKind, Tables};

/// The quoted, schema-qualified table names, so that no session setting can redirect a statement.
#[derive(Debug)]
pub(crate) struct TableNames {
    pub(super) processed: String,
    pub(super) partitioned: String,
    pub(super) attempts: String,
    pub(super) dead_letters: String,
    pub(super) messages: String,
    pub(super) locks: String,
    pub(super) audit: String,
    pub(super) outbox: String,
    pub(super) steps: String,
    pub(super) reports: String,
    pub(super) consumers: String,
    pub(super) relay: String,
    pub(super) namespace: String,
    /// If the claims are distributed: the function that returns the value of their `tenant` column for a message id.
    pub(super) tenant: Option<String>,
    /// The unquoted names, with the resolved schema.
    pub(super) plain: Tables,
}

impl TableNames {
    pub(super) fn new<Db: Database>(tables: &Tables, schema: &str) -> Self {
        let plain = tables.clone().schema(schema);
        let qualified = |table| Db::quoted_table(&plain, table);
        Self {
            processed: qualified(TableKind::Processed),
            partitioned: qualified(TableKind::Partitioned),
            attempts: qualified(TableKind::Attempts),
            dead_letters: qualified(TableKind::DeadLetters),
            messages: qualified(TableKind::Messages),
            locks: qualified(TableKind::Locks),
            audit: qualified(TableKind::Audit),
            outbox: qualified(TableKind::Outbox),
            steps: qualified(TableKind::Steps),
            reports: qualified(TableKind::Reports),
            consumers: qualified(TableKind::Consumers),
            relay: qualified(TableKind::Relay),
            namespace: qualified(TableKind::Namespace),
            tenant: None,
            plain,
        }
    }
}
