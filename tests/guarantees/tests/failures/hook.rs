//! A dead-letter hook commits once, together with its dead letter, which is stored even if the hook has a bug.

use std::time::Duration;

use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::script::{Script, Step, run, swallow};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::handler::{FailedMessage, HandlerFn};
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, ProcessRequest, State, Tx,
    inbox_handler,
};
use sqlx::{Pool, Postgres};

on_each_database!(
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        tx.publish("events", "charged").await?;
        script.play(&id, tx).await?;
        if id.as_str().starts_with("rejected") {
            return Err(HandlerError::reject("the account is closed"));
        }
        Ok(())
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1, mode = "stored")]
    async fn charge_stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    /// Bills and follows the script under the id `hook:ID`.
    async fn mark_failed(failed: FailedMessage<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let (id, State(script)): (MessageId, State<Script>) =
            (failed.extract()?, failed.extract()?);
        assert_eq!(
            failed.is_rejected(),
            failed.error() == "the account is closed"
        );
        let id = MessageId::new(&format!("hook:{id}"))?;
        bill!(Db, failed.decode::<OrderPlaced>()?, id, tx);
        tx.publish("events", "failed").await?;
        script.play(&id, tx).await
    }

    pub(super) fn builder(
        pool: &Pool<Db>,
        handler: HandlerFn<Db>,
        script: &Script,
    ) -> InboxBuilder<Db> {
        Inbox::builder(pool.clone())
            .register(handler.dead_letter_hook(mark_failed))
            .circuit_breaker(None)
            .state(script.clone())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hook_commits_once_despite_copies_and_failed_replays() {
        for handler in [charge::handler(), charge_stored::handler()] {
            let sandbox = Db::fresh(8).await;
            let script = Script::default().once("exhausted", [Step::Fail("no")]);
            let builder = builder(&sandbox.pool, handler, &script)
                .source("orders", sandbox.broker.queue("orders"));
            let running = builder
                .poll_interval(Duration::from_millis(50))
                .start()
                .await;
            let open = || sandbox.count("inbox_dead_letters WHERE status = 'open'");
            // The second copy of `exhausted` is not flagged as a redelivery, and would succeed if it ran.
            for _ in 0..2 {
                for (id, letters) in [("rejected", 1), ("exhausted", 2)] {
                    sandbox.deliver(order(id)).await;
                    eventually("it is a dead letter", || async { open().await >= letters }).await;
                }
            }
            assert_eq!(
                (sandbox.ledger_total().await, sandbox.claims_total().await),
                (2, 0)
            );

            let admin = sandbox.admin().await;
            admin
                .dead_letters()
                .replay_all(&Filter::new().all_consumers(), |_| {})
                .await
                .unwrap();
            eventually("both have run again", || async {
                open().await == 1 && sandbox.claims_total().await == 1
            })
            .await;
            running.stop().await;
            let rows = sandbox.ledger().await;
            assert_eq!(rows, ["hook:rejected", "hook:exhausted", "exhausted"]);
            assert_eq!(
                sandbox
                    .number("SELECT count(DISTINCT message_id) FROM inbox_outbox")
                    .await,
                3
            );
        }
    }

    #[tokio::test]
    async fn a_failed_hook_is_rolled_back_and_the_dead_letter_is_stored() {
        let (sandbox, script) = (Db::fresh(5).await, Script::default());
        let handler = charge::handler().timeout(Duration::from_secs(2));
        let inbox = builder(&sandbox.pool, handler, &script)
            .build()
            .await
            .unwrap();
        let steps = [
            Step::Fail("no"),
            Step::Panic("no"),
            run("UPDATE ledger SET amount = NULL"),
            run("ROLLBACK"),
            Step::Sleep(Duration::from_hours(1)),
        ];
        for (n, step) in steps.into_iter().enumerate() {
            drop(script.clone().always(&format!("hook:rejected-{n}"), [step]));
            assert_eq!(
                inbox.process(order(&format!("rejected-{n}"))).await,
                Ok(Outcome::DeadLettered)
            );
            let text = &sandbox.dead_letter_texts().await[n];
            assert!(
                text.contains("hook failed") && text.ends_with("the account is closed"),
                "{text}"
            );
        }
        assert_eq!(
            (sandbox.ledger_total().await, sandbox.claims_total().await),
            (0, 0)
        );
    }
);

fn builder(pool: &Pool<Postgres>, script: &Script) -> InboxBuilder<Postgres> {
    postgres::builder(pool, postgres::charge::handler(), script)
}

#[tokio::test]
async fn the_hook_does_not_run_for_other_dead_letters() {
    let sandbox = Postgres::fresh(5).await;
    let script = Script::default().always("rejected", [swallow("COMMIT")]);
    let inbox = builder(&sandbox.pool, &script).build().await.unwrap();
    let collision = Envelope::new(r#"{"account":"acc-1","amount":1}"#).id("m-1");
    for message in [
        order("m-1"),
        collision,
        order("rejected"),
        Envelope::new("{").id("m-2"),
    ] {
        let _ = inbox.process(message).await.unwrap();
    }
    assert_eq!(
        sandbox.dead_letters().await,
        ["collision", "handler_committed", "undecodable"]
    );
    assert!(!sandbox.dead_letter_texts().await.concat().contains("hook"));
    assert_eq!(sandbox.ledger_total().await, 2);
}

#[tokio::test]
async fn the_hook_runs_inside_the_middleware_and_survives_conflicts_and_lost_commits() {
    async fn count_hooks(
        mut call: HandlerCall<'_, Postgres>,
    ) -> Result<Handled<'_, Postgres>, HandlerError> {
        let update =
            sqlx::query("UPDATE accounts SET balance = balance + 1 WHERE id = 'acc-2' AND $1");
        update
            .bind(call.is_dead_letter_hook())
            .execute(call.tx())
            .await?;
        call.run().await
    }
    let sandbox = Postgres::fresh(5).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let script = Script::default().once(
        "hook:rejected",
        [run("DO $$ BEGIN RAISE deadlock_detected; END $$")],
    );
    let builder = builder(&Pool::connect_lazy_with(options), &script);
    let inbox = builder.middleware(count_hooks).build().await.unwrap();
    proxy.at_commits(&[AtCommit::CutBefore, AtCommit::CutAfter]);
    for committed in [0, 1] {
        assert!(matches!(
            inbox.process(order("rejected")).await,
            Ok(Outcome::Retry(_))
        ));
        assert_eq!(sandbox.dead_letters().await.len(), committed);
    }
    assert_eq!(
        inbox.process(order("rejected")).await,
        Ok(Outcome::DeadLettered)
    );
    assert_eq!(
        (
            sandbox.ledger_rows("hook:rejected").await,
            sandbox.balance("acc-2").await
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn the_hook_runs_after_crashes_unless_it_keeps_crashing_too() {
    let sandbox = Postgres::fresh(5).await;
    let crashes =
        "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure, starts)
        VALUES ('in-handler', 'billing', 0, '', 1), ('in-hook', 'billing', 0, '', 3)";
    sandbox.run(crashes).await;
    let inbox = builder(&sandbox.pool, &Script::default())
        .build()
        .await
        .unwrap();
    for id in ["in-handler", "in-hook"] {
        let outcome = inbox
            .process(ProcessRequest::new(order(id)).redelivered(true))
            .await;
        assert_eq!(outcome, Ok(Outcome::DeadLettered));
    }
    assert_eq!(
        sandbox.texts("SELECT msg_id FROM ledger").await,
        ["hook:in-handler"]
    );
}

#[tokio::test]
async fn conflicts_never_cost_a_message_its_hook() {
    let sandbox = Postgres::fresh(5).await;
    let conflicts = vec![vec![run("DO $$ BEGIN RAISE serialization_failure; END $$")]; 12];
    let script =
        Script::default().first("hook:rejected", conflicts.into_iter().chain([Vec::new()]));
    let inbox = builder(&sandbox.pool, &script).build().await.unwrap();
    eventually("it is a dead letter", || async {
        inbox.process(order("rejected")).await == Ok(Outcome::DeadLettered)
    })
    .await;
    assert_eq!(sandbox.ledger_rows("hook:rejected").await, 1);
}

#[tokio::test]
async fn a_copy_whose_snapshot_is_older_than_the_hook_is_not_processed() {
    #[inbox_handler(consumer = "billing", isolation = "repeatable read")]
    async fn snapshot(
        mut order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        State(rejects): State<bool>,
    ) -> Result<(), HandlerError> {
        if rejects {
            return Err(HandlerError::reject("the account is closed"));
        }
        // The hook's account would cause a conflict of its own.
        order.account = "acc-2".into();
        bill!(Postgres, order, id, tx);
        Ok(())
    }
    let sandbox = Postgres::fresh(8).await;
    let until_copy_waits = "DO $$ BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND transactionid = xid(pg_current_xact_id())) LOOP
            PERFORM pg_sleep(0.01);
        END LOOP; END $$";
    let script = Script::default().once("hook:m-1", [run(until_copy_waits)]);
    let start = |rejects: bool| {
        postgres::builder(&sandbox.pool, snapshot::handler(), &script)
            .state(rejects)
            .build()
    };
    let (first, second) = (start(true).await.unwrap(), start(false).await.unwrap());
    let copy = async {
        eventually("the hook runs", || async { script.runs("hook:m-1") == 1 }).await;
        second.process(order("m-1")).await
    };
    let _ = tokio::join!(first.process(order("m-1")), copy);
    assert_eq!(
        sandbox.texts("SELECT msg_id FROM ledger").await,
        ["hook:m-1"]
    );
}

#[tokio::test]
async fn the_dead_letter_waits_for_a_migration_that_its_hook_needs() {
    let sandbox = Postgres::fresh(5).await;
    let script = Script::default().always("hook:rejected", [run("SELECT * FROM refunds")]);
    let inbox = builder(&sandbox.pool, &script).build().await.unwrap();
    let outcome = inbox.process(order("rejected")).await;
    assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");

    sandbox.run("CREATE TABLE refunds (id int)").await;
    let outcome = inbox.process(order("rejected")).await;
    assert_eq!(outcome, Ok(Outcome::DeadLettered));
    assert_eq!(sandbox.ledger().await, ["hook:rejected"]);
}

#[tokio::test]
async fn a_message_that_waits_for_its_hook_is_parked_and_keeps_its_error() {
    let sandbox = Postgres::fresh(8).await;
    let script = Script::default()
        .once("m-1", [Step::Fail("the card was declined")])
        .always("hook:m-1", [run("SELECT * FROM refunds")]);
    let inbox = builder(&sandbox.pool, &script).source("orders", sandbox.broker.queue("orders"));
    let running = inbox.fast_polls().start().await;
    sandbox.deliver(order("m-1")).await;
    sandbox.until_count(1, "inbox_messages").await;

    sandbox.run("CREATE TABLE refunds (id int)").await;
    sandbox
        .until_count(
            1,
            "inbox_dead_letters WHERE failure = 'the card was declined'",
        )
        .await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["hook:m-1"]);
}
