//! A message that crashes its process is eventually dead-lettered, but other messages in flight are not.

use std::time::Duration;

use inbox_guarantees::child::{Consumer, Orders};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{
    Sandbox, TestDatabase, environment, eventually, on_each_database_tiered, order,
};
use inbox_runtime::brokers::rabbitmq::QueueKind;

const PROGRAM: &str = env!("CARGO_BIN_EXE_consumer");

/// The number of harmless messages.
const INNOCENTS: usize = 12;

fn orders<Db: TestDatabase>(sandbox: &Sandbox<Db>, queue: &TestQueue) -> Orders {
    Orders {
        database: sandbox.url.clone(),
        amqp: environment("AMQP_URL"),
        queue: queue.name.clone(),
        killer: Some("killer".to_owned()),
        under_load: true,
        ..Orders::default()
    }
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_kills_its_process_becomes_a_dead_letter_and_its_neighbors_do_not() {
        for kind in [QueueKind::Classic, QueueKind::Quorum] {
            let sandbox = Db::fresh(8).await;
            let queue = TestQueue::new(kind).await;
            for number in 0..INNOCENTS {
                if number == INNOCENTS / 2 {
                    queue.publish(order("killer")).await;
                }
                queue.publish(order(&format!("m-{number}"))).await;
            }
            let mut kills = 0;
            while sandbox.dead_letters().await.is_empty() {
                let consumer = Consumer::start(PROGRAM, &orders(&sandbox, &queue));
                if sandbox.until_dead_letter_or_death(consumer).await {
                    break;
                }
                kills += 1;
                assert!(kills < 10, "the message keeps crashing processes");
                queue.until_consumed_by(0).await;
            }
            assert_eq!(kills, 5, "the first crash counts too");
            assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
            let text = sandbox.dead_letter_texts().await.remove(0);
            assert!(
                text.contains("5 attempts ended because the process died"),
                "{text}"
            );
            let killer = sandbox
                .count("inbox_dead_letters WHERE message_id = 'killer'")
                .await;
            assert_eq!(killer, 1);
            let consumer = Consumer::start(PROGRAM, &orders(&sandbox, &queue));
            eventually("the others are done", || async {
                sandbox.ledger_total().await == INNOCENTS as i64
            })
            .await;
            consumer.stop().await;
            assert_eq!(queue.left().await, 0);
            for number in 0..INNOCENTS {
                sandbox.assert_stored_once(&format!("m-{number}")).await;
            }
            assert_eq!(sandbox.ledger_total().await, INNOCENTS as i64);
            let counted = sandbox
                .count("inbox_attempts WHERE message_id <> 'killer'")
                .await;
            assert_eq!(counted, 0, "a finished run is not counted");
        }
    }

    /// A deploy with a graceful shutdown costs no attempt.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_attempt_interrupted_by_shutdown_is_not_counted() {
        let sandbox = Db::fresh(8).await;
        let queue = TestQueue::new(QueueKind::Quorum).await;
        queue.publish(order("m-1")).await;
        let slow = Orders {
            killer: None,
            long_statement: true,
            under_load: false,
            ..orders(&sandbox, &queue)
        };
        for _ in 0..2 {
            let mut consumer = Consumer::start(PROGRAM, &slow);
            consumer.until("in a statement m-1").await;
            consumer.kill().await;
            queue.until_consumed_by(0).await;
        }
        let starts = sandbox
            .number("SELECT sum(starts) FROM inbox_attempts")
            .await;
        assert_eq!(starts, 1, "the second one was a redelivery");
        for _ in 0..4 {
            let mut consumer = Consumer::start(
                PROGRAM,
                &Orders {
                    no_grace: true,
                    ..slow.clone()
                },
            );
            consumer.until("in a statement m-1").await;
            consumer.stop().await;
            queue.until_consumed_by(0).await;
        }
        assert_eq!(
            sandbox
                .number("SELECT sum(starts) FROM inbox_attempts")
                .await,
            1
        );
        let consumer = Consumer::start(
            PROGRAM,
            &Orders {
                long_statement: false,
                ..slow
            },
        );
        eventually("the message is done", || async {
            sandbox.ledger_rows("m-1").await == 1
        })
        .await;
        consumer.stop().await;
        assert_eq!(queue.left().await, 0);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.count("inbox_attempts").await, 0);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
);

trait UntilDeath {
    /// Returns `true` if a dead letter appeared before the consumer died.
    async fn until_dead_letter_or_death(&self, consumer: Consumer) -> bool;
}

impl<Db: TestDatabase> UntilDeath for Sandbox<Db> {
    async fn until_dead_letter_or_death(&self, consumer: Consumer) -> bool {
        let mut consumer = consumer;
        loop {
            if !self.dead_letters().await.is_empty() {
                consumer.stop().await;
                return true;
            }
            if consumer.is_dead() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
