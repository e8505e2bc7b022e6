//! The isolation levels at which a handler can run.

/// The isolation level of a handler's transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees the data that was committed before it started. Two handlers that read a row and then write
    /// it can overwrite each other's update, unless they read it `FOR UPDATE`.
    ReadCommitted,
    /// InnoDB's own `REPEATABLE READ`, which only a pool can choose. Plain reads use a snapshot. Writes and locking
    /// reads see the latest rows, and also lock the gaps between them.
    InnoDbRepeatableRead,
    /// Rows do not change after they were read, and no update is lost. Conflicts are retried.
    ///
    /// On MariaDB, this enables `innodb_snapshot_isolation`. Servers without that setting, such as MySQL, can lose
    /// updates at this level, so they use [`Serializable`](Self::Serializable) instead.
    RepeatableRead,
    /// Transactions behave as if they ran one after another. Conflicts are retried.
    Serializable,
}

impl Isolation {
    /// Returns the level's name in SQL, such as `READ COMMITTED`.
    #[must_use]
    pub const fn as_sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::InnoDbRepeatableRead | Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}
