//! Nothing is acked, answered or sent on the evidence of a commit that a failover can undo.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::http::Client;
use inbox_guarantees::replication::{Cluster, Replication, STANDBY};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, Running, TestDatabase as _, eventually};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::webhooks::Webhook;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::config::Durability;
use inbox_runtime::monitor::{AlertKind, Monitor};
use inbox_runtime::{
    Envelope, Inbox, InboxBuilder, MessageId, Outcome, Processor, SourceConfig, Tx, inbox_handler,
};
use sqlx::Postgres;
use tokio::net::TcpListener;
use tokio::time::sleep;

const POLL: Duration = Duration::from_millis(100);

/// The ways in which a message arrives. Each has its own inbox, so that one cannot hold back another.
const WAYS: [&str; 4] = ["inline", "stored", "webhook", "direct"];

/// The account has no row, so a stalled commit holds no lock that other messages need.
const ORDER: &str = r#"{"account":"guest","amount":100}"#;

fn order(id: &str) -> Envelope {
    Envelope::new(ORDER).id(id)
}

#[inbox_handler(consumer = "inline")]
async fn book(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await?;
    tx.publish("events", id.as_str()).await?;
    Ok(())
}

#[inbox_handler(consumer = "stored", mode = "stored")]
async fn book_stored(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    book(order, tx, id).await
}

#[inbox_handler(consumer = "webhook")]
async fn book_webhook(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    book(order, tx, id).await
}

/// Messages with a creation time have their own statements.
#[inbox_handler(consumer = "direct", created_at = "header:created-at")]
async fn book_direct(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    book(order, tx, id).await
}

/// The ids that callers were told are processed, and the events that the relay sent.
#[derive(Clone, Default)]
struct Told(Arc<Mutex<BTreeSet<String>>>);

impl Told {
    fn add(&self, what: String) {
        self.0.lock().unwrap().insert(what);
    }
}

#[async_trait]
impl Publisher for Told {
    async fn publish(&self, _: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let id: String = serde_json::from_slice(&envelope.payload).unwrap();
        self.add(format!("the event of {id}"));
        Ok(())
    }
}

fn builder(cluster: &Cluster, name: &str, durability: Durability) -> InboxBuilder<Postgres> {
    Inbox::builder(cluster.pool(name, 8))
        .durability(durability)
        .concurrency(2)
        .poll_interval(POLL)
        .commit_timeout(Duration::from_secs(2))
        .lease(Duration::from_secs(2))
        .report_interval(None)
}

fn has_alert(monitor: &Monitor, kind: AlertKind) -> bool {
    monitor.health().alerts.has(kind)
}

/// Returns the ids of the messages in the first `rounds` rounds.
fn ids(rounds: usize) -> Vec<String> {
    let of_round = |round| WAYS.map(|way| format!("{way}/{round}"));
    (1..=rounds).flat_map(of_round).collect()
}

/// An inbox for each of the [`WAYS`], and one that relays their events. Each round sends one message each way.
struct ReplicatedService {
    cluster: Cluster,
    url: String,
    processor: Processor<Postgres>,
    told: Told,
    monitors: Vec<Monitor>,
    running: Vec<Running>,
    rounds: usize,
}

impl ReplicatedService {
    /// Starts the servers and the inboxes, and finishes a first round.
    async fn open(replication: Replication, durability: fn() -> Durability) -> Self {
        let cluster = Cluster::start(replication).await;
        let (broker, told) = (&cluster.sandbox.broker, Told::default());
        let webhook = Webhook::unverified("/orders");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/orders", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, webhook.router()).into_future());
        let named = |name: &str| builder(&cluster, name, durability());
        let builders = [
            named("inline")
                .source("inline", broker.queue("inline"))
                .register(book::handler()),
            named("stored")
                .source("stored", broker.queue("stored"))
                .register(book_stored::handler()),
            named("webhook")
                .source(
                    "webhook",
                    SourceConfig::new(webhook).redelivery_window(Duration::from_hours(1)),
                )
                .register(book_webhook::handler()),
            named("direct").register(book_direct::handler()),
            named("relay").relay(told.clone()),
        ];
        let mut inboxes = Vec::new();
        for builder in builders {
            inboxes.push(builder.build().await.unwrap());
        }
        let mut service = Self {
            processor: inboxes[3].processor(),
            monitors: inboxes.iter().map(Inbox::monitor).collect(),
            running: inboxes.into_iter().map(Running::start).collect(),
            cluster,
            url,
            told,
            rounds: 0,
        };
        service.send_a_round();
        service.until_finished().await;
        service
    }

    /// Like a broker, the callers repeat their message until it is accepted, and never afterward.
    fn send_a_round(&mut self) {
        self.rounds += 1;
        let [inline, stored, webhook, direct] = WAYS.map(|way| format!("{way}/{}", self.rounds));
        self.cluster
            .sandbox
            .broker
            .publish("inline", order(&inline));
        self.cluster
            .sandbox
            .broker
            .publish("stored", order(&stored));
        let (url, told) = (self.url.clone(), self.told.clone());
        tokio::spawn(async move {
            // The inbox puts the name of the source in front of the id of a request.
            let headers = [("webhook-id", webhook.trim_start_matches("webhook/"))];
            let client = Client::default();
            while client.post(&url, &headers, ORDER).await.status != 200 {
                sleep(POLL).await;
            }
            told.add(webhook);
        });
        let (processor, told) = (self.processor.clone(), self.told.clone());
        tokio::spawn(async move {
            let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
            let message = order(&direct).header("created-at", now.to_string());
            while let Outcome::Retry(_) = processor.process(message.clone()).await.unwrap() {
                sleep(POLL).await;
            }
            told.add(direct);
        });
    }

    /// Returns everything that was acked, answered or sent.
    fn confirmed(&self) -> BTreeSet<String> {
        let mut all = self.told.0.lock().unwrap().clone();
        let settled = self.cluster.sandbox.broker.settled().into_iter();
        let acks = settled.filter(|one| one.disposition == Disposition::Ack);
        all.extend(acks.filter_map(|one| one.message_id));
        all
    }

    fn all_of(rounds: usize) -> BTreeSet<String> {
        let with_event = |id: String| [format!("the event of {id}"), id];
        ids(rounds).into_iter().flat_map(with_event).collect()
    }

    async fn count(&self, rows: &str) -> usize {
        let count = self.cluster.sandbox.count(rows).await;
        count.try_into().unwrap()
    }

    /// Returns `true` if other sessions can see the claim or the stored row of every message.
    async fn is_all_visible(&self) -> bool {
        let rows = "(SELECT message_id FROM inbox_processed_messages \
                    UNION SELECT message_id FROM inbox_messages) AS visible";
        self.count(rows).await == ids(self.rounds).len()
    }

    fn each_way_alerts(&self) -> bool {
        let mut monitors = self.monitors.iter().take(WAYS.len());
        monitors.all(|monitor| {
            has_alert(monitor, AlertKind::StandbysBehind)
                || has_alert(monitor, AlertKind::CommitsStalled)
        })
    }

    /// Signals the sessions whose commit waits for the standby, and returns their inboxes' names.
    async fn end_waits(&self, signal: &str) -> Vec<String> {
        let sql = format!(
            "SELECT application_name FROM pg_stat_activity \
             WHERE CASE WHEN wait_event = 'SyncRep' THEN pg_{signal}_backend(pid) END"
        );
        Postgres::texts(&self.cluster.admin, &sql).await
    }

    /// Asserts that nothing of the last round is confirmed until `condition` holds.
    async fn withholds_until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        eventually(what, || async {
            let holds = condition().await;
            let earlier = Self::all_of(self.rounds - 1);
            assert_eq!(self.confirmed(), earlier, "the standby has only these");
            holds
        })
        .await;
    }

    /// Ends each inbox's wait several times: first for its own commit, then for the rows that it finds.
    async fn withholds_while_sessions_are_terminated(&self) {
        let ended = RefCell::new(Vec::<String>::new());
        self.withholds_until("each inbox keeps waiting for the standby", async || {
            let names = self.end_waits("terminate").await;
            ended.borrow_mut().extend(names);
            let times = |name: &str| ended.borrow().iter().filter(|one| *one == name).count();
            let has_waited = WAYS
                .into_iter()
                .chain(["relay"])
                .all(|name| times(name) >= 3);
            has_waited && self.is_all_visible().await
        })
        .await;
    }

    async fn until_confirmed(&self) {
        eventually("all is acked, answered and sent", || async {
            self.confirmed() == Self::all_of(self.rounds)
        })
        .await;
    }

    async fn until_finished(&self) {
        self.until_confirmed().await;
        eventually("the primary has all that was confirmed", || async {
            self.count("inbox_outbox WHERE status = 'sent'").await >= ids(self.rounds).len()
        })
        .await;
    }

    async fn close(self) {
        self.until_finished().await;
        for running in self.running {
            running.stop().await;
        }
        let sandbox = &self.cluster.sandbox;
        sandbox.assert_stored_exactly(ids(self.rounds)).await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_a_terminated_session_made_visible_is_not_confirmed() {
    let mut service = ReplicatedService::open(Replication::Synchronous, Durability::primary).await;
    service.cluster.cut_link();
    service.send_a_round();
    service.withholds_while_sessions_are_terminated().await;
    service.cluster.fail_over();
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_a_restart_made_visible_is_not_confirmed() {
    let mut service = ReplicatedService::open(Replication::Synchronous, Durability::primary).await;
    service.cluster.cut_link();
    service.send_a_round();
    let waiting = "SELECT count(DISTINCT application_name) FROM pg_stat_activity \
                   WHERE wait_event = 'SyncRep' AND application_name <> 'relay'";
    service
        .withholds_until("four commits wait for the standby", async || {
            Postgres::number(&service.cluster.admin, waiting).await == 4
        })
        .await;
    service.cluster.restart_primary();
    service.withholds_while_sessions_are_terminated().await;
    service.cluster.fail_over();
    service.close().await;
}

/// A canceled COMMIT reports success, so only standby durability can tell that the standby does not have it.
#[tokio::test(flavor = "multi_thread")]
async fn standby_durability_does_not_trust_a_canceled_commit() {
    let mut service =
        ReplicatedService::open(Replication::Synchronous, || Durability::standbys(1)).await;
    service.cluster.cut_link();
    service.send_a_round();
    service
        .withholds_until("alerts about the standby", async || {
            service.end_waits("cancel").await;
            service.is_all_visible().await && service.each_way_alerts()
        })
        .await;
    service.cluster.fail_over();
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_standby_has_everything_that_was_confirmed_and_work_continues_on_it() {
    let durability = || Durability::named_standbys([STANDBY]);
    let mut service = ReplicatedService::open(Replication::Asynchronous, durability).await;
    service.cluster.link_with_delay(Duration::from_millis(200));
    service.send_a_round();
    service.until_confirmed().await;
    service.cluster.fail_over();
    service.send_a_round();
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_primary_that_stays_alive_confirms_nothing() {
    let mut service =
        ReplicatedService::open(Replication::Asynchronous, || Durability::standbys(1)).await;
    service.cluster.promote();
    service.send_a_round();
    let has_committed = async || service.is_all_visible().await;
    service
        .withholds_until("the old primary commits", has_committed)
        .await;
    service.cluster.move_address();
    // The test's own connections lead to the old primary too.
    service.cluster.sandbox.pool = service.cluster.pool("test", 2);
    service
        .withholds_until(
            "the inboxes reach the new primary, which has no standby",
            async || service.is_all_visible().await && service.each_way_alerts(),
        )
        .await;
    service.cluster.new_standby();
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acks_wait_with_an_alert_while_a_required_standby_is_missing() {
    let cluster = Cluster::start(Replication::Asynchronous).await;
    let broker = &cluster.sandbox.broker;
    let stalls = async |id: &str, durability: Durability| {
        // Otherwise, the standbys of the previous case would still be required.
        let sql =
            "UPDATE inbox_consumers SET standbys = NULL; UPDATE inbox_relay SET standbys = NULL";
        cluster.sandbox.run(sql).await;
        let inbox = builder(&cluster, id, durability)
            .source("orders", broker.queue("orders"))
            .register(book::handler())
            .shutdown_timeout(POLL);
        let running = inbox.start().await;
        let monitor = running.monitor();
        broker.publish("orders", order(id));
        eventually("an alert about the standby", || async {
            cluster.sandbox.ledger_rows(id).await == 1
                && has_alert(&monitor, AlertKind::StandbysBehind)
        })
        .await;
        let mut settled = broker.settled().into_iter();
        assert!(
            settled.all(|one| one.disposition != Disposition::Ack),
            "{id}"
        );
        (monitor, running)
    };
    let (_, running) = stalls("too-few", Durability::standbys(2)).await;
    running.stop().await;
    let (_, running) = stalls("absent", Durability::named_standbys(["elsewhere"])).await;
    running.stop().await;
    cluster.cut_link();
    let (monitor, running) = stalls("cut-off", Durability::standbys(1)).await;

    cluster.link_with_delay(Duration::ZERO);
    cluster.sandbox.until_acked().await;
    eventually("the alert clears", || async {
        !has_alert(&monitor, AlertKind::StandbysBehind)
    })
    .await;
    running.stop().await;
    let ids = ["too-few", "absent", "cut-off"].map(String::from);
    cluster.sandbox.assert_stored_exactly(ids).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_commits_raise_an_alert_and_do_not_pile_up_sessions() {
    let cluster = Cluster::start(Replication::Synchronous).await;
    let broker = &cluster.sandbox.broker;
    let inbox = builder(&cluster, "inline", Durability::primary())
        .source("orders", broker.queue("orders"))
        .register(book::handler())
        .commit_timeout(POLL)
        .claim_timeout(POLL / 5);
    let running = inbox.start().await;
    let monitor = running.monitor();
    let ids = Vec::from_iter((0..60).map(|n| format!("m-{n}")));
    broker.publish("orders", order(&ids[0]));
    cluster.sandbox.until_acked().await;

    cluster.cut_link();
    for id in &ids[1..] {
        broker.publish("orders", order(id));
    }
    eventually("an alert", || async {
        has_alert(&monitor, AlertKind::CommitsStalled)
    })
    .await;
    // Long enough for each worker to abandon many commits. A slow machine can only make the count smaller.
    sleep(30 * POLL).await;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'inline'";
    let sessions = Postgres::number(&cluster.admin, sessions).await;
    assert!(sessions <= 12, "{sessions} sessions for a pool of 8");

    cluster.link_with_delay(Duration::ZERO);
    cluster.sandbox.until_acked().await;
    eventually("the alert clears", || async {
        !has_alert(&monitor, AlertKind::CommitsStalled)
    })
    .await;
    running.stop().await;
    cluster.sandbox.assert_stored_exactly(ids).await;
}
