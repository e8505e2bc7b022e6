//! The configuration and the temporary tables that the processes of one test share.

use std::sync::OnceLock;
use std::sync::atomic::AtomicI64;
use std::thread;
use std::time::Duration;

use inbox_core::schema::Tables;
use sqlx::pool::PoolOptions;
use sqlx::{Database, Pool};
use tokio::runtime::{Builder, Runtime};

use crate::builder::InboxBuilder;
use crate::db::{InboxDatabase, TestRows};

/// More than any test needs. Connections are opened on demand.
const CONNECTIONS: u32 = 1000;

/// The timeout for dropping the tables. The test may still hold a lock on them.
const DROP_LIMIT: Duration = Duration::from_secs(5);

type Configure<'a, Db> = dyn Fn(InboxBuilder<Db>) -> InboxBuilder<Db> + Send + Sync + 'a;

pub(super) struct Setup<'a, Db: InboxDatabase> {
    /// The test's pool.
    pub(super) pool: Pool<Db>,
    pub(super) configure: Box<Configure<'a, Db>>,
    pub(super) prefix: String,
    /// Set after the first call of `configure`, which may choose a schema.
    pub(super) tables: OnceLock<Tables>,
    /// The number of the last message or run that a check generated.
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

/// Returns a large pool with the options of the test's `pool`, including its hooks.
///
/// The pools of `#[sqlx::test]` share 20 connections through a parent, on which tests would deadlock. sqlx can neither
/// copy the hooks alone nor drop the parent, so this replaces it, through a method that sqlx hides.
pub(super) fn own_pool<Db: Database>(pool: &Pool<Db>) -> Pool<Db> {
    let address = || Clone::clone(&*pool.connect_options());
    let sized = |options: PoolOptions<Db>| options.min_connections(0).max_connections(CONNECTIONS);
    let parent = sized(PoolOptions::new()).connect_lazy_with(address());
    let options = sized(pool.options().clone()).parent(parent);
    options.connect_lazy_with(address())
}

pub(super) fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.unwrap_or_else(|error| panic!("the test inbox's runtime cannot be started: {error}"))
}

impl<Db: InboxDatabase> Drop for Setup<'_, Db> {
    fn drop(&mut self) {
        let (pool, Some(tables)) = (&self.pool, self.tables.get()) else {
            return;
        };
        let dropping = async {
            let pool = own_pool(pool);
            let dropping =
                async { TestRows::<Db>::drop_tables(&mut *pool.acquire().await?, tables).await };
            let _ = tokio::time::timeout(DROP_LIMIT, dropping).await;
        };
        // The test's runtime ends with the test, and would not finish this.
        thread::scope(|scope| drop(scope.spawn(|| runtime().block_on(dropping)).join()));
    }
}
