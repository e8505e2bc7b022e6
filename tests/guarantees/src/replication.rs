//! A PostgreSQL primary with a streaming standby, for tests of failovers.

use std::net::SocketAddr;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, PgPool, Postgres};
use tokio::task::block_in_place;

use crate::database::Sandbox;
use crate::proxy::{FaultProxy, address};
use crate::servers::OwnServer;

/// The standby's `application_name`.
pub const STANDBY: &str = "standby";

/// Whether the primary's commits wait for the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    /// The standby is listed in `synchronous_standby_names`.
    Synchronous,
    /// Commits do not wait.
    Asynchronous,
}

/// A primary, its standby, and the address through which clients reach the primary.
///
/// The methods block, so they need a multi-threaded runtime.
#[derive(Debug)]
pub struct Cluster {
    /// An empty database, which is reached through the address.
    pub sandbox: Sandbox<Postgres>,
    /// A superuser's pool, which is also connected through the address.
    pub admin: PgPool,
    address: FaultProxy,
    /// The name in `tests/services` and the address of the primary, then of the other server.
    nodes: [(&'static str, SocketAddr); 2],
    replication: Replication,
    servers: OwnServer,
}

impl Cluster {
    /// Starts a primary and a standby.
    pub async fn start(replication: Replication) -> Self {
        let primary = block_in_place(|| OwnServer::start("postgres"));
        Self::around(primary, replication).await
    }

    /// Adds a standby to a running server.
    pub async fn around(servers: OwnServer, replication: Replication) -> Self {
        let address_in = |variable: &str| {
            let url = block_in_place(|| servers.url(variable));
            let options: PgConnectOptions = url.parse().expect("no address");
            address(options.get_host(), options.get_port())
        };
        let primary = address_in("POSTGRES_URL");
        let proxy = FaultProxy::to(primary).await;
        let admin = format!("postgres://postgres@{}/postgres", proxy.address());
        let app = format!("postgres://inbox:inbox@{}/inbox", proxy.address());
        let sandbox = Sandbox::<Postgres>::on_server(&admin, &app, 2).await;
        start_standby(&servers, replication);
        let standby = address_in("POSTGRES2_URL");
        Self {
            sandbox,
            admin: PgPool::connect_lazy(&admin).expect("no address"),
            address: proxy,
            nodes: [("postgres", primary), ("postgres2", standby)],
            replication,
            servers,
        }
    }

    /// Returns a pool for an inbox. Its sessions have `name` as their `application_name`.
    #[must_use]
    pub fn pool(&self, name: &str, connections: u32) -> PgPool {
        let options = PgConnectOptions::clone(&self.sandbox.pool.connect_options());
        let pool = self.sandbox.pool.options().clone();
        pool.max_connections(connections)
            .connect_lazy_with(options.application_name(name))
    }

    /// Returns the URL of the sandbox's database on the standby.
    #[must_use]
    pub fn standby_url(&self) -> String {
        let options = PgConnectOptions::clone(&self.sandbox.pool.connect_options());
        options.port(self.nodes[1].1.port()).to_url_lossy().into()
    }

    /// Cuts the replication link. Data in transit is lost.
    pub fn cut_link(&self) {
        self.run("link", &["cut"]);
    }

    /// Restores the replication link, and waits until the standby streams. Later standbys have the same delay.
    pub fn link_with_delay(&self, delay: Duration) {
        self.run("link", &[&delay.as_millis().to_string()]);
    }

    /// Kills the primary.
    fn crash_primary(&self) {
        self.run("crash", &[self.nodes[0].0]);
    }

    /// Kills the primary and starts it again, without a failover.
    pub fn restart_primary(&self) {
        self.crash_primary();
        self.run("start", &[self.nodes[0].0]);
    }

    /// Cuts the link and promotes the standby. The old primary keeps running, and keeps the address.
    pub fn promote(&mut self) {
        self.run("promote", &[]);
        self.nodes.swap(0, 1);
    }

    /// Sends new connections to the promoted server. Open connections stay with the old primary.
    pub fn move_address(&self) {
        self.address.redirect(self.nodes[0].1);
    }

    /// Kills the old primary if it still runs, replaces it with a new standby, and waits until that streams.
    pub fn new_standby(&self) {
        start_standby(&self.servers, self.replication);
    }

    /// Kills the primary, promotes the standby, moves the address, and starts a new standby.
    pub fn fail_over(&mut self) {
        self.crash_primary();
        self.promote();
        self.move_address();
        self.new_standby();
    }

    fn run(&self, verb: &str, arguments: &[&str]) {
        block_in_place(|| self.servers.run(verb, arguments));
    }
}

fn start_standby(servers: &OwnServer, replication: Replication) {
    let kind = match replication {
        Replication::Synchronous => "sync",
        Replication::Asynchronous => "async",
    };
    block_in_place(|| servers.run("standby", &[kind]));
}
