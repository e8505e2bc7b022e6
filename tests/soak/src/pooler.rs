//! PgBouncer in transaction mode, through which the operator and some or all processes reach PostgreSQL.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pooler {
    /// The URL of the pooler, or of a proxy in front of it.
    pub(crate) url: String,
    /// Whether every process uses it. Otherwise, those in the first slot connect directly.
    pub(crate) is_for_all: bool,
}

impl Pooler {
    /// Returns the URL that leads to the same database as `direct`.
    pub(crate) fn url_for(&self, direct: &str) -> String {
        let (server, _) = self.url.rsplit_once('/').expect("a URL without a database");
        let (_, database) = direct.rsplit_once('/').expect("a URL without a database");
        format!("{server}/{database}")
    }
}
