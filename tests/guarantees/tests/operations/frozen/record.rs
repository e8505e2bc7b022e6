//! Runs the old release until it has left rows of every kind.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, Running, Sandbox, from_orders, order};
use inbox_runtime::adapter::{Assignment, Capabilities, Gap, Source, SourceError};
use inbox_runtime::admin::{Filter, RerunRequest};
use inbox_runtime::brokers::memory::MemorySource;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{Inbox, Outcome, Place, SourceConfig};

use super::service::{self, Handlers, Release, messages, queue};

/// A source whose broker deleted messages before they were delivered.
struct WithGap(MemorySource);

#[async_trait::async_trait]
impl Source for WithGap {
    fn system(&self) -> &'static str {
        self.0.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn id_places(&self) -> Vec<Place> {
        self.0.id_places()
    }

    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        Ok(Some(Gap::new("reader", 7, "messages 5 and 6 were deleted")))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        self.0.open(prefetch).await
    }
}

/// Returns a process that hangs in an external call. While it runs, its rows are those that a crash would leave.
pub(super) async fn run_old_release<Db: Handlers>(sandbox: &Sandbox<Db>, now: u64) -> Running {
    // Every recording then has the same derived ids.
    sandbox
        .run("UPDATE inbox_namespace SET namespace = 'frozen'")
        .await;
    let old_release = || {
        let open = |name: &str| SourceConfig::new(WithGap(queue(sandbox, name)));
        let builder = service::builder(sandbox, Release::Old, open);
        Db::register(builder, Release::Old).report_interval(Duration::from_secs(1))
    };
    let admin = sandbox.admin().await;

    let running = old_release().start().await;
    running.until_ready().await;
    for (queue, message) in messages(now) {
        sandbox.broker.publish(queue, message);
    }
    let mut tx = sandbox.pool.begin().await.unwrap();
    for (id, key) in [("invalid-1", "f"), ("behind-1", "f"), ("unroutable-1", "g")] {
        let message = tx.publish_bytes("charges", order("").payload);
        message.id(id).key(key).await.unwrap();
    }
    tx.commit().await.unwrap();
    for (count, rows) in [
        (5, "inbox_dead_letters"),
        (
            5,
            "inbox_messages WHERE status = 'pending' AND last_error IS NOT NULL",
        ),
        (3, "inbox_outbox WHERE status = 'sent'"),
        (1, "inbox_outbox WHERE status = 'dead'"),
        (2, "inbox_outbox WHERE status = 'waiting'"),
        (1, "inbox_messages WHERE status = 'waiting'"),
        (1, "ledger WHERE msg_id LIKE 'archive%'"),
        (3, "inbox_reports WHERE kind = 'gap'"),
    ] {
        sandbox.until_count(count, rows).await;
    }
    for source in ["eu", "wrapped"] {
        assert!(admin.clear_missed(source).await.unwrap());
    }
    let kinds = "(SELECT DISTINCT kind FROM inbox_reports) AS kinds";
    sandbox.until_count(8, kinds).await;
    running.stop().await;

    // No relay and none of these consumers run from here on, so the next rows stay unsent and unprocessed.
    let inbox = old_release().build().await.unwrap();
    let outcome = inbox.process(from_orders(order("paid-2"))).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed);
    drop(inbox);

    let mut tx = sandbox.pool.begin().await.unwrap();
    let payload = order("").payload;
    let local = tx
        .publish_bytes("receipts", payload.clone())
        .local()
        .id("local-1");
    local.message_type("Booked").key("e").await.unwrap();
    let scheduled = tx.publish_bytes("charges", payload).id("published-1");
    scheduled.delay(Duration::from_secs(1)).await.unwrap();
    tx.commit().await.unwrap();
    let plain = r#"INSERT INTO inbox_outbox (message_id, destination, ordering_key, message_type, payload)
        VALUES ('plain-1', 'charges', 'f', 'Charged', '{"account":"acc-1","amount":100}')"#;
    sandbox.run(plain).await;

    let with_id = |id| Filter::new().all_consumers().message_ids([id]);
    let (letters, stored) = (admin.dead_letters(), admin.messages());
    let discarded = with_id("rejected-and-discarded");
    letters.discard_all(&discarded, drop).await.unwrap();
    let rerun = RerunRequest::new("ticket-7", "a wrong rate");
    let booked = Filter::new().consumer("books").message_ids(["booked-1"]);
    stored.rerun(&booked, rerun, drop).await.unwrap();
    admin.pause("books").await.unwrap();
    let of_acme = Filter::new().tenant("acme");
    admin.outbox().resend(&of_acme, drop).await.unwrap();

    let builder = Inbox::builder(sandbox.pool.clone())
        .source("orders", queue(sandbox, "orders"))
        .retention(service::retention())
        .state(Release::Old)
        .report_interval(None);
    let hanging = Db::register_hanging(builder).start().await;
    sandbox.publish(order("leased-1").message_type("Exported"));
    sandbox
        .until_count(1, "inbox_steps WHERE result IS NULL")
        .await;
    hanging
}
