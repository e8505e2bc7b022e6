//! Simulates database outages for a single test.
//!
//! | outage | PostgreSQL, MariaDB | through a proxy | SQLite |
//! |---|---|---|---|
//! | [`OwnDatabase::stop`] | the server shuts down | connections are cut and refused | the directory is missing |
//! | [`OwnDatabase::pause`] | the server is suspended | all traffic is held | another connection holds the write lock |
//!
//! SQLite has no equivalent of a server crash. It dies with its process (see `crash.rs`), or its disk fails (see
//! `outages.rs`).

use std::path::PathBuf;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::pool::PoolOptions;
use sqlx::sqlite::SqliteConnection;
use sqlx::{Connection, Executor as _, MySql, Pool, Postgres, Sqlite};
use tokio::sync::Mutex;
use tokio::task::block_in_place;

use crate::database::{Sandbox, TestDatabase};
use crate::environment::unique;
use crate::proxy::{FaultProxy, Proxied as _};
use crate::servers::OwnServer;
use crate::waiting::eventually;

/// A database that a test can make unavailable.
#[derive(Debug)]
pub struct OwnDatabase<Db: TestDatabase> {
    /// The database.
    pub sandbox: Sandbox<Db>,
    host: Host,
    /// The inbox's connect options.
    options: OptionsOf<Db>,
    /// The inbox's pools.
    pools: std::sync::Mutex<Vec<Pool<Db>>>,
}

type OptionsOf<Db> = <<Db as sqlx::Database>::Connection as Connection>::Options;

/// The part of a database that an outage affects.
#[derive(Debug)]
pub enum Host {
    /// A dedicated PostgreSQL or MariaDB server.
    Server(OwnServer),
    /// A proxy to the shared PostgreSQL or MariaDB server.
    Proxy(FaultProxy),
    /// A dedicated directory for SQLite.
    Folder {
        /// The directory that contains the database file.
        folder: PathBuf,
        /// The connection that holds the write lock during a pause.
        writer: Mutex<Option<SqliteConnection>>,
    },
}

/// A database that can run on a [`Host`].
pub trait Hosted: TestDatabase {
    /// Creates an empty database on a dedicated server, or in a dedicated directory.
    fn alone(connections: u32) -> impl Future<Output = (Host, Sandbox<Self>)> + Send;

    /// Creates an empty database on the shared server, with options for connecting through a proxy. SQLite uses a
    /// dedicated directory instead.
    fn behind_a_proxy(
        connections: u32,
    ) -> impl Future<Output = (Host, Sandbox<Self>, OptionsOf<Self>)> + Send;
}

impl Hosted for Postgres {
    async fn alone(connections: u32) -> (Host, Sandbox<Self>) {
        let server = block_in_place(|| OwnServer::start("postgres"));
        let (admin, app) = (server.url("POSTGRES_ADMIN_URL"), server.url("POSTGRES_URL"));
        let sandbox = Sandbox::on_server(&admin, &app, connections).await;
        (Host::Server(server), sandbox)
    }

    async fn behind_a_proxy(connections: u32) -> (Host, Sandbox<Self>, OptionsOf<Self>) {
        let sandbox = Self::fresh(connections).await;
        let (proxy, options) = Self::proxy_to(&sandbox).await;
        (Host::Proxy(proxy), sandbox, options)
    }
}

impl Hosted for MySql {
    async fn alone(connections: u32) -> (Host, Sandbox<Self>) {
        let server = block_in_place(|| OwnServer::start("mysql"));
        let sandbox = Sandbox::on_mysql_server(&server.url("MYSQL_URL"), connections).await;
        (Host::Server(server), sandbox)
    }

    async fn behind_a_proxy(connections: u32) -> (Host, Sandbox<Self>, OptionsOf<Self>) {
        let sandbox = Self::fresh(connections).await;
        let (proxy, options) = Self::proxy_to(&sandbox).await;
        (Host::Proxy(proxy), sandbox, options)
    }
}

impl Hosted for Sqlite {
    async fn alone(connections: u32) -> (Host, Sandbox<Self>) {
        let around = std::env::temp_dir().join(unique("inbox"));
        let folder = around.join("volume");
        let sandbox = Sandbox::in_folder(&folder, around, connections).await;
        let writer = Mutex::default();
        (Host::Folder { folder, writer }, sandbox)
    }

    async fn behind_a_proxy(connections: u32) -> (Host, Sandbox<Self>, OptionsOf<Self>) {
        let (host, sandbox) = Self::alone(connections).await;
        let options = Clone::clone(&*sandbox.pool.connect_options());
        (host, sandbox, options)
    }
}

impl<Db: Hosted> OwnDatabase<Db> {
    /// Creates a database on a dedicated server, with a pool of size `connections` for the test.
    pub async fn start(connections: u32) -> Self {
        let (host, sandbox) = Db::alone(connections).await;
        let options = Clone::clone(&*sandbox.pool.connect_options());
        Self {
            sandbox,
            host,
            options,
            pools: std::sync::Mutex::default(),
        }
    }

    /// Creates a database that the inbox reaches through a proxy. This is faster than starting a server.
    pub async fn behind_a_proxy(connections: u32) -> Self {
        let (host, sandbox, options) = Db::behind_a_proxy(connections).await;
        Self {
            sandbox,
            host,
            options,
            pools: std::sync::Mutex::default(),
        }
    }
}

impl<Db: TestDatabase> OwnDatabase<Db> {
    /// Returns a pool for the inbox that loses all connections in an outage. The test's pool would hide the outage.
    #[must_use]
    pub fn pool(&self, connections: u32) -> Pool<Db> {
        let folder = match &self.host {
            Host::Server(_) | Host::Proxy(_) => None,
            Host::Folder { folder, .. } => Some(folder.clone()),
        };
        let pool = PoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(1))
            // Only SQLite needs this, because a server closes its sessions when it stops.
            .before_acquire(move |_, _| {
                let is_there = folder.as_ref().is_none_or(|folder| folder.exists());
                Box::pin(std::future::ready(Ok(is_there)))
            })
            .connect_lazy_with(self.options.clone());
        self.pools().push(pool.clone());
        pool
    }

    fn pools(&self) -> MutexGuard<'_, Vec<Pool<Db>>> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the dedicated server. Panics if there is none.
    #[must_use]
    pub fn server(&self) -> &OwnServer {
        match &self.host {
            Host::Server(server) => server,
            Host::Proxy(_) | Host::Folder { .. } => panic!("the database has no dedicated server"),
        }
    }

    /// Makes the database unavailable immediately. A server closes all sessions, but open SQLite connections keep
    /// working.
    pub fn stop_at_once(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.stop()),
            Host::Proxy(proxy) => proxy.refuse(),
            Host::Folder { folder, .. } => {
                std::fs::rename(folder, folder.with_extension("away"))
                    .expect("the database is already stopped");
            }
        }
    }

    /// Makes the database unavailable until [`again`](Self::again) is called.
    ///
    /// An open SQLite file stays usable after it is moved, so this first waits until no worker has it open. Do not
    /// publish during that wait.
    pub async fn stop(&self) {
        if matches!(self.host, Host::Folder { .. }) {
            eventually("no worker has the file open", || async {
                let pools = self.pools();
                pools
                    .iter()
                    .all(|pool| pool.num_idle() == pool.size() as usize)
            })
            .await;
        }
        self.stop_at_once();
    }

    /// Kills the dedicated server. [`again`](Self::again) restarts it.
    pub fn crash(&self) {
        block_in_place(|| self.server().crash());
    }

    /// Makes the database available again.
    pub fn again(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.again()),
            Host::Proxy(proxy) => proxy.accept(),
            Host::Folder { folder, .. } => {
                std::fs::rename(folder.with_extension("away"), folder)
                    .expect("the database is not stopped");
            }
        }
    }

    /// Makes the database unresponsive until [`resume`](Self::resume) is called.
    ///
    /// On SQLite this takes the write lock, so the inbox must be idle or about to become idle.
    pub async fn pause(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.pause()),
            Host::Proxy(proxy) => proxy.hold(),
            Host::Folder { writer, .. } => {
                let mut conn = SqliteConnection::connect(&self.sandbox.url)
                    .await
                    .expect("no connection to the test database");
                conn.execute("PRAGMA busy_timeout = 60000; BEGIN IMMEDIATE")
                    .await
                    .expect("no write lock within a minute");
                *writer.lock().await = Some(conn);
            }
        }
    }

    /// Undoes [`pause`](Self::pause).
    pub async fn resume(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.resume()),
            Host::Proxy(proxy) => proxy.resume(),
            Host::Folder { writer, .. } => {
                let writer = writer
                    .lock()
                    .await
                    .take()
                    .expect("the database is not paused");
                writer.close().await.expect("failed to release the lock");
            }
        }
    }
}
