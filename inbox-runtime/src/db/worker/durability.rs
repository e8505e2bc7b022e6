//! The facts that the durability barrier reads from a server.

/// Identifies a database server until it is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Server(pub(in crate::db) i64);

impl Server {
    /// Differs from every real server.
    pub(crate) const NONE: Self = Self(0);
}

/// The WAL positions that a primary and its standbys have flushed.
#[derive(Debug)]
pub(crate) struct Replication {
    pub(crate) server: Server,
    pub(crate) flushed: u64,
    /// The name and position of each connected physical standby.
    pub(crate) standbys: Vec<(String, u64)>,
}
