//! A key that waits for long does so in the database, and returns to the inline path afterward.

use std::pin::pin;

use inbox_guarantees::{BuilderExt as _, eventually, on_each_database};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::admin::{Filter, WaitingState};
use sqlx::Postgres;

use super::{HOUR, Handlers, Run, SOON, Shop, ids};

const PREFETCH: usize = 32;

/// More messages than the prefetch holds, so they cannot all wait in memory or be parked together.
const BACKLOG: usize = PREFETCH + PREFETCH / 2;

/// Parks `a-0` for an hour, with this many messages behind it.
async fn with_waiting_key<Db: Handlers>(
    behind: usize,
    prefetch: usize,
) -> (Shop<Db>, inbox_guarantees::Running) {
    let shop = Shop::<Db>::new().await;
    shop.plan.set("a-0", [Run::RetryAfter(HOUR)]);
    let inbox = shop.inbox().prefetch(prefetch).register(Db::by_source());
    let running = inbox.start().await;
    shop.publish(ids("a", 0..=behind));
    shop.publish(ids("b", 0..3));
    shop.sandbox.until_acked().await;
    assert_eq!(shop.sandbox.ledger().await, ids("b", 0..3));
    (shop, running)
}

async fn a_backlog_runs_in_order_after_a_restart<Db: Handlers>(behind: usize) {
    let (shop, running) = with_waiting_key::<Db>(behind, PREFETCH).await;
    running.stop().await;
    let running = shop.inbox().register(Db::by_source()).start().await;
    shop.publish(ids("a", [behind + 1]));
    shop.sandbox.until_acked().await;
    shop.retry_now().await;
    for booked in (100..behind).step_by(100) {
        eventually("progress", || async {
            shop.sandbox.ledger_total().await >= booked as i64
        })
        .await;
    }
    shop.until_finished().await;

    let rows = shop.sandbox.count("inbox_messages").await;
    shop.publish(ids("a", [behind + 2]));
    shop.sandbox.until_acked().await;
    assert_eq!(shop.booked("a").await, ids("a", 0..=behind + 2));
    assert_eq!(
        shop.sandbox.count("inbox_messages").await,
        rows,
        "the key is not inline again"
    );
    running.stop().await;
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_waiting_key_holds_up_no_other_and_then_runs_in_order() {
        a_backlog_runs_in_order_after_a_restart::<Db>(BACKLOG).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_busy_key_returns_to_the_inline_path_under_traffic() {
        // Even a slow machine must run more rows in three seconds than the prefetch holds.
        let (shop, running) = with_waiting_key::<Db>(BACKLOG, 6).await;
        let monitor = running.monitor();
        let mut published = BACKLOG + 1;
        {
            // The broker always has more messages than the inbox can take. They begin once `a-0` has followed the three
            // messages of `b`, because until then they would all be parked.
            let mut traffic = pin!(async {
                loop {
                    let is_draining = monitor.total().processed > 3;
                    if is_draining && shop.sandbox.broker.queue_state("orders").ready < PREFETCH {
                        shop.publish(ids("a", published..published + 2 * PREFETCH));
                        published += 2 * PREFETCH;
                    }
                    tokio::time::sleep(SOON / 3).await;
                }
            });
            shop.retry_now().await;
            let inline = "ledger WHERE msg_id LIKE 'a-%' AND NOT EXISTS \
                (SELECT 1 FROM inbox_messages WHERE message_id = msg_id)";
            // The limit is a number of messages, so that it does not depend on the machine's speed.
            let catching_up = async {
                while shop.sandbox.count(inline).await == 0 {
                    let booked = shop.sandbox.ledger_total().await;
                    assert!(booked < 5000, "the key does not return to the inline path");
                    eventually("progress", || async {
                        shop.sandbox.ledger_total().await > booked
                    })
                    .await;
                }
            };
            tokio::select! {
                () = &mut traffic => {}
                () = catching_up => {}
            }
        }
        shop.until_finished().await;
        assert_eq!(shop.booked("a").await, ids("a", 0..published));
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn operators_see_a_waiting_key_with_its_head() {
        let (shop, running) = with_waiting_key::<Db>(2, PREFETCH).await;
        let (admin, all) = (shop.sandbox.admin().await, Filter::new());
        let blocked = admin.messages().blocked(&all).await.unwrap().entries;
        let blocked = Vec::from_iter(blocked.iter().map(|key| {
            (
                &*key.ordering_key,
                &*key.message_id,
                key.blocked_messages,
                key.failure.as_deref(),
            )
        }));
        assert_eq!(blocked, [("a", "a-0", 2, Some("as planned"))]);
        let waiting = admin.messages().waiting(&all).await.unwrap();
        let states = Vec::from_iter(waiting.iter().map(|it| it.state));
        assert_eq!(
            states,
            [
                WaitingState::Delayed,
                WaitingState::Blocked,
                WaitingState::Blocked
            ]
        );
        let found = admin
            .find(&Filter::new().message_ids(["a-2"]))
            .await
            .unwrap();
        let heads = Vec::from_iter(found.iter().map(|it| it.detail.as_deref()));
        assert_eq!(heads, [Some("a-0")]);

        admin
            .messages()
            .retry_now(&all.clone().all_consumers(), drop)
            .await
            .unwrap();
        shop.until_finished().await;
        // A rerun would reach only the few messages that happened to wait.
        assert_eq!(admin.messages().count_processed(&all).await.unwrap(), 0);
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn failed_messages_make_room_in_a_full_prefetch_and_never_return_to_the_broker() {
    let shop = Shop::<Postgres>::new().await;
    let failing = Vec::from_iter((0..2 * PREFETCH).map(|key| format!("{key}-0")));
    for id in &failing {
        shop.plan.set(id, [Run::RetryAfter(HOUR)]);
    }
    shop.publish(failing);
    shop.publish(["healthy-0"]);
    let retry = inbox_runtime::config::RetryPolicy::default().max_delay_in_memory(HOUR * 2);
    let inbox = shop.inbox().prefetch(PREFETCH).retry(retry);
    let running = inbox.register(Postgres::by_source()).start().await;
    shop.sandbox.until_count(1, "ledger").await;
    let settled = shop.sandbox.broker.settled();
    assert!(settled.iter().all(|it| it.disposition == Disposition::Ack));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_wait_in_memory_holds_the_key_without_a_row() {
    let shop = Shop::<Postgres>::new().await;
    shop.plan.set("a-0", [Run::RetryAfter(SOON * 10)]);
    let running = shop.inbox().register(Postgres::by_source()).start().await;
    shop.publish(ids("a", 0..3));
    shop.sandbox.until_acked().await;
    assert_eq!(shop.booked("a").await, ids("a", 0..3));
    assert_eq!(shop.sandbox.count("inbox_messages").await, 0);
    running.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn ten_thousand_messages_wait_behind_one_and_then_run_in_order() {
        a_backlog_runs_in_order_after_a_restart::<Postgres>(10_000).await;
    }
}
