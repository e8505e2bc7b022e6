//! The isolation levels that a handler can ask for.

/// The isolation level of a handler's transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees what was committed before it. The level that the guarantees are proven for.
    #[default]
    ReadCommitted,
    /// All statements see one snapshot; conflicts are retried.
    RepeatableRead,
    /// As if one transaction ran after another; conflicts are retried.
    Serializable,
}

impl Isolation {
    /// The level in SQL's words.
    #[must_use]
    pub const fn as_sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}
