//! If a retry delay is too long for the broker, the message is parked in the database and acked. It is retried later,
//! and blocks no other message.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::{Serve as _, assert_runs};
use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database_tiered,
    order, wait_for, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};

fn parks_at_once() -> RetryPolicy {
    RetryPolicy::default().max_delay_in_memory(Duration::from_millis(1))
}

/// Returns an inbox on a broker without delays, so failed messages are parked immediately.
fn parking<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    script: &Script,
    handler: impl Handler<Db = Db>,
) -> InboxBuilder<Db> {
    configured(sandbox.inbox_with(Capabilities::new()), script, handler)
}

fn configured<Db: TestDatabase>(
    builder: InboxBuilder<Db>,
    script: &Script,
    handler: impl Handler<Db = Db>,
) -> InboxBuilder<Db> {
    builder
        .serve(handler)
        .state(script.clone())
        .concurrency(workers::<Db>(2))
        .prefetch(8)
        // The minimum, which is much shorter than the default.
        .poll_interval(Duration::from_millis(10))
        .retry(parks_at_once().first_delay(Duration::from_millis(200)))
}

trait Refusing {
    /// Makes releasing a leased message fail, until [`Self::ALLOW`] is run.
    const REFUSE: &str;
    const ALLOW: &str = "DROP TRIGGER refuse";
}

impl Refusing for sqlx::Postgres {
    const REFUSE: &str = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
        RAISE disk_full; END $$; CREATE TRIGGER refuse BEFORE UPDATE ON inbox_messages FOR EACH ROW \
        WHEN (new.status = 'pending') EXECUTE FUNCTION refuse()";
    const ALLOW: &str = "DROP TRIGGER refuse ON inbox_messages";
}

impl Refusing for sqlx::MySql {
    const REFUSE: &str = "CREATE TRIGGER refuse BEFORE UPDATE ON inbox_messages FOR EACH ROW \
        IF new.status = 'pending' THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1021; END IF";
}

impl Refusing for sqlx::Sqlite {
    const REFUSE: &str = "CREATE TRIGGER refuse BEFORE UPDATE ON inbox_messages \
        WHEN new.status = 'pending' BEGIN SELECT RAISE(ABORT, 'not now'); END";
}

/// Longer than any test.
const LONG: Duration = Duration::from_secs(60 * 60);

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", timeout = "2s", max_attempts = 3)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    #[inbox_handler(consumer = "notifications")]
    async fn notify(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        let order = OrderPlaced {
            account: "acc-2".to_owned(),
            ..order
        };
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_waits_is_acked_and_tried_again_when_it_is_due() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        eventually("the second try", || async {
            sandbox.ledger_rows("m-1").await == 1
        })
        .await;
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        assert_runs(script.runs("m-1"), 2, "one failure, one success");
        let starts = script.starts("m-1");
        let gap = starts[starts.len() - 1].duration_since(starts[starts.len() - 2]);
        assert!(
            gap >= Duration::from_millis(199),
            "tried again after {gap:?}"
        );
        assert_eq!(
            sandbox.attempts("m-1").await,
            0,
            "success forgets the failures"
        );
        running.stop().await;
    }

    /// The delay is an hour, and the broker revokes deliveries after 30 minutes.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_long_delay_is_never_an_unsettled_delivery() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().always("m-1", [Step::Fail("not today")]);
        let hour = Duration::from_secs(60 * 60);
        let builder = sandbox.inbox_with(Capabilities::new().settle_window(hour / 2));
        let running = configured(builder, &script, charge::handler())
            .retry(
                RetryPolicy::default()
                    .max_delay_in_memory(hour * 2)
                    .first_delay(hour)
                    .max_delay(hour * 2),
            )
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        let runs = script.runs("m-1");
        assert_runs(runs, 1, "it failed once");
        let due = format!(
            "SELECT count(*) FROM inbox_messages WHERE next_attempt_at > {}",
            Db::in_seconds(59 * 60)
        );
        assert_eq!(sandbox.number(&due).await, 1, "not before its time");
        assert_eq!(
            sandbox.ledger_total().await + sandbox.claims_total().await,
            0
        );
        assert_eq!(sandbox.attempts("m-1").await, 1);
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(script.runs("m-1"), runs);
        running.stop().await;
        assert_eq!(
            sandbox.count("inbox_messages").await,
            1,
            "the shutdown takes nothing away"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failing_messages_back_off_without_blocking_others() {
        let sandbox = Db::fresh(5).await;
        let mut script = Script::default();
        // More than the prefetch, so they would block the good messages if they stayed in memory.
        for number in 0..12 {
            script = script.always(&format!("bad-{number}"), [Step::Fail("never")]);
        }
        let leased = Arc::new(Mutex::new(HashSet::new()));
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(Duration::from_secs(1)))
            .on_fail_point({
                let leased = Arc::clone(&leased);
                move |point, id| {
                    if point == FailPoint::AfterLease {
                        leased.lock().unwrap().insert(id.to_owned());
                    }
                }
            })
            .start()
            .await;
        for number in 0..12 {
            sandbox.publish(order(&format!("bad-{number}")));
        }
        for number in 0..20 {
            sandbox.publish(order(&format!("m-{number}")));
        }
        sandbox.until_acked().await;
        sandbox
            .assert_stored_exactly((0..20).map(|number| format!("m-{number}")))
            .await;
        eventually("all dead", || async {
            sandbox.dead_letters().await.len() == 12
        })
        .await;
        sandbox.until_count(0, "inbox_messages").await;
        for number in 0..12 {
            let id = format!("bad-{number}");
            assert!(leased.lock().unwrap().contains(&id), "{id} was not parked");
            let starts = script.starts(&id);
            assert_runs(starts.len(), 3, "max_attempts is 3");
            let last: Vec<_> = starts.iter().rev().take(3).rev().collect();
            let gaps: Vec<_> = last
                .windows(2)
                .map(|two| two[1].duration_since(*two[0]))
                .collect();
            assert!(
                gaps.iter().all(|gap| *gap >= Duration::from_millis(999)),
                "{id}: {gaps:?}"
            );
            assert_eq!(
                sandbox.ledger_rows(&id).await + sandbox.claims(&id).await,
                0
            );
        }
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"; 12]);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_producers_copy_of_a_parked_message_has_at_most_one_effect() {
        let sandbox = Db::fresh(5).await;
        let fails = vec![Step::Fail("not today")];
        let script = Script::default().first("m-1", [fails.clone(), fails, Vec::new()]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(LONG).max_delay(LONG))
            .start()
            .await;
        for effects in [0, 0, 1, 1] {
            sandbox.deliver(order("m-1")).await;
            assert_eq!(
                (
                    sandbox.ledger_rows("m-1").await,
                    sandbox.count("inbox_messages").await
                ),
                (effects, 1)
            );
        }
        // The parked original is now a duplicate.
        sandbox
            .run("UPDATE inbox_messages SET next_attempt_at = stored_at")
            .await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        assert_eq!(script.runs("m-1"), 3);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_redelivery_of_a_parked_message_does_not_run_and_is_acked() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(Duration::from_secs(2)))
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        let runs = script.runs("m-1");
        sandbox.broker.publish_redelivered("orders", order("m-1"));
        sandbox.until_acked().await;
        assert_eq!(script.runs("m-1"), runs, "the redelivery ran");
        assert_eq!(sandbox.count("inbox_messages").await, 1);
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        sandbox.deliver(order("m-1")).await;
        assert_eq!(script.runs("m-1"), runs + 1, "a duplicate ran");
        sandbox.assert_stored_once("m-1").await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_other_consumers_of_a_parked_message_finish_and_it_is_acked_once() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .serve(notify::handler())
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        assert_eq!(
            sandbox.balance("acc-2").await,
            100,
            "the other consumer is done before the ack"
        );
        sandbox.until_count(0, "inbox_messages").await;
        assert_eq!(sandbox.broker.settled().len(), 1);
        assert_eq!(sandbox.balance("acc-1").await, 100);
        assert_eq!(
            sandbox.balance("acc-2").await,
            100,
            "the other consumer ran again"
        );
        assert_eq!(sandbox.claims("m-1").await, 2);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_parked_message_outlives_its_process_and_is_retried_by_another() {
        let sandbox = Db::fresh(8).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(Duration::from_secs(1)))
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(sandbox.count("inbox_messages").await, 1);
        assert_eq!(sandbox.ledger_total().await, 0);
        // The message was acked, so it can only come from its row. Two processes compete for it.
        let first = parking(&sandbox, &script, charge::handler()).start().await;
        let second = parking(&sandbox, &script, charge::handler()).start().await;
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        first.stop().await;
        second.stop().await;
        assert_runs(script.runs("m-1"), 2, "one failure, one success");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_whose_worker_died_is_tried_again_when_its_lease_has_run_out() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(Duration::from_secs(1)))
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        let taken = "UPDATE inbox_messages SET status = 'processing', claimed_by = 'somebody', claim_token = 'gone', \
                     claimed_at = stored_at";
        sandbox.run(taken).await;
        let running = parking(&sandbox, &script, charge::handler())
            .lease(Duration::from_secs(2))
            .start()
            .await;
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-1").await;
        running.stop().await;
        let left = sandbox.count("inbox_attempts").await;
        assert_eq!(left, 0, "a finished run is not counted as a crash");
    }

    /// Parks a message that has failed once.
    async fn with_one_that_waits() -> (Sandbox<Db>, Script) {
        let sandbox = Db::fresh(8).await;
        let script = Script::default().once("m-1", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(sandbox.count("inbox_messages").await, 1);
        (sandbox, script)
    }

    /// After a graceful shutdown, the next process does not have to wait for a lease to expire.
    async fn is_tried_by_another_process(sandbox: &Sandbox<Db>, script: &Script) {
        let running = parking(sandbox, script, charge::handler()).start().await;
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
        assert_runs(script.runs("m-1"), 2, "one failure, one success");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_leased_during_shutdown_is_released_even_if_that_fails_at_first() {
        let (sandbox, script) = with_one_that_waits().await;
        sandbox.run(<Db as Refusing>::REFUSE).await;
        let goes_on = Arc::new(AtomicBool::new(false));
        let running = parking(&sandbox, &script, charge::handler())
            .lease(LONG)
            .on_fail_point({
                let goes_on = Arc::clone(&goes_on);
                move |step, _| {
                    if step == FailPoint::AfterLease {
                        wait_for(&goes_on);
                    }
                }
            })
            .start()
            .await;
        let leased = "inbox_messages WHERE status = 'processing'";
        sandbox.until_count(1, leased).await;
        let monitor = running.monitor();
        let stopping = tokio::spawn(running.stop());
        eventually("the shutdown", || async { monitor.health().is_stopping }).await;
        goes_on.store(true, Ordering::SeqCst);
        // Leaves time for a release to fail, which cannot be observed.
        tokio::time::sleep(Duration::from_millis(300)).await;
        sandbox.run(<Db as Refusing>::ALLOW).await;
        assert_eq!(stopping.await.unwrap().nacked, 1);
        is_tried_by_another_process(&sandbox, &script).await;
    }

    /// Simulates a row that was edited by hand.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_unreadable_row_is_dead_lettered_without_blocking_others() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default()
            .always("m-1", [Step::Fail("not today")])
            .once("m-2", [Step::Fail("not today")]);
        let running = parking(&sandbox, &script, charge::handler())
            .retry(parks_at_once().first_delay(Duration::from_secs(1)))
            .start()
            .await;
        sandbox.publish(order("m-1"));
        sandbox.publish(order("m-2"));
        sandbox.until_acked().await;
        sandbox
            .run("UPDATE inbox_messages SET headers = '{' WHERE message_id = 'm-1'")
            .await;
        sandbox.until_count(0, "inbox_messages").await;
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.dead_letters().await.len(), 1);
        let texts = sandbox.dead_letter_texts().await;
        assert!(texts[0].contains("headers"), "{texts:?}");
        assert_eq!(
            sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
            0
        );
        running.stop().await;
    }
);
