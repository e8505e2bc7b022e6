//! A sandbox and a publisher, shared by inboxes that simulate separate processes.
//!
//! The message `a-2` is the second with the key `a`. The message `x` has no key.

use std::time::Duration;

use inbox_guarantees::{Sandbox, TestDatabase};
use inbox_runtime::admin::{Operator, Outbox};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{Inbox, InboxBuilder};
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

pub(crate) async fn write<Db: TestDatabase>(tx: &mut Transaction<'_, Db>, name: &str) {
    let publishing = tx.publish("events", name);
    match name.split_once('-') {
        Some((key, _)) => publishing.key(key).await.unwrap(),
        None => publishing.await.unwrap(),
    };
}

pub(crate) struct Producer<Db: TestDatabase> {
    pub(crate) sandbox: Sandbox<Db>,
    pub(crate) post: Post,
}

impl<Db: TestDatabase> Producer<Db> {
    pub(crate) async fn new() -> Self {
        Self {
            sandbox: Db::fresh(4).await,
            post: Post::default(),
        }
    }

    fn process(&self) -> InboxBuilder<Db> {
        let retry = RetryPolicy::default()
            .first_delay(POLL / 5)
            .max_delay(2 * POLL);
        Inbox::builder(self.sandbox.lazy_pool(8))
            .poll_interval(POLL)
            .retry(retry)
    }

    /// Returns an inbox that only relays.
    pub(crate) fn relay(&self) -> InboxBuilder<Db> {
        self.process().relay(self.post.clone())
    }

    /// Returns an inbox on the queue `orders`, without handlers or a relay.
    pub(crate) fn inbox(&self) -> InboxBuilder<Db> {
        self.process()
            .source("orders", self.sandbox.broker.queue("orders"))
    }

    /// Commits these messages as the application would.
    pub(crate) async fn publish(&self, names: &[impl AsRef<str>]) {
        let mut tx = self.sandbox.pool.begin().await.unwrap();
        for name in names {
            write(&mut tx, name.as_ref()).await;
        }
        tx.commit().await.unwrap();
    }

    pub(crate) async fn outbox(&self) -> Outbox<Db, Operator> {
        self.sandbox.admin().await.outbox()
    }

    /// Waits until `count` outbox rows match `condition`.
    pub(crate) async fn until_rows(&self, count: i64, condition: &str) {
        let rows = format!("inbox_outbox WHERE {condition}");
        self.sandbox.until_count(count, &rows).await;
    }
}
