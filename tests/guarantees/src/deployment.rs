//! Runs a recipe of the guide as production would: in two replicas, with a backlog, and through an outage.

use std::time::Duration;

use inbox_runtime::{Inbox, InboxBuilder};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, PgPool, Postgres};

use crate::database::{Sandbox, TestDatabase as _};
use crate::proxy::{AtCommit, FaultProxy, Proxied as _};
use crate::running::{BuilderExt as _, Running};

type Builder = InboxBuilder<Postgres>;

/// How long the replicas cannot reach the database.
const OUTAGE: Duration = Duration::from_millis(300);

/// How long a stored message waits if the outage has interrupted its lease.
const LEASE: Duration = Duration::from_secs(5);

/// A database that its replicas reach through a proxy. Publish the backlog, and then call [`run`](Self::run).
#[derive(Debug)]
pub struct Deployment {
    /// The database and the in-memory broker. Its own pool is not affected by the outage.
    pub sandbox: Sandbox<Postgres>,
    proxy: FaultProxy,
    options: PgConnectOptions,
}

impl Deployment {
    /// Creates the database, and runs `setup` in it.
    pub async fn new(setup: &str) -> Self {
        let sandbox = Postgres::fresh(4).await;
        sandbox.run(setup).await;
        let (proxy, options) = Postgres::proxy_to(&sandbox).await;
        Self {
            sandbox,
            proxy,
            options,
        }
    }

    /// Returns a pool for one replica.
    #[must_use]
    pub fn pool(&self) -> PgPool {
        PgPoolOptions::new()
            .acquire_timeout(Duration::from_secs(5))
            .connect_lazy_with(self.options.clone())
    }

    /// Starts two replicas. Their prefetch is small, so that neither takes the whole backlog.
    pub async fn start(&self, mut configure: impl FnMut(Builder) -> Builder) -> [Running; 2] {
        let mut builder = || {
            let builder = Inbox::builder(self.pool()).prefetch(8).lease(LEASE);
            configure(builder.fast_retries().fast_polls())
        };
        [builder().start().await, builder().start().await]
    }

    /// Awaits `begin`, and causes an outage as soon as a handler tries to write to `table`.
    ///
    /// The database and the in-memory broker cut their connections. When the database is back, one commit is lost, and
    /// so is the response to another.
    pub async fn interrupt<T>(&self, table: &str, begin: impl Future<Output = T>) -> T {
        let mut gate = self.sandbox.pool.begin().await.unwrap();
        let lock = AssertSqlSafe(format!("LOCK {table} IN EXCLUSIVE MODE"));
        sqlx::raw_sql(lock).execute(&mut *gate).await.unwrap();
        let begun = begin.await;
        Postgres::until_one_waits(&self.sandbox.pool).await;

        self.proxy.refuse();
        self.sandbox.broker.crash();
        gate.rollback().await.unwrap();
        tokio::time::sleep(OUTAGE).await;
        self.proxy
            .at_commits(&[AtCommit::CutBefore, AtCommit::CutAfter]);
        self.proxy.accept();
        begun
    }

    /// Stops the replicas once no message waits in the in-memory broker or in `inbox_messages`.
    pub async fn finish(&self, replicas: [Running; 2]) {
        self.sandbox.until_acked().await;
        let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
        self.sandbox.until_count(0, unfinished).await;
        for replica in replicas {
            replica.stop().await;
        }
    }

    /// Lets two replicas work off the backlog, through an outage that begins with the first write to `table`.
    pub async fn run(&self, table: &str, configure: impl FnMut(Builder) -> Builder) {
        let replicas = self.interrupt(table, self.start(configure)).await;
        self.finish(replicas).await;
    }
}
