//! The round trips and statements that a message costs on MariaDB and MySQL, in addition to those of its handler.

use std::sync::{Arc, Mutex};

use inbox_guarantees::tap::{From, Listener, Tap};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::MySql;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions, MySqlSslMode};

const MESSAGES: usize = 50;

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

#[tokio::test(flavor = "multi_thread")]
async fn a_message_under_backlog_costs_one_round_trip_and_eight_statements() {
    let (sandbox, all) = (MySql::fresh(2).await, Arc::<Mutex<_>>::default());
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
    // The duplicate fails the claim that follows a commit, which must still count.
    let ids = Vec::from_iter((0..MESSAGES).map(|n| format!("m-{n:02}")));
    for id in ids.iter().chain(&ids[..1]) {
        sandbox.publish(order(id));
    }
    let inbox = sandbox.inbox_on(pool).register(charge::handler());
    let running = inbox.concurrency(1).start().await;
    sandbox.until_acked().await;
    running.stop().await;

    let requests = all.lock().unwrap().clone();
    let has_both = |it: &&String| it.contains("XA COMMIT") && it.contains("INSERT INTO");
    let counts = Vec::from_iter(
        requests
            .iter()
            .filter(has_both)
            .map(|it| it.split("; ").count()),
    );
    // The first message may finish before the others have arrived.
    assert!(counts.len() >= MESSAGES - 2, "{requests:?}");
    assert!(counts.iter().all(|count| *count == 8), "{counts:?}");
    sandbox.assert_stored_exactly(ids).await;
    assert_eq!(sandbox.count("inbox_attempts").await, 0);
}
