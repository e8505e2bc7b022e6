//! Dead letters with the reasons and statuses that `v0.1` lacks, queued replays, and finished and erased rows.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database, order,
};
use inbox_runtime::admin::{DeadLetterEntry, DeadLetterState, Filter};
use inbox_runtime::config::Retention;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::{Envelope, HandlerError, MessageId, Tx, inbox_handler, migrate};

use super::{load_frozen_rows, sorted_ledger};

/// The message id and the reason of each open dead letter, and whether it can be replayed without force.
const OPEN: [(&str, &str, bool); 12] = [
    ("canceled-1", "canceled", true),
    ("committed-1", "handler_committed", false),
    ("exhausted-1", "attempts_exhausted", true),
    ("hooked-1", "rejected", true), // its hook has run
    ("keyless-1", "no_ordering_key", false),
    ("late-1", "late", false),
    ("paid-1", "collision", false),
    ("rejected-1", "blocked", false),
    ("rejected-1", "rejected", false), // because of the entry above
    ("undated-1", "invalid_created_at", false), // because it is older than the retention
    ("undecodable-1", "undecodable", true),
    ("untimely-1", "invalid_time", true),
];

/// Returns `false` for a message that has no rows, because only PostgreSQL lets a handler run COMMIT.
fn has_rows<Db: TestDatabase>(id: &str) -> bool {
    id != "committed-1" || Db::NAME == "PostgreSQL"
}

/// Returns a copy of each message that the rows are about.
fn copies<Db: TestDatabase>() -> Vec<Envelope> {
    let with_payload = |id, payload| Envelope::new(payload).id(id).message_type("OrderPlaced");
    let other = |id| with_payload(id, r#"{"account":"acc-2","amount":1}"#);
    let booked = |id| order(id).message_type("Booked");
    let archived = |id| order(id).message_type("Archived");
    let mut copies = vec![
        order("canceled-1"),
        order("committed-1"),
        order("exhausted-1"),
        order("hooked-1"),
        booked("keyless-1"),
        archived("late-1").header("created-at", "2025-01-01T00:00:00Z"),
        order("paid-1"),
        other("paid-1"),
        order("rejected-1"),
        other("rejected-1"),
        archived("undated-1"),
        with_payload("undecodable-1", "<order/>"),
        booked("untimely-1").key("a").header("due", "soon"),
        order("replayed-1"),                         // replayed and processed
        order("superseded-1"),                       // replayed, processed and discarded
        order("queued-1"),                           // replayed, but not run yet
        order("unknown-1").message_type("Refunded"), // the same, and declined by `archive`
        order("erased-1"),                           // discarded and erased
        booked("erased-2").key("b"), // stored, processed and erased, like the message that it published
        booked("rerun-1").key("c"),  // stored, processed and run again
    ];
    copies.retain(|copy| has_rows::<Db>(copy.id.as_ref().unwrap()));
    copies
}

/// Returns a message whose attempt began, and never reported a result.
fn crashed() -> Envelope {
    let message = order("crashed-1").message_type("Archived");
    message.header("created-at", "2025-01-04T00:00:00Z")
}

/// Returns the message id and the reason of each dead letter in a state, in alphabetical order.
async fn listed<Db: TestDatabase>(sandbox: &Sandbox<Db>, state: DeadLetterState) -> Vec<String> {
    let (letters, filter) = (
        sandbox.admin().await.dead_letters(),
        Filter::new().state(state),
    );
    let entries = letters.list(&filter).await.unwrap().entries;
    let describe = |it: DeadLetterEntry| format!("{} {}", it.message_id.unwrap(), it.reason);
    let mut listed = Vec::from_iter(entries.into_iter().map(describe));
    listed.sort();
    listed
}

mod slow {
    use super::*;

    on_each_database!(
        #[inbox_handler(consumer = "billing", on = ["OrderPlaced", "Refunded"])]
        async fn charge(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            if id.as_str() == "hooked-1" {
                return Err(HandlerError::reject("no"));
            }
            Ok(Db::bill(tx, &order, id.as_str()).await?)
        }

        async fn hook(failed: FailedMessage<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
            Ok(Db::bill(tx, &failed.decode()?, "the hook").await?)
        }

        #[inbox_handler(
            consumer = "books",
            on = "Booked",
            mode = "stored",
            order_by = "key",
            not_before = "header:due"
        )]
        async fn post(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            Ok(Db::bill(tx, &order, id.as_str()).await?)
        }

        #[inbox_handler(
            consumer = "archive",
            on = "Archived",
            created_at = "header:created-at"
        )]
        async fn archive(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            Ok(Db::bill(tx, &order, id.as_str()).await?)
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn copies_are_recognized_and_replays_run_once_after_an_upgrade() {
            let sandbox = &Db::fresh(10).await;
            load_frozen_rows(sandbox, "dead-letters").await;
            migrate(&sandbox.pool).await.unwrap();
            let expected = OPEN.into_iter().filter(|(id, ..)| has_rows::<Db>(id));
            let open = Vec::from_iter(expected.clone().map(|it| format!("{} {}", it.0, it.1)));
            assert_eq!(listed(sandbox, DeadLetterState::Open).await, open);
            assert_eq!(
                listed(sandbox, DeadLetterState::Discarded).await,
                ["erased-1 rejected", "superseded-1 rejected"]
            );

            let until_finished =
                || sandbox.until_count(0, "inbox_messages WHERE status NOT IN ('done', 'dead')");
            let running = sandbox
                .inbox()
                .register(charge::handler().dead_letter_hook(hook))
                .register(post::handler())
                .register(archive::handler())
                .circuit_breaker(None)
                .retention(Retention::default().purge(None))
                .fast_polls()
                .start()
                .await;
            until_finished().await;
            assert_eq!(sorted_ledger(sandbox).await, ["queued-1", "unknown-1"]);

            for copy in copies::<Db>() {
                sandbox.publish(copy);
            }
            sandbox.until_acked().await;
            until_finished().await;
            assert_eq!(sorted_ledger(sandbox).await, ["queued-1", "unknown-1"]);
            assert_eq!(listed(sandbox, DeadLetterState::Open).await, open);

            let letters = sandbox.admin().await.dead_letters();
            for (id, reason, is_allowed) in expected {
                let filter = Filter::new()
                    .message_ids([id])
                    .reason(reason.parse().unwrap());
                let entry = letters.list(&filter).await.unwrap().entries[0].id;
                let replayed = letters.replay(entry).await;
                assert_eq!(replayed.is_ok(), is_allowed, "{id} {reason}: {replayed:?}");
                if reason == "no_ordering_key" {
                    letters.force_replay(entry).await.unwrap();
                }
            }
            sandbox.broker.publish_redelivered("orders", crashed());
            sandbox.until_acked().await;
            until_finished().await;
            running.stop().await;
            assert_eq!(
                sorted_ledger(sandbox).await,
                [
                    "canceled-1",
                    "crashed-1",
                    "exhausted-1",
                    "keyless-1",
                    "queued-1",
                    "unknown-1",
                    "untimely-1"
                ]
            );
        }
    );
}
