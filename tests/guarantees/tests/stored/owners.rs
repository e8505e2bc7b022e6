//! A message without a consumer returns only to a process that can route and identify it like the original.

use inbox_guarantees::{TestDatabase, all_acked, eventually, on_each_database};
use inbox_runtime::admin::Filter;
use inbox_runtime::{Admin, InboxBuilder};

use crate::scene::{AUDIT, INLINE, STORED, Scene, message, start};

/// Delivers `a-1` to an inbox that has no handler for its type.
async fn dead_letter<Db: TestDatabase>(scene: &Scene<Db>, inbox: InboxBuilder<Db>) {
    let running = start(inbox).await;
    scene.deliver_one(message("a-1").message_type("New")).await;
    running.stop().await;
}

/// Replays every dead letter, and makes its row overdue.
async fn replay<Db: TestDatabase>(scene: &Scene<Db>) -> Admin<Db> {
    let admin = scene.worker(STORED).build().await.unwrap().admin();
    let (letters, all) = (admin.dead_letters(), Filter::new().all_consumers());
    letters.replay_all(&all, "ada", drop).await.unwrap();
    let due = Db::in_seconds(-3600);
    let overdue = format!("UPDATE inbox_messages SET next_attempt_at = {due}");
    scene.run(&overdue).await;
    admin
}

on_each_database! {
    slow: mysql, sqlite;

    #[tokio::test(flavor = "multi_thread")]
    async fn services_with_the_same_source_name_each_get_their_own_replays() {
        let scene = Scene::<Db>::new().await;
        dead_letter(&scene, scene.inbox(INLINE.on(&["Old"]))).await;
        dead_letter(&scene, scene.inbox(AUDIT.on(&["Old"]))).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["unknown_type"; 2]);
        replay(&scene).await;

        // Both rows are due when the neighbor leases its own.
        let neighbor = start(scene.inbox(AUDIT)).await;
        eventually("the neighbor has its message", || async { scene.booked("audit").await == ["a-1"] }).await;
        neighbor.stop().await;
        assert_eq!(scene.rows("status = 'pending' AND owners = ',billing@orders,'").await, 1);

        let billing = start(scene.inbox(INLINE)).await;
        scene.expect(&["a-1"]).await;
        billing.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_without_the_source_leaves_a_replay_to_a_process_that_knows_its_ids() {
        let scene = Scene::<Db>::new().await;
        let scoped = |spec| scene.scoped(spec);
        dead_letter(&scene, scoped(STORED.on(&["Old"]))).await;
        let running = start(scoped(STORED)).await;
        scene.publish(&["a-1"]);
        all_acked(&scene.broker).await;
        scene.until_rows(1, "status = 'done'").await;
        running.stop().await;
        replay(&scene).await;

        // The worker finds this row and the replay in the same poll.
        scene.run("UPDATE inbox_messages SET status = 'pending', done_at = NULL WHERE consumer_name = 'billing'").await;
        let worker = start(scene.worker(STORED)).await;
        scene.until_rows(0, "consumer_name = 'billing' AND status <> 'done'").await;
        worker.stop().await;
        assert_eq!(scene.rows("consumer_name = '' AND status = 'pending'").await, 1);

        let running = start(scoped(STORED)).await;
        scene.until_rows(0, "status <> 'done'").await;
        running.stop().await;
        assert_eq!(scene.booked("billing").await, ["eu/a-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_reassigns_the_replays_of_a_renamed_source() {
        let scene = Scene::<Db>::new().await;
        dead_letter(&scene, scene.inbox(INLINE.on(&["Old"]))).await;
        let admin = replay(&scene).await;
        let running = start(scene.worker(INLINE).source("the shop's", scene.broker.queue("orders"))).await;
        let alerts = admin.status().await.unwrap().alerts;
        assert!(alerts.iter().any(|alert| alert.contains("inbox waiting reassign billing@orders")), "{alerts:?}");

        let messages = admin.messages();
        assert_eq!(messages.reassign("billing@order", "billing", "the shop's", "ada").await.unwrap(), 0);
        assert_eq!(messages.reassign("billing@orders", "billing", "the shop's", "ada").await.unwrap(), 1);
        scene.expect(&["a-1"]).await;
        running.stop().await;
    }
}
