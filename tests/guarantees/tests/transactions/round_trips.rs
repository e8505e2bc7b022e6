//! The exact numbers of round trips and statements that a message costs, in addition to those of its handler.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use inbox_guarantees::round_trips::{RoundTrip, RoundTrips};
use inbox_guarantees::tap::Tap;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, eventually, order,
};
use inbox_runtime::brokers::memory::LostAck;
use inbox_runtime::config::Retention;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Steps, Tx, inbox_handler};
use sqlx::Postgres;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use tokio::sync::Semaphore;

#[derive(Clone)]
struct Gate(Arc<Semaphore>);

/// Runs two statements. `gate-..` messages wait at the gate first.
#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(gate): State<Gate>,
) -> Result<(), HandlerError> {
    if id.as_str().starts_with("gate") {
        gate.0.acquire().await.map_err(|_| "closed")?.forget();
    }
    bill!(Postgres, order, id, tx);
    Ok(())
}

/// Starts a recording proxy to a sandbox, and returns the options that lead through it.
async fn tap(sandbox: &Sandbox<Postgres>) -> (RoundTrips, PgConnectOptions, Tap) {
    let direct: PgConnectOptions = sandbox.url.parse().unwrap();
    let server: SocketAddr = format!("{}:{}", direct.get_host(), direct.get_port())
        .parse()
        .unwrap();
    let trips = RoundTrips::default();
    let tap = trips.tap(server).await;
    (trips, direct.port(tap.address().port()), tap)
}

/// One worker behind a proxy, warmed up so that all statements are prepared.
struct TappedWorker {
    sandbox: Sandbox<Postgres>,
    gate: Gate,
    trips: RoundTrips,
    running: Running,
    /// PostgreSQL 13 lacks one of the settings that a worker applies.
    is_13: bool,
    /// The number of statements that COMMIT AND CHAIN saves. Older servers get a BEGIN instead.
    chained: usize,
    _tap: Tap,
}

impl TappedWorker {
    async fn with(messages_per_transaction: usize) -> Self {
        Self::running(charge::handler().messages_per_transaction(messages_per_transaction)).await
    }

    async fn running(handler: HandlerFn<Postgres>) -> Self {
        let sandbox = Postgres::fresh(2).await;
        let (trips, tapped, tap) = tap(&sandbox).await;
        let pool = PgPoolOptions::new()
            .max_connections(2)
            .connect_lazy_with(tapped);
        let gate = Gate(Arc::new(Semaphore::new(0)));
        let inbox = sandbox
            .inbox_on(pool)
            .register(handler)
            .state(gate.clone())
            .concurrency(1)
            .prefetch(500)
            // Polling for parked messages uses another connection, and must not be counted.
            .poll_interval(Duration::from_secs(60 * 60))
            .report_interval(None)
            .retention(Retention::forever());
        let running = inbox.start().await;
        let version = "SELECT current_setting('server_version_num')::bigint";
        let version = sandbox.number(version).await;
        let worker = Self {
            sandbox,
            gate,
            trips,
            running,
            is_13: version < 140_000,
            chained: usize::from(matches!(version, 150_005..=159_999 | 160_001..)),
            _tap: tap,
        };
        // At startup, the inbox polls for parked messages once. Then the pool pings that connection.
        eventually("parked messages were asked for", || async {
            let trips = worker.trips.seen();
            let asked = trips
                .iter()
                .position(|trip| trip.says("ORDER BY next_attempt_at"));
            asked.is_some_and(|asked| trips[asked..].iter().any(|trip| trip.asked.is_empty()))
        })
        .await;
        // The driver prepares each statement on first use, so the warm-up includes a duplicate.
        for _ in 0..2 {
            worker.publish(["warm"]);
            worker.asked().await;
        }
        worker
    }

    fn publish<S: AsRef<str>>(&self, ids: impl IntoIterator<Item = S>) {
        for id in ids {
            self.sandbox
                .publish(order(id.as_ref()).header("created-at", "2024-01-01T00:00:00Z"));
        }
    }

    /// Returns the round trips until all messages are acked.
    async fn asked(&self) -> Vec<RoundTrip> {
        self.sandbox.until_acked().await;
        self.trips.take()
    }

    /// Queues these messages behind a blocked one, and returns the round trips from the moment that it is released.
    async fn under_backlog(&self, ids: Vec<String>) -> Vec<RoundTrip> {
        let before = self.sandbox.broker.queue_state("orders").outstanding;
        assert_eq!(before, 0);
        let gate = format!("gate-{}", ids[0]);
        self.publish([&gate]);
        self.publish(&ids);
        eventually("all messages are queued", || async {
            self.sandbox.broker.queue_state("orders").outstanding == ids.len() + 1
        })
        .await;
        eventually("the first one is in its handler", || async {
            self.trips.seen().iter().any(|trip| trip.says(&gate))
        })
        .await;
        let _ = self.trips.take();
        self.gate.0.add_permits(1);
        self.asked().await
    }

    async fn end(self, messages: i64) {
        self.running.stop().await;
        assert_eq!(self.sandbox.ledger_total().await, messages);
        assert_eq!(self.sandbox.claims_total().await, messages);
    }
}

fn ids(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("m-{n}")).collect()
}

fn listed(trips: &[RoundTrip]) -> String {
    let lines = trips
        .iter()
        .map(|trip| format!("{} {:?}", trip.statements, trip.asked));
    lines.collect::<Vec<_>>().join("\n")
}

fn statements(trips: &[RoundTrip]) -> Vec<usize> {
    trips.iter().map(|trip| trip.statements).collect()
}

/// BEGIN and the claim.
const CLAIM: usize = 2;
/// A group also shortens its lock timeout, and identifies its transaction in a separate statement.
const CLAIMS: usize = 4;
/// The fence and COMMIT.
const COMMIT: usize = 2;
/// The read of the existing claim, two planner settings before it and two after it, and COMMIT.
const SKIP: usize = 6;
/// One of the handler's statements.
const OWN: usize = 1;

/// Returns the number of messages that a round trip claims.
fn claimed(trip: &RoundTrip) -> usize {
    let text = trip.asked.concat();
    match text.split_once("EXECUTE inbox_claim_many_") {
        Some((_, ids)) => ids.split('}').next().unwrap().matches('"').count() / 2,
        None => text.contains("EXECUTE inbox_claim_").into(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_for_an_idle_worker_costs_two_round_trips_and_four_statements() {
    let worker = TappedWorker::with(1).await;
    for id in ids(10) {
        worker.publish([&id]);
        let trips = worker.asked().await;
        assert_eq!(
            statements(&trips),
            [CLAIM, OWN, OWN, COMMIT],
            "{}",
            listed(&trips)
        );
    }
    worker.end(11).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_under_backlog_costs_one_round_trip_and_three_statements() {
    let worker = TappedWorker::with(1).await;
    let trips = worker.under_backlog(ids(50)).await;
    let mut expected = [OWN, OWN, COMMIT + CLAIM - worker.chained].repeat(51);
    // The last commit has no next claim.
    expected[51 * 3 - 1] = COMMIT;
    assert_eq!(statements(&trips), expected, "{}", listed(&trips));
    worker.end(52).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_up_to_sixteen_messages_costs_one_round_trip_and_five_statements() {
    let worker = TappedWorker::with(16).await;
    // The statements for groups are prepared on first use.
    let warm = (0..32).map(|n| format!("warm-{n}")).collect();
    let _ = worker.under_backlog(warm).await;
    let trips = worker.under_backlog(ids(200)).await;
    let commits = trips.iter().filter(|trip| trip.says("COMMIT")).count();
    let mut largest = 0;
    let mut committed = 0;
    let mut of_handlers = 0;
    // The first group was claimed before the recording began.
    let mut messages = None;
    for trip in &trips {
        if !trip.says("COMMIT") {
            assert_eq!(trip.statements, OWN, "{}", listed(&trips));
            of_handlers += 1;
            continue;
        }
        let size = messages.unwrap_or(of_handlers / 2);
        assert_eq!(of_handlers, 2 * size, "{}", listed(&trips));
        let claims = match () {
            () if trip.says("EXECUTE inbox_claim_many_") => CLAIMS - worker.chained,
            () if trip.says("EXECUTE inbox_claim_") => CLAIM - worker.chained,
            () => 0,
        };
        assert_eq!(trip.statements, COMMIT + claims, "{}", listed(&trips));
        assert_eq!(
            claims == 0,
            committed + 1 == commits,
            "only the last commit has no next claim"
        );
        largest = largest.max(size);
        messages = Some(claimed(trip));
        committed += 1;
        of_handlers = 0;
    }
    assert_eq!(trips.len(), 201 * 2 + commits);
    assert!(largest > 1, "nothing was shared: {}", listed(&trips));
    worker.end(202 + 33).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_costs_two_round_trips_and_one_under_backlog() {
    let worker = TappedWorker::with(1).await;
    worker.publish(ids(10));
    worker.asked().await;
    for id in ids(10) {
        worker.publish([&id]);
        let trips = worker.asked().await;
        // The claim, and then a read of the existing row with the COMMIT that is its durability barrier.
        assert_eq!(statements(&trips), [CLAIM, SKIP], "{}", listed(&trips));
    }
    let trips = worker.under_backlog(ids(10)).await;
    let mut expected = vec![OWN, OWN, COMMIT + CLAIM - worker.chained];
    expected.extend([SKIP + CLAIM - worker.chained].repeat(9));
    expected.push(SKIP);
    assert_eq!(statements(&trips), expected, "{}", listed(&trips));
    worker.end(12).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_that_share_a_transaction_cost_one_round_trip_for_all() {
    let worker = TappedWorker::with(16).await;
    worker.publish(ids(64));
    worker.asked().await;
    let trips = worker.under_backlog(ids(64)).await;
    let skipped = trips
        .iter()
        .filter(|trip| trip.says("EXECUTE inbox_existing_"))
        .count();
    let claims: Vec<usize> = trips
        .iter()
        .filter(|trip| trip.says("EXECUTE inbox_claim_"))
        .map(claimed)
        .collect();
    // Up to fifteen duplicates were already claimed in the transaction of the new message before them.
    let total = claims.iter().sum::<usize>();
    assert!((49..=64).contains(&total), "{}", listed(&trips));
    assert!(claims.iter().any(|members| *members > 1), "{claims:?}");
    assert!(skipped >= claims.len() - 1, "{}", listed(&trips));
    // The new message's two statements, its commit (which also reads its group's duplicates), and the other claims.
    assert!(trips.len() <= 3 + 1 + claims.len(), "{}", listed(&trips));
    worker.end(66).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_released_its_connection_needs_three_round_trips_for_the_next_message() {
    let worker = TappedWorker::with(1).await;
    eventually("the connection is back in the pool", || async {
        worker.trips.seen().len() == 3
    })
    .await;
    let trips = worker.trips.take();
    // The reset, the driver's transaction count, and the pool's ping.
    assert_eq!(
        statements(&trips),
        [11 - usize::from(worker.is_13), 2, 0],
        "{}",
        listed(&trips)
    );
    worker.publish(["m-0"]);
    let mut trips = worker.asked().await;
    // On the pool's other connection, the driver may have to prepare the handler's statements.
    trips.retain(|trip| trip.statements > 0 || !trip.says("PREPARE "));
    // The pool's ping, the session setup, the driver's spare level, and the claim. The claim adds two PREPAREs and ends
    // an empty transaction.
    let expected = [
        0,
        10 - usize::from(worker.is_13),
        1,
        3 + CLAIM,
        OWN,
        OWN,
        COMMIT,
    ];
    assert_eq!(statements(&trips), expected, "{}", listed(&trips));
    worker.end(2).await;
}

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn timed(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_creation_time_costs_one_statement() {
    let worker = TappedWorker::running(timed::handler()).await;
    worker.publish(["m-0"]);
    let trips = worker.asked().await;
    assert_eq!(
        statements(&trips),
        [CLAIM + 1, OWN, OWN, COMMIT],
        "{}",
        listed(&trips)
    );
    worker.end(2).await;
}

/// Bills the length of its step's result.
#[inbox_handler(consumer = "billing")]
async fn with_step(
    mut order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let call = |_| async { Ok::<_, String>("hunter2".to_owned()) };
    order.amount = steps.run("call", call).await?.len().try_into().unwrap();
    let mut tx = steps.begin().await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_is_leased_in_one_round_trip_and_its_result_is_a_parameter() {
    /// BEGIN, a planner setting, the lookup and COMMIT.
    const PROBE: usize = 4;
    /// BEGIN, the upsert and COMMIT.
    const LEASE: usize = 3;
    /// The claim, and the history with its four planner settings.
    const FULL_CLAIM: usize = CLAIM + 5;

    let worker = TappedWorker::running(with_step::handler()).await;
    worker.publish(["m-1"]);
    let trips = worker.asked().await;
    let expected = [PROBE, LEASE, 1, 1, 1, FULL_CLAIM, OWN, OWN, COMMIT];
    assert_eq!(statements(&trips), expected, "{}", listed(&trips));
    for secret in ["hunter2", "68756e74657232"] {
        assert!(!trips.iter().any(|trip| trip.says(secret)), "{trips:?}");
    }
    assert_eq!(worker.sandbox.balance("acc-1").await, 14);
    worker.end(2).await;
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn stored(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await
}

/// Processes a backlog, and returns the sizes of the round trips that run a `fence`, COMMIT and the next `claim`.
async fn chained_commits(
    configure: impl FnOnce(InboxBuilder<Postgres>) -> InboxBuilder<Postgres>,
    [fence, claim]: [&str; 2],
) -> Vec<usize> {
    let sandbox = Postgres::fresh(2).await;
    let (trips, direct, _tap) = tap(&sandbox).await;
    ids(100).iter().for_each(|id| sandbox.publish(order(id)));
    let inbox = sandbox.inbox_on(PgPoolOptions::new().connect_lazy_with(direct));
    let running = configure(inbox).concurrency(1).start().await;
    sandbox.until_count(100, "ledger").await;
    running.stop().await;
    sandbox.assert_stored_exactly(ids(100)).await;
    let is_chained =
        |trip: &RoundTrip| trip.says(fence) && trip.says(claim) && !trip.says("PREPARE");
    let size = |trip: RoundTrip| trip.statements - usize::from(trip.says("COMMIT; BEGIN"));
    trips
        .take()
        .into_iter()
        .filter(is_chained)
        .map(size)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_message_under_backlog_costs_one_round_trip_and_four_statements() {
    let parts = ["EXECUTE inbox_done_", "EXECUTE inbox_claim_"];
    let sizes = chained_commits(|inbox| inbox.register(stored::handler()), parts).await;
    assert!(
        !sizes.is_empty() && sizes.iter().all(|it| *it == 4),
        "{sizes:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_pooler_a_message_under_backlog_costs_one_round_trip_and_three_statements() {
    let configure = |inbox: InboxBuilder<Postgres>| {
        let inbox = inbox.state(Gate(Arc::new(Semaphore::new(0))));
        inbox
            .register(charge::handler())
            .behind_transaction_pooler()
    };
    let sizes = chained_commits(configure, ["WHERE 0 = num_nulls", "'billing'"]).await;
    let version = "SELECT current_setting('server_version_num')::bigint";
    // PostgreSQL 13 cannot use the procedure, and so gets five settings as statements.
    let expected = if Postgres::fresh(1).await.number(version).await < 140_000 {
        8
    } else {
        3
    };
    assert!(
        !sizes.is_empty() && sizes.iter().all(|it| *it == expected),
        "{sizes:?}"
    );
}

mod slow {
    use super::*;

    /// Plans that were made for a few claims are reused when there are many.
    #[tokio::test(flavor = "multi_thread")]
    async fn no_message_reads_all_claims() {
        for messages_per_transaction in [1, 16] {
            let worker = TappedWorker::with(messages_per_transaction).await;
            let pool = &worker.sandbox.pool;
            // New messages, and then their duplicates. The server analyzes a table automatically once it has fifty
            // rows.
            for later in [false, true] {
                for _ in 0..2 {
                    let ids = ids(if later { 300 } else { 50 });
                    worker.publish(ids.iter().map(|id| format!("{id}-{later}")));
                    worker.sandbox.until_acked().await;
                }
                Postgres::run(pool, "ANALYZE inbox_processed_messages").await;
            }
            worker.running.stop().await;
            let told = async |column: &str| {
                let sql = format!(
                    "SELECT {column} FROM pg_stat_user_tables WHERE relname = 'inbox_processed_messages'"
                );
                Postgres::number(pool, &sql).await
            };
            eventually("the server has counted everything", || async {
                // This includes the warm-up and the trial claim.
                told("n_tup_ins").await == 352
            })
            .await;
            let read = told("seq_tup_read").await;
            assert_eq!(read, 0, "{messages_per_transaction} for each transaction");
        }
    }

    /// The tables are empty when the statement is planned, but an outage would fill them.
    #[tokio::test(flavor = "multi_thread")]
    async fn redeliveries_find_their_history_by_index() {
        let worker = TappedWorker::with(1).await;
        let pool = &worker.sandbox.pool;
        Postgres::run(pool, "ANALYZE inbox_attempts, inbox_dead_letters").await;
        worker
            .sandbox
            .broker
            .lose_next_acks("orders", 20, LostAck::Silent);
        worker.publish(ids(20));
        worker.sandbox.until_acked().await;
        worker.running.stop().await;
        // One statement reads both tables, and skips the dead letters for a duplicate.
        let scans = "SELECT idx_scan FROM pg_stat_user_tables WHERE relname = 'inbox_attempts'";
        eventually("each redelivery has used the index", || async {
            Postgres::number(pool, scans).await >= 20
        })
        .await;
    }
}
