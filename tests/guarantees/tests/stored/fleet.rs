//! A sandbox and the clerk, shared by inboxes that simulate separate processes.
//!
//! The message `a-2` is the second with the ordering key `a`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase, eventually, wait_for};
use inbox_runtime::__internal::{HandlerSpec, Mode};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, Inbox, InboxBuilder, Place, SourceConfig};
use sqlx::Pool;

use crate::clerk::Clerk;

pub(crate) const INLINE: HandlerSpec = HandlerSpec::new("billing", "charge");
pub(crate) const STORED: HandlerSpec = INLINE.mode(Mode::Stored).timeout(HOUR);
pub(crate) const ORDERED: HandlerSpec = STORED.order_by(const { &Place::payload("/customer") });
/// Another consumer, inline.
pub(crate) const AUDIT: HandlerSpec = HandlerSpec::new("audit", "note");
pub(crate) const DUE: &Place = &Place::header("due");

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test.
pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);
const POLL: Duration = Duration::from_millis(50);

fn aggregate(id: &str) -> &str {
    id.split_once('-').map_or(id, |(aggregate, _)| aggregate)
}

pub(crate) fn message(id: &str) -> Envelope {
    Envelope::new(format!(r#"{{"customer":"{}"}}"#, aggregate(id))).id(id)
}

/// Returns `each` ids for each of `aggregates` ordering keys, interleaved.
pub(crate) fn ids(aggregates: usize, each: usize) -> Vec<String> {
    let turn = |n| (0..aggregates).map(move |aggregate| format!("c{aggregate}-{n}"));
    (1..=each).flat_map(turn).collect()
}

/// Waits long enough for an unwanted event to happen.
pub(crate) async fn several_polls() {
    tokio::time::sleep(6 * POLL).await;
}

pub(crate) struct Fleet<Db: TestDatabase> {
    pub(crate) sandbox: Sandbox<Db>,
    pub(crate) clerk: Clerk,
}

impl<Db: TestDatabase> Fleet<Db> {
    pub(crate) async fn new() -> Self {
        Self::on(Db::fresh(3).await)
    }

    pub(crate) fn on(sandbox: Sandbox<Db>) -> Self {
        Self {
            sandbox,
            clerk: Clerk::default(),
        }
    }

    /// Returns an inbox that both receives and processes messages.
    pub(crate) fn inbox(&self, spec: HandlerSpec) -> InboxBuilder<Db> {
        self.receiving(self.builder(spec))
    }

    /// Returns an inbox whose source has the id scope `eu`.
    pub(crate) fn scoped(&self, spec: HandlerSpec) -> InboxBuilder<Db> {
        let source = SourceConfig::new(self.sandbox.broker.queue("orders")).id_scope("eu");
        self.builder(spec).source("orders", source)
    }

    pub(crate) fn receiving(&self, worker: InboxBuilder<Db>) -> InboxBuilder<Db> {
        worker.source("orders", self.sandbox.broker.queue("orders"))
    }

    /// Returns an inbox that only processes the messages that others have stored.
    pub(crate) fn worker(&self, spec: HandlerSpec) -> InboxBuilder<Db> {
        self.builder(spec)
            .source("orders", SourceConfig::without_broker())
    }

    /// Makes the next inbox unrelated to the earlier ones, although it reads the same queue.
    pub(crate) async fn forget_builds(&self) {
        self.sandbox.run("DELETE FROM inbox_builds").await;
    }

    /// Returns an inbox without a source.
    pub(crate) fn builder(&self, spec: HandlerSpec) -> InboxBuilder<Db> {
        self.builder_on(self.sandbox.lazy_pool(8), spec)
    }

    /// Leases never expire here, so the reaper cannot hide a missing release.
    pub(crate) fn builder_on(&self, pool: Pool<Db>, spec: HandlerSpec) -> InboxBuilder<Db> {
        let retry = RetryPolicy::default().first_delay(POLL / 5);
        Inbox::builder(pool)
            .register(self.clerk.handler::<Db>(spec))
            .lease(HOUR)
            .poll_interval(POLL)
            .retry(retry.max_delay(2 * POLL))
    }

    pub(crate) fn publish(&self, ids: &[impl AsRef<str>]) {
        for id in ids {
            self.sandbox.publish(message(id.as_ref()));
        }
    }

    /// Publishes, and waits for the acks.
    pub(crate) async fn deliver(&self, ids: &[impl AsRef<str>]) {
        self.publish(ids);
        self.sandbox.until_acked().await;
    }

    /// Stores messages without processing them, like a process that exits right after receiving them.
    pub(crate) async fn store(&self, spec: HandlerSpec, ids: &[impl AsRef<str>]) {
        for id in ids {
            let envelope = message(id.as_ref()).header("due", "2100-01-01T00:00:00Z");
            self.sandbox.publish(envelope);
        }
        let running = self.inbox(spec.not_before(DUE)).start().await;
        self.sandbox.until_acked().await;
        running.stop().await;
        let sql = "UPDATE inbox_messages SET not_before = NULL, next_attempt_at = received_at WHERE not_before IS NOT NULL";
        self.sandbox.run(sql).await;
    }

    /// Leases a message to a nonexistent process. The lease expires in `seconds`.
    pub(crate) async fn lease_to_a_stranger(&self, id: &str, seconds: i64) {
        let (began, ends) = (Db::in_seconds(-2), Db::in_seconds(seconds));
        let sql = format!(
            "UPDATE inbox_messages SET status = 'processing', claimed_by = 'stranger', claim_token = 'strange', \
             claimed_at = {began}, next_attempt_at = {ends} WHERE message_id = '{id}' AND consumer_name = 'billing'"
        );
        self.sandbox.run(&sql).await;
    }

    /// Adds a statement to the transaction that stores one message. On PostgreSQL, it runs at COMMIT.
    pub(crate) async fn with_the_receipt_of(&self, id: &str, statement: &str) {
        let trigger = "TRIGGER extra AFTER INSERT ON inbox_messages";
        let is_it = format!("new.message_id = '{id}'");
        self.sandbox.run(&match <Db as sqlx::Database>::NAME {
            "PostgreSQL" => format!(
                "CREATE FUNCTION extra() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN new; END $$; \
                 CREATE CONSTRAINT {trigger} INITIALLY DEFERRED FOR EACH ROW WHEN ({is_it}) EXECUTE FUNCTION extra()"
            ),
            "MySQL" => format!("CREATE {trigger} FOR EACH ROW IF {is_it} THEN {statement}; END IF"),
            _ => format!("CREATE {trigger} WHEN {is_it} BEGIN {statement}; END"),
        })
        .await;
    }

    /// Counts the rows of `inbox_messages` that match `condition`.
    pub(crate) async fn rows(&self, condition: &str) -> i64 {
        self.sandbox
            .count(&format!("inbox_messages WHERE {condition}"))
            .await
    }

    pub(crate) async fn until_rows(&self, count: i64, condition: &str) {
        let rows = format!("inbox_messages WHERE {condition}");
        self.sandbox.until_count(count, &rows).await;
    }

    /// Returns the ids in a consumer's ledger, in order.
    pub(crate) async fn booked(&self, consumer: &str) -> Vec<String> {
        let sql = format!("SELECT msg_id FROM ledger WHERE account = '{consumer}' ORDER BY id");
        self.sandbox.texts(&sql).await
    }

    /// Waits until "billing" has processed exactly these messages, once each.
    pub(crate) async fn expect(&self, ids: &[impl AsRef<str>]) {
        self.expect_sorted(ids.iter().map(AsRef::as_ref).collect(), |id| id)
            .await;
    }

    /// Like `expect`, but also checks the order within each ordering key.
    pub(crate) async fn expect_in_order(&self, ids: &[impl AsRef<str>]) {
        self.expect_sorted(ids.iter().map(AsRef::as_ref).collect(), aggregate)
            .await;
    }

    async fn expect_sorted(&self, mut ids: Vec<&str>, key: fn(&str) -> &str) {
        eventually(&format!("{} are booked", ids.len()), || async {
            self.booked("billing").await.len() >= ids.len()
        })
        .await;
        let mut booked = self.booked("billing").await;
        booked.sort_by(|one, other| key(one).cmp(key(other)));
        ids.sort_by_key(|id| key(id));
        assert_eq!(booked, ids);
    }
}

/// Blocks an inbox at a fail point until the gate is dropped.
#[derive(Default)]
pub(crate) struct Gate {
    is_reached: Arc<AtomicBool>,
    is_open: Arc<AtomicBool>,
}

impl Gate {
    pub(crate) fn at(&self, point: FailPoint) -> impl Fn(FailPoint, &str) + use<> {
        let (is_reached, is_open) = (Arc::clone(&self.is_reached), Arc::clone(&self.is_open));
        move |reached, _| {
            if reached == point {
                is_reached.store(true, Ordering::SeqCst);
                wait_for(&is_open);
            }
        }
    }

    pub(crate) async fn until_reached(&self) {
        eventually("the step is reached", || async {
            self.is_reached.load(Ordering::SeqCst)
        })
        .await;
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.is_open.store(true, Ordering::SeqCst);
    }
}
