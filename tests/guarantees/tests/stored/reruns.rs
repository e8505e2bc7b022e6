//! A rerun takes effect at most once, and its message stays processed however the rerun ends.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, eventually, on_each_database, order,
};
use inbox_runtime::admin::{Admin, Filter, Operator, RecordKind, ReplayOutcome, RerunRequest};
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, State, Tx, inbox_handler};

use crate::fleet::{Fleet, Gate, INLINE, ORDERED, SECOND, STORED};

const UNFINISHED: &str = "status IN ('waiting', 'pending', 'processing')";

async fn opened<Db: TestDatabase>() -> (Fleet<Db>, Admin<Db, Operator>) {
    let fleet = Fleet::<Db>::new().await;
    let admin = Admin::open(fleet.sandbox.pool.clone(), &Tables::default()).await;
    (fleet, admin.unwrap().as_operator("ada"))
}

async fn rerun<Db: TestDatabase>(admin: &Admin<Db, Operator>, id: &str) -> u64 {
    let request = RerunRequest::new(id, "the VAT was wrong");
    let (messages, billing) = (admin.messages(), Filter::new().consumer("billing"));
    messages
        .rerun(&billing, request, drop)
        .await
        .unwrap()
        .queued
}

/// Waits until no message is left to run, and returns the number of ledger rows.
async fn bookings<Db: TestDatabase>(fleet: &Fleet<Db>) -> i64 {
    fleet.until_rows(0, UNFINISHED).await;
    fleet.sandbox.count("ledger").await
}

async fn is_processed<Db: TestDatabase>(admin: &Admin<Db, Operator>) -> bool {
    let found = admin.find(&Filter::new().message_ids(["a-1"])).await;
    found
        .unwrap()
        .iter()
        .any(|it| it.kind == RecordKind::Processed)
}

async fn open_letter<Db: TestDatabase>(admin: &Admin<Db, Operator>) -> i64 {
    let page = admin.dead_letters().list(&Filter::new()).await.unwrap();
    assert_eq!(page.entries.len(), 1, "{page:?}");
    page.entries[0].id.into()
}

fn collision() -> Envelope {
    Envelope::new("{}").id("a-1")
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_canceled_and_discarded_rerun_leaves_its_message_processed() {
        let (fleet, admin) = opened::<Db>().await;
        let running = fleet.inbox(ORDERED).start().await;
        fleet.deliver(&["a-1"]).await;
        assert_eq!(bookings(&fleet).await, 1);
        running.stop().await;

        rerun(&admin, "mistaken").await;
        admin
            .messages()
            .dead_letter(fleet.sandbox.number("SELECT id FROM inbox_messages").await)
            .await
            .unwrap();
        admin
            .dead_letters()
            .discard(open_letter(&admin).await)
            .await
            .unwrap();
        let _running = fleet.inbox(ORDERED).start().await;
        fleet.deliver(&["a-1"]).await;
        assert_eq!(bookings(&fleet).await, 1);
        assert!(is_processed(&admin).await);

        rerun(&admin, "intended").await;
        assert_eq!(bookings(&fleet).await, 2);

        // The claim can expire before the stored message.
        fleet
            .sandbox
            .run("DELETE FROM inbox_processed_messages")
            .await;
        fleet.clerk.reject("a-1");
        rerun(&admin, "after the purge").await;
        assert_eq!(bookings(&fleet).await, 2);
        fleet.clerk.repair();
        admin
            .dead_letters()
            .replay(open_letter(&admin).await)
            .await
            .unwrap();
        assert_eq!(bookings(&fleet).await, 3);
        assert!(is_processed(&admin).await);
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn ship(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        State(is_shipped): State<Arc<AtomicBool>>,
    ) -> Result<(), HandlerError> {
        Db::bill(tx, &order, "shipped").await?;
        if is_shipped.swap(true, SeqCst) {
            Err(HandlerError::reject("already shipped"))
        } else {
            Ok(())
        }
    }

    async fn refund(failed: FailedMessage<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Db::bill(tx, &failed.decode::<OrderPlaced>()?, "refunded").await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_rerun_runs_no_hook_and_continues_when_it_is_replayed() {
        let (fleet, is_shipped) = (Fleet::on(Db::fresh(8).await), Arc::<AtomicBool>::default());
        let admin = fleet.sandbox.admin().await;
        let inbox = fleet
            .sandbox
            .builder()
            .register(ship::handler().dead_letter_hook(refund))
            .circuit_breaker(None);
        let _running = fleet
            .receiving(
                inbox
                    .state(Arc::clone(&is_shipped))
                    .poll_interval(SECOND / 20),
            )
            .start()
            .await;
        fleet.sandbox.deliver(order("a-1")).await;
        assert_eq!(bookings(&fleet).await, 1);

        rerun(&admin, "ticket-1").await;
        assert_eq!(bookings(&fleet).await, 1, "the order was refunded");
        assert!(is_processed(&admin).await);
        is_shipped.store(false, SeqCst);
        fleet.sandbox.deliver(order("a-1")).await;
        assert_eq!(bookings(&fleet).await, 1);

        let letter = open_letter(&admin).await;
        for outcome in [ReplayOutcome::Queued, ReplayOutcome::Duplicate] {
            assert_eq!(admin.dead_letters().replay(letter).await.unwrap(), outcome);
            assert_eq!(bookings(&fleet).await, 2);
        }

        // Inline and serializable handlers leave the row to the ack, so a crash can bring it back.
        is_shipped.store(false, SeqCst);
        fleet
            .sandbox
            .run("UPDATE inbox_messages SET status = 'pending', done_at = NULL")
            .await;
        assert_eq!(bookings(&fleet).await, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forced_replay_that_fails_leaves_the_first_message_processed() {
        for spec in [INLINE, STORED] {
            let (fleet, admin) = opened::<Db>().await;
            let _running = fleet.inbox(spec.max_attempts(2)).start().await;
            fleet.deliver(&["a-1"]).await;
            assert_eq!(bookings(&fleet).await, 1);
            fleet.sandbox.deliver(collision()).await;

            fleet.clerk.fail(|_| Some("no".into()));
            admin
                .dead_letters()
                .force_replay(open_letter(&admin).await)
                .await
                .unwrap();
            assert_eq!(bookings(&fleet).await, 1);
            assert_eq!(fleet.clerk.attempts("a-1"), [1, 1, 2]);
            admin
                .dead_letters()
                .discard(open_letter(&admin).await)
                .await
                .unwrap();

            fleet.clerk.repair();
            fleet.deliver(&["a-1"]).await;
            assert_eq!(bookings(&fleet).await, 1);
            assert!(is_processed(&admin).await);
            assert_eq!(
                rerun(&admin, "ticket-1").await,
                0,
                "the discarded payload would run"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_inline_rerun_that_was_canceled_after_losing_its_lease_does_not_commit() {
        let (fleet, admin) = opened::<Db>().await;
        let running = fleet.inbox(INLINE).start().await;
        fleet.deliver(&["a-1"]).await;
        fleet.sandbox.deliver(collision()).await;
        running.stop().await;
        admin
            .dead_letters()
            .force_replay(open_letter(&admin).await)
            .await
            .unwrap();

        let gate = Gate::default();
        let (wait, has_claimed) = (
            gate.at(FailPoint::BeforeClaim),
            Arc::<AtomicBool>::default(),
        );
        let seen = Arc::clone(&has_claimed);
        let running = fleet
            .inbox(INLINE)
            .on_fail_point(move |point, id| {
                wait(point, id);
                seen.fetch_or(point == FailPoint::AfterClaim, SeqCst);
            })
            .start()
            .await;
        gate.until_reached().await;
        let later = Db::in_seconds(3600);
        let sql = format!(
            "UPDATE inbox_messages SET status = 'pending', claim_token = NULL, next_attempt_at = {later}"
        );
        fleet.sandbox.run(&sql).await;
        admin
            .messages()
            .dead_letter(fleet.sandbox.number("SELECT id FROM inbox_messages").await)
            .await
            .unwrap();
        drop(gate);
        eventually("the worker has claimed", || async {
            has_claimed.load(SeqCst)
        })
        .await;
        running.stop().await;
        assert_eq!(bookings(&fleet).await, 1);
    }
);
