//! A delivery is acked only after the whole message is stored, exactly once.

use inbox_guarantees::{BuilderExt as _, eventually, on_each_database};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, Place};

use crate::scene::{Gate, ORDERED, STORED, Scene, ids, message, several_polls};

fn another_payload(id: &str) -> Envelope {
    Envelope::new("another").id(id)
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn the_handler_gets_the_message_byte_for_byte() {
        let scene = Scene::<Db>::new().await;
        let running = scene
            .inbox(STORED.order_by(&Place::KeyProperty))
            .start()
            .await;
        let sent = [
            Envelope::new(Vec::from_iter(0..=u8::MAX))
                .id("bytes")
                .message_type("Placed")
                .key("k")
                .content_type("image/png")
                .correlation_id("c-1")
                .header("twice", &b"a\0\xff"[..])
                .header("twice", ""),
            Envelope::new(r#"{ "note": "a\u0000b" }"#)
                .id("zeros")
                .message_type("a\0b")
                .key("a\0b"),
            Envelope::new("")
                .id("'\\\"{é,🦀}?$1")
                .message_type("é".repeat(40_000))
                .key("k"),
            Envelope::new(vec![0xfe; 1 << 20]).id("large").key("k"),
        ];
        for envelope in &sent {
            scene.sandbox.deliver(envelope.clone()).await;
        }
        let ids = sent.clone().map(|envelope| envelope.id.unwrap());
        scene.expect(&ids).await;
        for (id, envelope) in ids.iter().zip(sent) {
            assert!(
                scene.clerk.runs_of(id)[0].envelope == envelope,
                "{id} has changed"
            );
        }
        assert_eq!(
            scene
                .rows("message_type = 'Placed' AND ordering_key = 'k' AND status = 'done'")
                .await,
            1
        );

        scene.sandbox.deliver(message("a\0b").key("k")).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["invalid_id"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_ack_follows_the_commit() {
        let scene = Scene::<Db>::new().await;
        for (point, id, rows) in [
            (FailPoint::BeforeStore, "a-1", 0),
            (FailPoint::AfterStore, "a-2", 1),
        ] {
            let gate = Gate::default();
            let running = scene
                .inbox(STORED)
                .on_fail_point(gate.at(point))
                .start()
                .await;
            scene.publish(&[id]);
            gate.until_reached().await;
            several_polls().await;
            assert_eq!(
                scene.rows(&format!("message_id = '{id}'")).await,
                rows,
                "{point:?}"
            );
            assert_eq!(
                scene.sandbox.broker.queue_state("orders").outstanding,
                1,
                "{point:?}"
            );
            drop(gate);
            scene.sandbox.until_acked().await;
            running.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_messages_are_stored_by_one_insert() {
        let scene = Scene::<Db>::new().await;
        let (gate, ids) = (Gate::default(), ids(5, 8));
        let running = scene
            .inbox(ORDERED)
            .prefetch(64)
            .on_fail_point(gate.at(FailPoint::BeforeStore))
            .start()
            .await;
        scene.publish(&ids);
        eventually("all wait", || async {
            scene.sandbox.broker.queue_state("orders").outstanding == ids.len()
        })
        .await;
        drop(gate);
        scene.expect_in_order(&ids).await;
        // One insert for the messages at the gate, one for those queued behind it, and one for a possible straggler.
        let inserts = scene
            .sandbox
            .number("SELECT count(DISTINCT received_at) FROM inbox_messages")
            .await;
        assert!(inserts <= 3, "{inserts} inserts");
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_that_two_processes_receive_concurrently_are_stored_once() {
        for spec in [STORED, ORDERED] {
            let scene = Scene::<Db>::new().await;
            let ids = ids(10, 3);
            let one = scene.inbox(spec).start().await;
            let other = scene
                .builder(spec)
                .source("orders", scene.sandbox.broker.queue("backwards"))
                .start()
                .await;
            for (id, from_behind) in ids.iter().zip(ids.iter().rev()) {
                scene
                    .sandbox
                    .broker
                    .publish_copies("orders", message(id), 2);
                scene
                    .sandbox
                    .broker
                    .publish("backwards", message(from_behind));
            }
            scene.sandbox.until_acked().await;
            scene.until_rows(0, "status <> 'done'").await;
            scene.expect(&ids).await;
            tokio::join!(one.stop(), other.stop());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn another_payload_under_a_known_id_is_a_collision() {
        let scene = Scene::<Db>::new().await;
        scene.store(STORED, &["done", "open"]).await;
        scene.lease_to_a_stranger("open", 3600).await;
        let running = scene.inbox(STORED).start().await;
        let monitor = running.monitor();
        scene.expect(&["done"]).await;
        for id in ["done", "open"] {
            scene.deliver(&[id]).await;
            scene.sandbox.deliver(another_payload(id)).await;
        }
        running.stop().await;
        assert_eq!(monitor.total().collisions, 2);
        assert_eq!(scene.sandbox.dead_letters().await, [""; 0]);

        let running = scene.inbox(STORED).dead_letter_collisions().start().await;
        for id in ["done", "open"] {
            scene.sandbox.deliver(another_payload(id)).await;
        }
        assert_eq!(scene.sandbox.dead_letters().await, ["collision"; 2]);
        assert_eq!(
            scene
                .rows("claim_token = 'strange' AND status = 'processing'")
                .await,
            1
        );
        running.stop().await;

        scene.lease_to_a_stranger("open", -1).await;
        let running = scene.worker(STORED).start().await;
        scene.expect(&["done", "open"]).await;
        assert_eq!(
            scene.clerk.runs_of("open")[0].envelope.payload,
            message("open").payload
        );
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_payloads_under_one_id_collide_within_one_receipt_too() {
        let scene = Scene::<Db>::new().await;
        let gate = Gate::default();
        let running = scene
            .inbox(STORED)
            .dead_letter_collisions()
            .on_fail_point(gate.at(FailPoint::BeforeStore))
            .start()
            .await;
        scene.publish(&["a-1"]);
        gate.until_reached().await;
        scene.publish(&["a-2"]);
        scene.sandbox.publish(another_payload("a-2"));
        several_polls().await;
        drop(gate);
        scene.sandbox.until_acked().await;
        scene.expect(&["a-1", "a-2"]).await;
        assert_eq!(scene.clerk.runs_of("a-2")[0].envelope, message("a-2"));
        assert_eq!(scene.sandbox.dead_letters().await, ["collision"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_deduplicates_its_copies_but_not_a_different_payload() {
        let scene = Scene::<Db>::new().await;
        scene.clerk.reject("a-1");
        let running = scene.inbox(STORED).start().await;
        scene.publish(&["a-1"]);
        scene.until_rows(1, "status = 'dead'").await;
        scene.clerk.repair();
        scene.deliver(&["a-1"]).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["rejected"]);
        scene.sandbox.deliver(another_payload("a-1")).await;
        assert_eq!(scene.sandbox.dead_letters().await, ["rejected", "blocked"]);
        several_polls().await;
        running.stop().await;
        assert_eq!(
            scene.sandbox.ledger_total().await + scene.sandbox.claims_total().await,
            0
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_the_database_rejects_blocks_only_its_own_ordering_key() {
        let scene = Scene::<Db>::new().await;
        scene
            .with_the_receipt_of(
                "a-2",
                "UPDATE accounts SET balance = NULL WHERE id = 'acc-2'",
            )
            .await;
        scene.publish(&["a-1", "b-1", "a-2", "b-2", "a-3", "b-3"]);
        let running = scene.inbox(ORDERED).prefetch(16).start().await;
        let monitor = running.monitor();
        scene.expect_in_order(&["a-1", "b-1", "b-2", "b-3"]).await;
        scene.publish(&["a-4", "b-4"]);
        scene
            .expect_in_order(&["a-1", "b-1", "b-2", "b-3", "b-4"])
            .await;
        assert!(monitor.total().infrastructure > 0);

        scene
            .sandbox
            .run("DELETE FROM accounts WHERE id = 'acc-2'")
            .await;
        scene
            .expect_in_order(&["a-1", "a-2", "a-3", "a-4", "b-1", "b-2", "b-3", "b-4"])
            .await;
        scene.sandbox.until_acked().await;
        running.stop().await;
    }
);
