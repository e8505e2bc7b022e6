//! A database and a publisher, shared by inboxes that simulate separate processes.
//!
//! The message `a-2` is the second with the key `a`. The message `x` has no key.

use std::time::Duration;

use inbox_guarantees::{Running, Sandbox, TestDatabase, eventually};
use inbox_runtime::admin::{Admin, Outbox};
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::{Inbox, InboxBuilder, Monitor, Publish as _, RetryPolicy, Tables};
use sqlx::Transaction;

use crate::post::Post;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test.
pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);
const POLL: Duration = Duration::from_millis(50);

/// Waits long enough for an unwanted event to happen.
pub(crate) async fn several_polls() {
    tokio::time::sleep(6 * POLL).await;
}

pub(crate) async fn start<Db: TestDatabase>(builder: InboxBuilder<Db>) -> Running {
    watch(builder).await.0
}

pub(crate) async fn watch<Db: TestDatabase>(builder: InboxBuilder<Db>) -> (Running, Monitor) {
    let inbox = builder.build().await.unwrap();
    let monitor = inbox.monitor();
    (Running::start(inbox), monitor)
}

pub(crate) async fn write<Db: TestDatabase>(tx: &mut Transaction<'_, Db>, name: &str) {
    let publishing = tx.publish("events", name);
    match name.split_once('-') {
        Some((key, _)) => publishing.key(key).await.unwrap(),
        None => publishing.await.unwrap(),
    };
}

pub(crate) struct Scene<Db: TestDatabase> {
    pub(crate) sandbox: Sandbox<Db>,
    pub(crate) broker: MemoryBroker,
    pub(crate) post: Post,
}

impl<Db: TestDatabase> Scene<Db> {
    pub(crate) async fn new() -> Self {
        Self {
            sandbox: Db::fresh(4).await,
            broker: MemoryBroker::new(),
            post: Post::default(),
        }
    }

    fn process(&self) -> InboxBuilder<Db> {
        let address = Clone::clone(&*self.sandbox.pool.connect_options());
        let options = self.sandbox.pool.options().clone().max_connections(8);
        let retry = RetryPolicy::default()
            .first_delay(POLL / 5)
            .max_delay(2 * POLL);
        Inbox::builder(options.connect_lazy_with(address))
            .poll_interval(POLL)
            .retry(retry)
    }

    /// Returns an inbox that only relays.
    pub(crate) fn relay(&self) -> InboxBuilder<Db> {
        self.process().relay(self.post.clone())
    }

    /// Returns an inbox on the queue `orders`, without handlers or a relay.
    pub(crate) fn inbox(&self) -> InboxBuilder<Db> {
        self.process().source("orders", self.broker.queue("orders"))
    }

    /// Commits these messages as the application would.
    pub(crate) async fn publish(&self, names: &[impl AsRef<str>]) {
        let mut tx = self.sandbox.pool.begin().await.unwrap();
        for name in names {
            write(&mut tx, name.as_ref()).await;
        }
        tx.commit().await.unwrap();
    }

    pub(crate) async fn outbox(&self) -> Outbox<Db> {
        Admin::open(self.sandbox.pool.clone(), &Tables::default())
            .await
            .unwrap()
            .outbox()
    }

    pub(crate) async fn run(&self, sql: &str) {
        Db::run(&self.sandbox.pool, sql).await;
    }

    /// Counts rows. `rows` is the SQL after FROM.
    pub(crate) async fn count(&self, rows: &str) -> i64 {
        Db::number(&self.sandbox.pool, &format!("SELECT count(*) FROM {rows}")).await
    }

    /// Waits until `count` outbox rows match `condition`.
    pub(crate) async fn until_rows(&self, count: i64, condition: &str) {
        let rows = format!("inbox_outbox WHERE {condition}");
        eventually(&format!("{count} rows in {rows}"), || async {
            self.count(&rows).await == count
        })
        .await;
    }
}
