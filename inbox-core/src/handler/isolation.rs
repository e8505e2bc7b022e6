//! The isolation levels that a handler can ask for.

/// The isolation level of a handler's transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees what was committed before it. Two handlers that read a row and then write it can
    /// overwrite each other's update, unless they read it `FOR UPDATE`.
    #[default]
    ReadCommitted,
    /// A row that was read stays as it is, and no update is lost; conflicts are retried.
    ///
    /// On MariaDB this switches `innodb_snapshot_isolation` on. A server without that setting, as MySQL, would lose
    /// updates at its own level of this name, and runs [`Serializable`](Self::Serializable) instead.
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
