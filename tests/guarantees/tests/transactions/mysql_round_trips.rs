//! The round trips and statements that a message costs on MariaDB and MySQL, in addition to those of its handler.

use std::sync::{Arc, Mutex};

use inbox_guarantees::tap::{From, Listener, Tap};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, bill, order};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, MessageId, Steps, Tx, inbox_handler};
use sqlx::MySql;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions, MySqlSslMode};

const MESSAGES: usize = 50;

/// Occurs only in the insert of a claim.
const CLAIM: &str = "claim_nonce, received_at) VALUES";

/// Collects the requests of all connections. One ends when the server responds.
struct Requests {
    all: Arc<Mutex<Vec<String>>>,
    unanswered: String,
}

impl Listener for Requests {
    fn hear(&mut self, from: From, bytes: &[u8]) {
        match from {
            From::Client => self.unanswered += &String::from_utf8_lossy(bytes),
            From::Server => self
                .all
                .lock()
                .unwrap()
                .push(std::mem::take(&mut self.unanswered)),
        }
    }
}

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<MySql>, id: MessageId) -> Result<(), HandlerError> {
    bill!(MySql, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn call_and_charge(
    order: OrderPlaced,
    steps: Steps<MySql>,
    id: MessageId,
) -> Result<(), HandlerError> {
    steps
        .run("call", async |_| Ok::<_, HandlerError>("marker".to_owned()))
        .await?;
    charge(order, &mut *steps.begin().await, id).await
}

fn ids(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|n| format!("m-{n:03}")))
}

/// Processes these messages with one worker, and returns the requests of all of the inbox's connections.
async fn requests(
    sandbox: &Sandbox<MySql>,
    handler: HandlerFn<MySql>,
    ids: &[String],
) -> Vec<String> {
    let all = Arc::<Mutex<_>>::default();
    let direct: MySqlConnectOptions = sandbox.url.parse().unwrap();
    let server = format!("{}:{}", direct.get_host(), direct.get_port());
    let shared = Arc::clone(&all);
    let listener = move || Requests {
        all: Arc::clone(&shared),
        unanswered: String::new(),
    };
    let tap = Tap::to(server.parse().unwrap(), listener).await;
    let tapped = direct
        .port(tap.address().port())
        .ssl_mode(MySqlSslMode::Disabled);
    let pool = MySqlPoolOptions::new().connect_lazy_with(tapped);
    for id in ids {
        sandbox.publish(order(id));
    }
    let inbox = sandbox.inbox_on(pool).register(handler);
    let running = inbox.concurrency(1).start().await;
    sandbox.until_acked().await;
    running.stop().await;
    all.lock().unwrap().clone()
}

/// Returns the number of statements of each request that contains all of the `texts`.
fn sizes(requests: &[String], texts: &[&str]) -> Vec<usize> {
    let has_all = |request: &&String| texts.iter().all(|text| request.contains(text));
    let matching = requests.iter().filter(has_all);
    matching.map(|it| it.split("; ").count()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_under_backlog_costs_one_round_trip_and_six_statements() {
    let (sandbox, ids) = (MySql::fresh(2).await, ids(MESSAGES));
    // The duplicate fails the claim that follows a commit, which must still count.
    let requests = requests(&sandbox, charge::handler(), &[&ids, &ids[..1]].concat()).await;

    let sizes = sizes(&requests, &["XA COMMIT", "XA START"]);
    // The first message may finish before the others have arrived.
    assert!(sizes.len() >= MESSAGES - 2, "{requests:?}");
    // MySQL needs a statement that ends the claim's timeouts, and cannot prepare any.
    let is_mariadb = sandbox.is_mariadb().await;
    assert!(
        sizes
            .iter()
            .all(|size| *size == 7 - usize::from(is_mariadb)),
        "{sizes:?}"
    );
    let count = |text| requests.concat().matches(text).count();
    assert_eq!(count(CLAIM) < MESSAGES / 2, is_mariadb);
    assert_eq!(
        count("FOR PREPARE "),
        count("DEALLOCATE PREPARE ") - count("DEALLOCATE PREPARE inbox_probe")
    );
    sandbox.assert_stored_exactly(ids).await;
    assert_eq!(sandbox.count("inbox_attempts").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_under_backlog_costs_one_round_trip() {
    let (sandbox, ids) = (MySql::fresh(2).await, ids(MESSAGES + 1));
    requests(&sandbox, charge::handler(), &ids[..MESSAGES]).await;
    // The last message is new, so its claim must hold after the rollback in its round trip.
    let requests = requests(&sandbox, charge::handler(), &ids).await;

    let sizes = sizes(
        &requests,
        &["LOCK IN SHARE MODE", "XA ROLLBACK", "XA START"],
    );
    assert!(sizes.len() >= MESSAGES - 2, "{requests:?}");
    sandbox.assert_stored_exactly(ids).await;
    assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_anywhere_in_a_group_are_skipped_and_a_few_cost_few_round_trips() {
    let (mut random, all) = (fastrand::Rng::with_seed(1), ids(400));
    let handler = || charge::handler().messages_per_transaction(64);
    // Frequent duplicates need only two full groups and the start of a third. Rare ones need more messages.
    for (one_in, count) in [(1, 130), (2, 130), (5, 130), (100, all.len())] {
        let sandbox = MySql::fresh(2).await;
        let mut known = Vec::from_iter(all.iter().filter(|_| random.u8(..one_in) == 0).cloned());
        let all = &all[..count];
        known.retain(|id| all.contains(id));
        assert!(!known.is_empty());
        requests(&sandbox, handler(), &known).await;
        let requests = requests(&sandbox, handler(), all).await;

        sandbox.assert_stored_exactly(all.to_vec()).await;
        assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
        if one_in == 100 {
            let retried = requests
                .iter()
                .filter(|it| it.contains(CLAIM) && !it.contains("XA START"));
            assert!(retried.count() <= 12 * known.len(), "{requests:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_is_leased_in_one_round_trip_and_its_result_is_never_in_a_statement() {
    let (sandbox, ids) = (MySql::fresh(2).await, ids(MESSAGES));
    let requests = requests(&sandbox, call_and_charge::handler(), &ids).await;

    let transactions = sizes(&requests, &["XA START"]).len();
    if sandbox.is_mariadb().await {
        // The probe, the lease and the result each commit by themselves.
        assert!(transactions < MESSAGES + 10, "{requests:?}");
    } else {
        let leases = sizes(&requests, &["XA START", "leased_by", "XA COMMIT"]);
        assert_eq!(leases, [8; MESSAGES]);
        assert!(transactions < 4 * MESSAGES + 10, "{requests:?}");
    }
    assert_eq!(sizes(&requests, &["marker"]).len(), MESSAGES);
    assert!(sizes(&requests, &["marker", "inbox_steps"]).is_empty());
    let stored = sandbox.count("inbox_steps WHERE result IS NOT NULL").await;
    assert_eq!(stored, i64::try_from(MESSAGES).unwrap());
    sandbox.assert_stored_exactly(ids).await;
}

/// Bills the lock timeout that its statements have.
#[inbox_handler(consumer = "billing")]
async fn note_wait(
    mut order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
) -> Result<(), HandlerError> {
    order.amount = sqlx::query_scalar(LOCK_WAIT).fetch_one(&mut *tx).await?;
    charge(order, tx, id).await
}

const LOCK_WAIT: &str = "SELECT CAST(@@innodb_lock_wait_timeout AS SIGNED)";

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_claim_keeps_any_id_apart_and_leaves_the_handler_its_lock_timeout() {
    let sandbox = MySql::fresh(2).await;
    let odd = ["$1", "?", "'", "`", "é", "É", "e", "🧾"];
    let ids = Vec::from_iter(
        ids(MESSAGES / 2)
            .into_iter()
            .chain(odd.map(|it| format!("m-{it}"))),
    );
    requests(&sandbox, note_wait::handler(), &[&ids[..], &ids].concat()).await;

    let count = i64::try_from(ids.len()).unwrap();
    assert_eq!(
        sandbox.balance("acc-1").await,
        count * sandbox.number(LOCK_WAIT).await
    );
    assert_eq!(sandbox.claims_total().await, count);
    assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
}
