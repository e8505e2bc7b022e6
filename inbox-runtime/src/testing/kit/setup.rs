//! What the processes of one test share: the application's configuration, and tables that end with the test.

use std::sync::OnceLock;
use std::sync::atomic::AtomicI64;
use std::thread;
use std::time::Duration;

use inbox_core::Tables;
use sqlx::Pool;
use sqlx::pool::PoolOptions;
use tokio::runtime::{Builder, Runtime};

use crate::config::InboxBuilder;
use crate::db::{InboxDatabase, TestRows};

/// More than any test needs; they are opened on demand.
const CONNECTIONS: u32 = 1000;

/// How long the tables are waited for at the end. The test may still hold a lock.
const DROP_LIMIT: Duration = Duration::from_secs(5);

type Configure<'a, Db> = dyn Fn(InboxBuilder<Db>) -> InboxBuilder<Db> + Send + Sync + 'a;

pub(super) struct Setup<'a, Db: InboxDatabase> {
    /// The test's own.
    pub(super) pool: Pool<Db>,
    pub(super) configure: Box<Configure<'a, Db>>,
    pub(super) prefix: String,
    /// Known once the application has named its schema.
    pub(super) tables: OnceLock<Tables>,
    /// The number of the last message that a check has asked for.
    pub(super) numbered: AtomicI64,
}

impl<'a, Db: InboxDatabase> Setup<'a, Db> {
    pub(super) fn new(pool: Pool<Db>, configure: Box<Configure<'a, Db>>) -> Self {
        Self {
            pool,
            configure,
            prefix: format!("inbox_test_{:08x}", fastrand::u32(..)),
            tables: OnceLock::new(),
            numbered: AtomicI64::new(0),
        }
    }
}

/// A pool that makes its sessions as `pool` does.
pub(super) fn pool_like<Db: InboxDatabase>(pool: &Pool<Db>) -> Pool<Db> {
    let address = || Clone::clone(&*pool.connect_options());
    let large = |options: PoolOptions<Db>| options.min_connections(0).max_connections(CONNECTIONS);
    // All pools of `#[sqlx::test]` share twenty connections through a parent, which tests would wait for in a circle.
    let parent = large(PoolOptions::new()).connect_lazy_with(address());
    large(pool.options().clone())
        .parent(parent)
        .connect_lazy_with(address())
}

/// A runtime for a thread of its own.
pub(super) fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.unwrap_or_else(|error| panic!("the test inbox got no runtime: {error}"))
}

impl<Db: InboxDatabase> Drop for Setup<'_, Db> {
    fn drop(&mut self) {
        let (pool, Some(tables)) = (&self.pool, self.tables.get()) else {
            return;
        };
        let dropping = async {
            let pool = pool_like(pool);
            let dropping =
                async { TestRows::<Db>::drop_tables(&mut *pool.acquire().await?, tables).await };
            let _ = tokio::time::timeout(DROP_LIMIT, dropping).await;
        };
        // The test's runtime ends with the test, and would not finish this.
        thread::scope(|scope| drop(scope.spawn(|| runtime().block_on(dropping)).join()));
    }
}
