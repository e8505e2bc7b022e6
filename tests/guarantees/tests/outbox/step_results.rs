//! A step's result stays for as long as its message can run again, and no longer.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, on_each_database, order,
};
use inbox_runtime::admin::{AdminError, Filter};
use inbox_runtime::config::Retention;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};

const DAY: i64 = 24 * 60 * 60;

/// How the handler ends after its step.
#[derive(Clone, Copy)]
enum Then {
    Succeed,
    Fail,
    Reject,
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(then): State<Then>,
    ) -> Result<(), HandlerError> {
        steps
            .run("charge", |_| async { Ok::<_, HandlerError>(7) })
            .await?;
        bill!(Db, order, id, steps.begin().await);
        match then {
            Then::Succeed => Ok(()),
            Then::Fail => Err(HandlerError::new("not yet")),
            Then::Reject => Err(HandlerError::reject("never")),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_waits_outside_the_database_after_a_step_is_not_erased() {
        let sandbox = Db::fresh(8).await;
        let process = async |id, then: Then| {
            let inbox = sandbox.builder().register(charge::handler()).state(then);
            let inbox = inbox.build().await.unwrap();
            let _outcome = inbox.process(order(id)).await.unwrap();
        };
        let admin = sandbox.admin().await;
        let is_erased = async |id| {
            let filter = Filter::new().all_consumers().message_ids([id]);
            match admin.erase(&filter).await {
                Err(AdminError::Unfinished { .. }) => false,
                erased => erased.unwrap() > 0,
            }
        };
        process("retried", Then::Fail).await;
        process("abandoned", Then::Fail).await;
        assert!(!is_erased("retried").await);
        process("retried", Then::Succeed).await;
        sandbox.assert_stored_once("retried").await;
        assert!(is_erased("retried").await);

        for (step, attempt, is_over) in [(0, 2, false), (2, 0, false), (2, 2, true)] {
            let [step, attempt] = [step, attempt].map(|days| Db::in_seconds(-days * DAY));
            let age = format!(
                "UPDATE inbox_steps SET written_at = {step}; UPDATE inbox_attempts SET last_failed_at = {attempt}"
            );
            sandbox.run(&age).await;
            assert_eq!(is_erased("abandoned").await, is_over, "{age}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_dead_letter_that_can_be_replayed_keeps_an_expired_result() {
        let sandbox = Db::fresh(8).await;
        let start = |then: Then| {
            let inbox = sandbox.inbox().register(charge::handler()).state(then);
            inbox
                .retention(Retention::default().purge(None))
                .fast_polls()
                .start()
        };
        let running = start(Then::Reject).await;
        for id in ["open", "replayed", "expired", "discarded"] {
            sandbox.deliver(order(id)).await;
        }
        running.stop().await;

        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        let letters = admin.dead_letters();
        let replayed = all.clone().message_ids(["replayed", "expired"]);
        letters.replay_all(&replayed, drop).await.unwrap();
        let discarded = all.clone().message_ids(["discarded"]);
        letters.discard_all(&discarded, drop).await.unwrap();
        let running = start(Then::Succeed).await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;

        let age = format!(
            "UPDATE inbox_steps SET written_at = {0}; \
             UPDATE inbox_dead_letters SET replayed_at = {0} WHERE message_id = 'expired'",
            Db::in_seconds(-400 * DAY)
        );
        sandbox.run(&age).await;
        admin.purge(&all, drop).await.unwrap();
        let kept = sandbox.texts("SELECT message_id FROM inbox_steps ORDER BY 1");
        assert_eq!(kept.await, ["open", "replayed"]);
    }
);
