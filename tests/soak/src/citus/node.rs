//! The servers of the cluster.

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{TestDatabase as _, citus, environment};
use sqlx::{PgPool, Postgres};

const NAMES: [&str; 5] = ["citus0", "citus1", "citus2", "citus3", "citus4"];

pub(super) struct Node {
    pub(super) server: OwnServer,
    /// Connects as a superuser, to a database without the extension.
    pub(super) admin: PgPool,
}

impl Node {
    /// Returns the nodes, starting with the coordinator.
    pub(super) fn all() -> Vec<Self> {
        let node = |(name, url): (_, String)| Self {
            server: OwnServer::lent(name, environment("INBOX_SOAK_SERVERS")),
            admin: PgPool::connect_lazy(&url).expect("invalid URL"),
        };
        let nodes = NAMES.into_iter().zip(citus::admin_urls());
        nodes.map(node).collect()
    }

    /// Changes a setting for all sessions.
    pub(super) async fn set(&self, setting: &str, value: &str) {
        self.set_at_restart(setting, value).await;
        Postgres::run(&self.admin, "SELECT pg_reload_conf()").await;
    }

    pub(super) async fn set_at_restart(&self, setting: &str, value: &str) {
        let sql = format!("ALTER SYSTEM SET {setting} = '{value}'");
        Postgres::run(&self.admin, &sql).await;
    }
}
