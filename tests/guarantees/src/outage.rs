//! Databases of one test that go away and come back, each in the way that it can.
//!
//! | outage | PostgreSQL, MariaDB | through a proxy | SQLite |
//! |---|---|---|---|
//! | [`OwnDatabase::stop`] | the server is shut down | connections are cut and refused | the folder of the file is away, as a volume that is not mounted |
//! | [`OwnDatabase::pause`] | the server's processes are stopped where they are | nothing gets through | another program holds the write lock |
//!
//! What a server that is killed is to its clients, no file is: an embedded database dies with its process, which
//! `crash.rs` is about, or its disk fails under it, which `outages.rs` has for SQLite alone.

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

/// A database that one test takes away from its inbox.
#[derive(Debug)]
pub struct OwnDatabase<Db: TestDatabase> {
    /// The database.
    pub sandbox: Sandbox<Db>,
    host: Host,
    /// How the inbox reaches it.
    options: OptionsOf<Db>,
    /// Those of the inbox.
    pools: std::sync::Mutex<Vec<Pool<Db>>>,
}

type OptionsOf<Db> = <<Db as sqlx::Database>::Connection as Connection>::Options;

/// What a database lives on.
#[derive(Debug)]
pub enum Host {
    /// PostgreSQL, MariaDB: a server of its own.
    Server(OwnServer),
    /// PostgreSQL, MariaDB: a proxy to the server that all tests share.
    Proxy(FaultProxy),
    /// SQLite: a folder of its own.
    Folder {
        /// Where the file is.
        folder: PathBuf,
        /// Whoever holds the write lock.
        writer: Mutex<Option<SqliteConnection>>,
    },
}

/// A database that can be had on a [`Host`].
pub trait Hosted: TestDatabase {
    /// An empty one on a server of its own, or in a folder of its own.
    fn alone(connections: u32) -> impl Future<Output = (Host, Sandbox<Self>)> + Send;

    /// An empty one on the shared server, and how it is reached through a proxy; SQLite: in a folder of its own.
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
    /// One on a server of its own, with the ledger and the inbox tables, and a pool of `connections` for the test.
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

    /// One that the inbox reaches through a proxy, which is sooner done than a server of its own.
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
    /// A pool for the inbox, which an outage leaves without a connection; the test's own would hide the outage from it.
    #[must_use]
    pub fn pool(&self, connections: u32) -> Pool<Db> {
        let folder = match &self.host {
            Host::Server(_) | Host::Proxy(_) => None,
            Host::Folder { folder, .. } => Some(folder.clone()),
        };
        let pool = PoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(1))
            // A server ends its sessions itself.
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

    /// Its server.
    ///
    /// # Panics
    ///
    /// When the database has none of its own.
    #[must_use]
    pub fn server(&self) -> &OwnServer {
        match &self.host {
            Host::Server(server) => server,
            Host::Proxy(_) | Host::Folder { .. } => panic!("there is no server of its own"),
        }
    }

    /// Takes it away from whoever does not work with it at this moment. A server ends all sessions; whoever has SQLite's
    /// file open goes on with it wherever it is.
    ///
    /// # Panics
    ///
    /// When that is not possible.
    pub fn stop_at_once(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.stop()),
            Host::Proxy(proxy) => proxy.refuse(),
            Host::Folder { folder, .. } => {
                std::fs::rename(folder, folder.with_extension("away")).expect("it is away already");
            }
        }
    }

    /// Takes it away in an orderly way, until [`again`](Self::again). SQLite's file goes when no worker has it open any
    /// more, because whoever has a file open can go on with it wherever it is: nothing may be published meanwhile.
    ///
    /// # Panics
    ///
    /// When that is not possible.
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

    /// Kills the server, until [`again`](Self::again).
    ///
    /// # Panics
    ///
    /// When the database has no server of its own.
    pub fn crash(&self) {
        block_in_place(|| self.server().crash());
    }

    /// Brings it back.
    ///
    /// # Panics
    ///
    /// When it does not come back.
    pub fn again(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.again()),
            Host::Proxy(proxy) => proxy.accept(),
            Host::Folder { folder, .. } => {
                std::fs::rename(folder.with_extension("away"), folder).expect("it is not away");
            }
        }
    }

    /// Lets it answer no more, or no writer, until [`resume`](Self::resume). SQLite gives the lock when nobody has it: the
    /// inbox must have come to rest before, or soon.
    ///
    /// # Panics
    ///
    /// When that is not possible.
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

    /// Ends [`pause`](Self::pause).
    ///
    /// # Panics
    ///
    /// When that is not possible.
    pub async fn resume(&self) {
        match &self.host {
            Host::Server(server) => block_in_place(|| server.resume()),
            Host::Proxy(proxy) => proxy.resume(),
            Host::Folder { writer, .. } => {
                let writer = writer.lock().await.take().expect("nobody holds the lock");
                writer.close().await.expect("the lock is not given back");
            }
        }
    }
}
