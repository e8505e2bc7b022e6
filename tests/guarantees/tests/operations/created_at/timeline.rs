//! A sandbox with messages that are three days old, and a way to expire them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase, order};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Admin, Filter, Operator};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::{Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Tx};
use sqlx::Pool;
use tokio::sync::Barrier;

pub(super) const HOUR: Duration = Duration::from_hours(1);
pub(super) const DAY: Duration = Duration::from_hours(24);

pub(super) fn seconds(time: SystemTime) -> String {
    time.duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs()
        .to_string()
}

pub(super) fn created(id: &str, time: SystemTime) -> Envelope {
    order(id).header("created-at", seconds(time))
}

pub(super) fn with_other_payload(mut message: Envelope) -> Envelope {
    message.payload = r#"{"amount":100,"account":"acc-1"}"#.into();
    message
}

/// The work of the handlers, which depends on the first word of the message's id.
#[derive(Clone)]
pub(super) struct Billing {
    is_fixed: Arc<AtomicBool>,
    /// A `held` message waits at this barrier twice.
    pub(super) barrier: Arc<Barrier>,
}

impl Billing {
    /// Lets `rejected` and `delayed` messages succeed.
    pub(super) fn fix(&self) {
        self.is_fixed.store(true, SeqCst);
    }

    pub(super) async fn bill<Db: TestDatabase>(
        &self,
        order: &OrderPlaced,
        id: &MessageId,
        tx: &mut Tx<Db>,
    ) -> Result<(), HandlerError> {
        match id.as_str().split('-').next() {
            _ if self.is_fixed.load(SeqCst) => {}
            Some("rejected") => return Err(HandlerError::reject("no")),
            Some("delayed") => return Err(HandlerError::retry_after(HOUR, "not yet")),
            Some("held") => _ = (self.barrier.wait().await, self.barrier.wait().await),
            _ => {}
        }
        Ok(Db::bill(tx, order, id.as_str()).await?)
    }
}

pub(super) struct Timeline<Db: TestDatabase> {
    pub(super) sandbox: Sandbox<Db>,
    pub(super) admin: Admin<Db, Operator>,
    pub(super) billing: Billing,
    /// Five days, without a background purge.
    pub(super) retention: Retention,
    pub(super) now: SystemTime,
}

impl<Db: TestDatabase> Timeline<Db> {
    pub(super) async fn new(partitions: Option<Partitions>) -> Self {
        let sandbox = Db::fresh(20).await;
        let retention = Retention::from(5 * DAY).purge(None);
        Self {
            admin: sandbox.admin().await,
            sandbox,
            billing: Billing {
                is_fixed: Arc::default(),
                barrier: Arc::new(Barrier::new(2)),
            },
            retention: partitions.map_or(retention, |it| retention.partitioned(it)),
            now: SystemTime::now(),
        }
    }

    pub(super) fn inbox(&self) -> InboxBuilder<Db> {
        self.inbox_on(&self.sandbox.pool)
    }

    pub(super) fn inbox_on(&self, pool: &Pool<Db>) -> InboxBuilder<Db> {
        // The source cannot delay messages, so they are parked.
        let source = self
            .sandbox
            .broker
            .queue("orders")
            .with_capabilities(Capabilities::new());
        Inbox::builder(pool.clone())
            .source("orders", source)
            .state(self.billing.clone())
            .retention(self.retention)
            .poll_interval(Duration::from_millis(50))
    }

    /// Returns a message that is on time until [`expire`](Self::expire).
    pub(super) fn old(&self, id: &str) -> Envelope {
        created(id, self.now - 3 * DAY)
    }

    pub(super) fn recent(&self, id: &str) -> Envelope {
        created(id, self.now)
    }

    /// Publishes messages, and waits until they are finished or delayed.
    pub(super) async fn deliver(&self, messages: impl IntoIterator<Item = Envelope>) {
        for message in messages {
            self.sandbox.publish(message);
        }
        self.until_idle().await;
    }

    pub(super) async fn until_idle(&self) {
        self.sandbox.until_acked().await;
        let due = format!(
            "inbox_messages WHERE status IN ('pending', 'processing') AND next_attempt_at < {}",
            Db::in_seconds(600)
        );
        self.sandbox.until_count(0, &due).await;
    }

    /// Makes old messages and all unpartitioned claims older than the retention of `billing`.
    pub(super) async fn age(&self) {
        let then = Db::in_seconds(-7200);
        let sql = format!(
            "UPDATE inbox_consumers SET processed_retention_secs = 3600, stored_retention_secs = 3600
                WHERE consumer_name = 'billing';
             UPDATE inbox_processed_messages SET received_at = {then};
             UPDATE inbox_messages SET done_at = {then} WHERE status = 'done'"
        );
        self.sandbox.run(&sql).await;
    }

    pub(super) async fn purge(&self) {
        self.admin
            .purge(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
    }

    /// Purges the claims of old messages. It adds one, because the watermark rises only if a claim is deleted.
    pub(super) async fn expire(&self) {
        let sql = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('expired', 'billing')";
        self.sandbox.run(sql).await;
        self.age().await;
        self.purge().await;
    }

    /// Replays the dead letters in bulk, and ends all delays.
    pub(super) async fn retry_all(&self) {
        let all = Filter::new().all_consumers();
        let report = self
            .admin
            .dead_letters()
            .replay_all(&all, drop)
            .await
            .unwrap();
        assert!(report.errors.is_empty(), "{report:?}");
        self.admin.messages().retry_now(&all, drop).await.unwrap();
        self.until_idle().await;
    }

    /// Returns the id of a message's first dead letter.
    pub(super) async fn letter(&self, id: &str) -> i64 {
        let sql = format!("SELECT min(id) FROM inbox_dead_letters WHERE message_id = '{id}'");
        self.sandbox.number(&sql).await
    }

    /// Returns the message id of each effect, sorted.
    pub(super) async fn sorted_ledger(&self) -> Vec<String> {
        let mut ids = self.sandbox.ledger().await;
        ids.sort();
        ids
    }
}
