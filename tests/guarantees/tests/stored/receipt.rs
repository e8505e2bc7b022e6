//! A delivery is acked only after the whole message is stored, exactly once.

use inbox_guarantees::{BuilderExt as _, eventually, on_each_database};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, Place};

use crate::fleet::{Fleet, Gate, ORDERED, STORED, ids, message, several_polls};

fn another_payload(id: &str) -> Envelope {
    Envelope::new("another").id(id)
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn the_handler_gets_the_message_byte_for_byte() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet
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
            fleet.sandbox.deliver(envelope.clone()).await;
        }
        let ids = sent.clone().map(|envelope| envelope.id.unwrap());
        fleet.expect(&ids).await;
        for (id, envelope) in ids.iter().zip(sent) {
            assert!(
                fleet.clerk.runs_of(id)[0].envelope == envelope,
                "{id} has changed"
            );
        }
        assert_eq!(
            fleet
                .rows("message_type = 'Placed' AND ordering_key = 'k' AND status = 'done'")
                .await,
            1
        );

        fleet.sandbox.deliver(message("a\0b").key("k")).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["invalid_id"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_ack_follows_the_commit() {
        let fleet = Fleet::<Db>::new().await;
        for (point, id, rows) in [
            (FailPoint::BeforeStore, "a-1", 0),
            (FailPoint::AfterStore, "a-2", 1),
        ] {
            let gate = Gate::default();
            let running = fleet
                .inbox(STORED)
                .on_fail_point(gate.at(point))
                .start()
                .await;
            fleet.publish(&[id]);
            gate.until_reached().await;
            several_polls().await;
            assert_eq!(
                fleet.rows(&format!("message_id = '{id}'")).await,
                rows,
                "{point:?}"
            );
            assert_eq!(
                fleet.sandbox.broker.queue_state("orders").outstanding,
                1,
                "{point:?}"
            );
            drop(gate);
            fleet.sandbox.until_acked().await;
            running.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_messages_are_stored_by_one_insert() {
        let fleet = Fleet::<Db>::new().await;
        let (gate, ids) = (Gate::default(), ids(5, 8));
        let running = fleet
            .inbox(ORDERED)
            .prefetch(64)
            .on_fail_point(gate.at(FailPoint::BeforeStore))
            .start()
            .await;
        fleet.publish(&ids);
        eventually("all wait", || async {
            fleet.sandbox.broker.queue_state("orders").outstanding == ids.len()
        })
        .await;
        drop(gate);
        fleet.expect_in_order(&ids).await;
        // One insert for the messages at the gate, one for those queued behind it, and one for a possible straggler.
        let inserts = fleet
            .sandbox
            .number("SELECT count(DISTINCT received_at) FROM inbox_messages")
            .await;
        assert!(inserts <= 3, "{inserts} inserts");
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_that_two_processes_receive_concurrently_are_stored_once() {
        for spec in [STORED, ORDERED] {
            let fleet = Fleet::<Db>::new().await;
            let ids = ids(10, 3);
            let one = fleet.inbox(spec).start().await;
            let other = fleet
                .builder(spec)
                .source("orders", fleet.sandbox.broker.queue("backwards"))
                .start()
                .await;
            for (id, from_behind) in ids.iter().zip(ids.iter().rev()) {
                fleet
                    .sandbox
                    .broker
                    .publish_copies("orders", message(id), 2);
                fleet
                    .sandbox
                    .broker
                    .publish("backwards", message(from_behind));
            }
            fleet.sandbox.until_acked().await;
            fleet.until_rows(0, "status <> 'done'").await;
            fleet.expect(&ids).await;
            tokio::join!(one.stop(), other.stop());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn another_payload_under_a_known_id_is_a_collision() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(STORED, &["done", "open"]).await;
        fleet.lease_to_a_stranger("open", 3600).await;
        let running = fleet.inbox(STORED).start().await;
        let monitor = running.monitor();
        fleet.expect(&["done"]).await;
        for id in ["done", "open"] {
            fleet.deliver(&[id]).await;
            fleet.sandbox.deliver(another_payload(id)).await;
        }
        assert_eq!(monitor.total().collisions, 2);
        assert_eq!(fleet.sandbox.dead_letters().await, ["collision"; 2]);
        assert_eq!(
            fleet
                .rows("claim_token = 'strange' AND status = 'processing'")
                .await,
            1
        );
        running.stop().await;

        fleet.lease_to_a_stranger("open", -1).await;
        let running = fleet.worker(STORED).start().await;
        fleet.expect(&["done", "open"]).await;
        assert_eq!(
            fleet.clerk.runs_of("open")[0].envelope.payload,
            message("open").payload
        );
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_payloads_under_one_id_collide_within_one_receipt_too() {
        let fleet = Fleet::<Db>::new().await;
        let gate = Gate::default();
        let running = fleet
            .inbox(STORED)
            .on_fail_point(gate.at(FailPoint::BeforeStore))
            .start()
            .await;
        fleet.publish(&["a-1"]);
        gate.until_reached().await;
        fleet.publish(&["a-2"]);
        fleet.sandbox.publish(another_payload("a-2"));
        several_polls().await;
        drop(gate);
        fleet.sandbox.until_acked().await;
        fleet.expect(&["a-1", "a-2"]).await;
        assert_eq!(fleet.clerk.runs_of("a-2")[0].envelope, message("a-2"));
        assert_eq!(fleet.sandbox.dead_letters().await, ["collision"]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_deduplicates_its_copies_but_not_a_different_payload() {
        let fleet = Fleet::<Db>::new().await;
        fleet.clerk.reject("a-1");
        let running = fleet.inbox(STORED).start().await;
        fleet.publish(&["a-1"]);
        fleet.until_rows(1, "status = 'dead'").await;
        fleet.clerk.repair();
        fleet.deliver(&["a-1"]).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["rejected"]);
        fleet.sandbox.deliver(another_payload("a-1")).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["rejected", "blocked"]);
        several_polls().await;
        running.stop().await;
        assert_eq!(
            fleet.sandbox.ledger_total().await + fleet.sandbox.claims_total().await,
            0
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_the_database_rejects_blocks_only_its_own_ordering_key() {
        let fleet = Fleet::<Db>::new().await;
        fleet
            .with_the_receipt_of(
                "a-2",
                "UPDATE accounts SET balance = NULL WHERE id = 'acc-2'",
            )
            .await;
        fleet.publish(&["a-1", "b-1", "a-2", "b-2", "a-3", "b-3"]);
        let running = fleet.inbox(ORDERED).prefetch(16).start().await;
        let monitor = running.monitor();
        fleet.expect_in_order(&["a-1", "b-1", "b-2", "b-3"]).await;
        fleet.publish(&["a-4", "b-4"]);
        fleet
            .expect_in_order(&["a-1", "b-1", "b-2", "b-3", "b-4"])
            .await;
        assert!(monitor.total().infrastructure > 0);

        fleet
            .sandbox
            .run("DELETE FROM accounts WHERE id = 'acc-2'")
            .await;
        fleet
            .expect_in_order(&["a-1", "a-2", "a-3", "a-4", "b-1", "b-2", "b-3", "b-4"])
            .await;
        fleet.sandbox.until_acked().await;
        running.stop().await;
    }
);
