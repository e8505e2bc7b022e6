//! Each message takes effect once, although processes are repeatedly killed with many messages in flight. Depending on
//! the dispatch mode, several of them share a transaction.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_guarantees::child::{Consumer, Orders};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{Sandbox, TestDatabase, dispatch, environment, on_each_database, order};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use sqlx::{MySql, Postgres, Sqlite};

const PROGRAM: &str = env!("CARGO_BIN_EXE_consumer");

/// How often two processes are started and killed.
const ROUNDS: usize = 10;

/// The number of messages per round. Every fourth is sent twice.
const MESSAGES: usize = 30;

/// A process is killed after at most this many commits. With 30 or more messages, one of the two gets that far.
const COMMITS: usize = 12;

/// The output read from each process in all rounds.
type Said = Vec<Vec<String>>;

async fn killed_at_random_moments<Db: TestDatabase>() -> (Sandbox<Db>, Said) {
    let sandbox = Db::fresh(5).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let orders = Orders {
        database: sandbox.url.clone(),
        amqp: environment("AMQP_URL"),
        queue: queue.name.clone(),
        under_load: true,
        ..Orders::default()
    };
    let mut random = fastrand::Rng::with_seed(42);
    let mut all_said = Said::new();
    for round in 0..ROUNDS {
        // With a single account, most shared transactions would fail on its lock.
        let accounts = Vec::from_iter((0..MESSAGES).map(|n| format!("('m-{round}-{n}', 0)")));
        let insert = format!(
            "INSERT INTO accounts (id, balance) VALUES {}",
            accounts.join(", ")
        );
        sandbox.run(&insert).await;
        // No consumer is running, so these form a backlog.
        join_all((0..MESSAGES + MESSAGES.div_ceil(4)).map(|number| {
            let original = if number < MESSAGES {
                number
            } else {
                (number - MESSAGES) * 4
            };
            let id = format!("m-{round}-{original}");
            let mut message = order(&id);
            message.payload = format!(r#"{{"account":"{id}","amount":100}}"#).into();
            queue.publish(message)
        }))
        .await;
        let mut one = Consumer::start(PROGRAM, &orders);
        let mut two = Consumer::start(PROGRAM, &orders);
        let commits = random.usize(1..=COMMITS);
        tokio::select! {
            () = one.until_many("step 5 ", commits) => {}
            () = two.until_many("step 5 ", commits) => {}
        }
        for consumer in [one, two] {
            tokio::time::sleep(Duration::from_micros(random.u64(..5_000))).await;
            all_said.push(consumer.kill().await);
        }
    }

    let messages = i64::try_from(ROUNDS * MESSAGES).unwrap();
    let left = usize::try_from(queue.left().await).unwrap();
    let mut last = Consumer::start(PROGRAM, &orders);
    last.until_many("step 6 ", left).await;
    last.stop().await;
    assert_eq!(queue.left().await, 0, "every delivery is acked");

    // A message that is in flight during many kills is indistinguishable from one that causes them.
    let suspects = sandbox.dead_letter_texts().await;
    assert!(
        suspects.len() < 5
            && suspects
                .iter()
                .all(|text| text.contains("ended because the process died")),
        "{suspects:?}"
    );
    let messages = messages - i64::try_from(suspects.len()).unwrap();
    assert_eq!(sandbox.ledger_total().await, messages);
    let ids = "SELECT count(DISTINCT msg_id) FROM ledger";
    assert_eq!(sandbox.number(ids).await, messages);
    assert_eq!(sandbox.claims_total().await, messages);
    let charged_once = "SELECT count(*) FROM accounts WHERE balance = 100";
    assert_eq!(sandbox.number(charged_once).await, messages);
    let counted = "SELECT count(*) FROM inbox_attempts WHERE message_id NOT IN \
        (SELECT message_id FROM inbox_dead_letters)";
    assert_eq!(sandbox.number(counted).await, 0);
    (sandbox, all_said)
}

/// Counts the transactions that committed several messages, using the database or the processes' output.
trait Shared: TestDatabase {
    async fn shared(sandbox: &Sandbox<Self>, said: &Said) -> i64;

    /// The minimum for a meaningful test.
    const ENOUGH: i64 = 10;
}

impl Shared for Postgres {
    async fn shared(sandbox: &Sandbox<Self>, _said: &Said) -> i64 {
        let shared = "SELECT count(*) FROM (SELECT xmin::text FROM ledger GROUP BY 1 HAVING count(*) > 1) AS shared";
        sandbox.number(shared).await
    }
}

impl Shared for MySql {
    async fn shared(sandbox: &Sandbox<Self>, _said: &Said) -> i64 {
        let shared = "SELECT count(*) FROM (SELECT claim_nonce FROM inbox_processed_messages \
                      GROUP BY claim_nonce HAVING count(*) > 1) AS shared";
        sandbox.number(shared).await
    }
}

impl Shared for Sqlite {
    // Redeliveries run alone, so the last rounds share few transactions.
    const ENOUGH: i64 = 1;

    async fn shared(_sandbox: &Sandbox<Self>, said: &Said) -> i64 {
        // With one worker, two consecutive `BeforeCommit` fail points belong to the same commit.
        let is_before_commit = |line: &String| line.starts_with("step 4 ");
        let together =
            |said: &&Vec<String>| said.windows(2).any(|two| two.iter().all(is_before_commit));
        let processes = said.iter().filter(together).count();
        i64::try_from(processes).unwrap()
    }
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn many_messages_in_processes_killed_at_random_moments_are_stored_once() {
        let (sandbox, said) = killed_at_random_moments::<Db>().await;
        let shared = Db::shared(&sandbox, &said).await;
        assert!(
            shared >= Db::ENOUGH || !dispatch::is_shared(),
            "only {shared} transactions had several messages"
        );
    }
);
