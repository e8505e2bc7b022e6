//! Each message takes effect once and in order, no matter at which fail point its process is killed.

use inbox_guarantees::child::{Consumer, Orders, number, steps};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{TestDatabase, environment, on_each_database_tiered, order};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use lapin::types::AMQPValue;
use sqlx::Postgres;

use crate::fleet::{Fleet, several_polls};

const PROGRAM: &str = env!("CARGO_BIN_EXE_consumer");

/// Declares a queue that keeps its order, which a handler with an ordering key requires.
async fn ordered_queue() -> TestQueue {
    let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
    TestQueue::on(&environment("AMQP_URL"), QueueKind::Classic, &single).await
}

fn orders<Db: TestDatabase>(fleet: &Fleet<Db>, queue: &TestQueue) -> Orders {
    Orders {
        database: fleet.sandbox.url.clone(),
        amqp: environment("AMQP_URL"),
        queue: queue.name.clone(),
        stored: true,
        under_load: true,
        ..Orders::default()
    }
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_kills_every_process_ends_as_a_dead_head() {
        let fleet = Fleet::<Db>::new().await;
        let queue = ordered_queue().await;
        for id in ["a-1", "a-2", "a-3"] {
            queue.publish(order(id)).await;
        }
        let orders = Orders {
            killer: Some("a-2".to_owned()),
            ..orders(&fleet, &queue)
        };
        for deaths in 0.. {
            // As in inline mode, the first start is not recorded.
            assert!(deaths <= 4, "max_attempts is 3");
            queue.until_consumed_by(0).await;
            tokio::select! {
                () = Consumer::start(PROGRAM, &orders).until_dead() => {}
                () = fleet.until_rows(1, "status = 'stopped'") => break,
            }
        }
        assert_eq!(fleet.booked("acc-1").await, ["a-1"]);
        assert_eq!(fleet.sandbox.dead_letters().await, ["attempts_exhausted"]);
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn another_process_takes_over_from_a_killed_one() {
    let fleet = Fleet::<Postgres>::new().await;
    let queue = ordered_queue().await;
    let mut ids = Vec::new();
    for step in steps() {
        for id in [1, 2, 3].map(|n| format!("{step:?}-{n}")) {
            queue.publish(order(&id)).await;
            ids.push(id);
        }
        let dying = Orders {
            die_at: Some(number(step)),
            ..orders(&fleet, &queue)
        };
        Consumer::start(PROGRAM, &dying).until_dead().await;
        queue.until_consumed_by(0).await;

        let heir = Consumer::start(PROGRAM, &orders(&fleet, &queue));
        fleet
            .until_rows(
                3,
                &format!("message_id LIKE '{step:?}%' AND status = 'done'"),
            )
            .await;
        queue.until_consumed_by(1).await;
        several_polls().await;
        heir.stop().await;
        assert_eq!(fleet.booked("acc-1").await, ids);
    }
    assert_eq!(queue.left().await, 0);
    fleet.sandbox.assert_stored_exactly(ids).await;
}
