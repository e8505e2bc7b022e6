//! A dead-lettered message runs only when it is replayed, whichever copies arrive before or after a discard.

use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, on_each_database, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Admin, AdminError, Filter, Operator, RecordKind};
use inbox_runtime::config::Retention;
use inbox_runtime::handler::{FailedMessage, HandlerFn};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Place, SourceConfig, State, Tx, inbox_handler,
};
use sqlx::Database as _;

fn corrected(id: &str) -> Envelope {
    Envelope::new(r#"{"account":"acc-1","amount":7}"#)
        .id(id)
        .message_type("OrderPlaced")
}

/// Returns an inbox in which each of the messages `failing` fails once, so that a copy of it would succeed.
fn failing_once<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    handler: HandlerFn<Db>,
    failing: &[&str],
) -> InboxBuilder<Db> {
    configured(sandbox.inbox_with(Capabilities::new()), handler, failing)
}

fn configured<Db: TestDatabase>(
    builder: InboxBuilder<Db>,
    handler: HandlerFn<Db>,
    failing: &[&str],
) -> InboxBuilder<Db> {
    let fail = |script: Script, id: &&str| script.once(id, [Step::Fail("no")]);
    builder
        .register(handler)
        .state(failing.iter().fold(Script::default(), fail))
        .concurrency(1)
        .retention(Retention::default().purge(None))
        .fast_polls()
}

/// Publishes messages one by one, none of them marked as redelivered.
async fn deliver_each<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    messages: impl IntoIterator<Item = Envelope>,
) {
    for message in messages {
        sandbox.publish(message);
        until_idle(sandbox).await;
    }
}

async fn until_idle<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    sandbox.until_acked().await;
    let unfinished = "inbox_messages WHERE status IN ('waiting', 'pending', 'processing')";
    sandbox.until_count(0, unfinished).await;
}

/// Returns the id of the latest open dead letter.
async fn letter<Db: TestDatabase>(admin: &Admin<Db, Operator>) -> i64 {
    let letters = admin.dead_letters();
    let page = letters.list(&Filter::new()).await;
    page.unwrap().entries[0].id.into()
}

async fn discard<Db: TestDatabase>(admin: &Admin<Db, Operator>) -> i64 {
    let id = letter(admin).await;
    admin.dead_letters().discard(id).await.unwrap();
    id
}

async fn age<Db: TestDatabase>(sandbox: &Sandbox<Db>, table: &str, time: &str, days: i64) {
    let update = format!(
        "UPDATE {table} SET {time} = {}",
        Db::in_seconds(-days * 24 * 3600)
    );
    sandbox.run(&update).await;
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", max_attempts = 1)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    #[inbox_handler(
        consumer = "billing",
        on = "OrderPlaced",
        max_attempts = 1,
        isolation = "serializable"
    )]
    async fn serializable(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    #[inbox_handler(
        consumer = "billing",
        on = "OrderPlaced",
        max_attempts = 1,
        mode = "stored",
        order_by = "payload:/account"
    )]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    async fn refund(failed: FailedMessage<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        bill!(
            Db,
            failed.decode::<OrderPlaced>()?,
            MessageId::new("refund")?,
            tx
        );
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rewind_runs_no_dead_letter() {
        let serializable = (Db::NAME != "SQLite").then(|| (serializable::handler(), 1));
        for (handler, sharing) in [(charge::handler(), 1), (charge::handler(), 16)]
            .into_iter()
            .chain(serializable)
        {
            let sandbox = Db::fresh(10).await;
            let admin = sandbox.admin().await;
            let dead = ["failed", "canceled", "discarded"];
            let running = failing_once(&sandbox, charge::handler(), &dead)
                .start()
                .await;
            deliver_each(&sandbox, dead.map(order)).await;
            running.stop().await;
            discard(&admin).await;
            admin
                .dead_letters()
                .replay(letter(&admin).await)
                .await
                .unwrap();
            let waiting = sandbox.number("SELECT id FROM inbox_messages").await;
            admin.messages().dead_letter(waiting).await.unwrap();

            // Each copy follows a commit or, if messages share transactions, is in the middle of a group.
            let gap: usize = if sharing == 1 { 2 } else { 8 };
            let new = Vec::from_iter((0..gap * dead.len()).map(|n| format!("m-{n}")));
            for (before, dead) in new.chunks(gap).zip(dead) {
                for id in before.iter().map(String::as_str).chain([dead]) {
                    sandbox.publish(order(id));
                }
            }
            let running = failing_once(&sandbox, handler.messages_per_transaction(sharing), &[])
                .start()
                .await;
            until_idle(&sandbox).await;
            running.stop().await;
            sandbox.assert_stored_exactly(new).await;
            assert_eq!(
                sandbox.dead_letters().await,
                ["attempts_exhausted", "canceled"]
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discarded_message_stays_refunded_until_it_is_forgotten() {
        for handler in [charge::handler(), stored::handler()] {
            let sandbox = Db::fresh(10).await;
            let admin = sandbox.admin().await;
            let running = failing_once(&sandbox, handler.dead_letter_hook(refund), &["m-1"])
                .circuit_breaker(None)
                .start()
                .await;
            let monitor = running.monitor();
            deliver_each(&sandbox, [order("m-1")]).await;
            let id = discard(&admin).await;
            sandbox.broker.publish_redelivered("orders", order("m-1"));
            deliver_each(&sandbox, [order("m-1")]).await;
            assert_eq!(sandbox.ledger().await, ["refund"]);
            assert_eq!(
                (monitor.total().duplicates, monitor.total().dead_letters),
                (2, 1)
            );
            let found = admin
                .find(&Filter::new().message_ids(["m-1"]))
                .await
                .unwrap();
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| (it.kind, it.id))),
                [(RecordKind::Discarded, Some(id))]
            );
            assert_eq!(
                Db::bytes(&sandbox.pool, "SELECT payload FROM inbox_dead_letters").await,
                [b""]
            );

            admin.dead_letters().forget(id).await.unwrap();
            deliver_each(&sandbox, [order("m-1")]).await;
            running.stop().await;
            assert_eq!(sandbox.ledger().await, ["refund", "m-1"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_that_reopens_a_dead_letter_does_not_hide_its_replay_from_a_discard() {
        let sandbox = Db::fresh(4).await;
        let receive = async || {
            let running = failing_once(&sandbox, charge::handler(), &[]).start().await;
            sandbox.deliver(order("m-1").message_type("Unknown")).await;
            running.stop().await;
        };
        receive().await;
        let admin = sandbox.admin().await;
        let id = letter(&admin).await;
        let letters = admin.dead_letters();
        letters.replay(id).await.unwrap();
        // The replay has a backlog ahead of it, so the copy comes first.
        age(&sandbox, "inbox_messages", "next_attempt_at", -1).await;
        receive().await;
        assert_eq!(letter(&admin).await, id);

        let replay = admin.messages().waiting(&Filter::new()).await.unwrap()[0].id;
        for refused in [letters.discard(id).await, letters.forget(id).await] {
            assert!(
                matches!(refused, Err(AdminError::ReplayQueued { waiting, .. }) if waiting == i64::from(replay)),
                "{refused:?}"
            );
        }
        admin.messages().dead_letter(replay).await.unwrap();
        assert_eq!(sandbox.count("inbox_dead_letters").await, 1);
        letters.forget(id).await.unwrap();
        assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
        assert_eq!(sandbox.count("inbox_messages").await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn other_content_is_kept_for_a_replay_unless_the_message_was_erased_or_retries_vary() {
        for (handler, retries_vary) in [
            (charge::handler(), false),
            (stored::handler(), false),
            (charge::handler(), true),
        ] {
            let sandbox = Db::fresh(10).await;
            let admin = sandbox.admin().await;
            let builder = sandbox.inbox_with(Capabilities::new().retries_vary(retries_vary));
            // A report could quote the erased message's error.
            let running = configured(builder.report_interval(None), handler, &["m-1", "erased"])
                .start()
                .await;
            for id in ["m-1", "erased"] {
                deliver_each(&sandbox, [order(id)]).await;
                discard(&admin).await;
            }
            admin
                .erase(&Filter::new().all_consumers().message_ids(["erased"]))
                .await
                .unwrap();
            deliver_each(&sandbox, ["m-1", "erased"].map(corrected)).await;
            assert_eq!(sandbox.ledger().await, [""; 0]);

            let letters = admin.dead_letters();
            for entry in letters.list(&Filter::new()).await.unwrap().entries {
                letters.force_replay(entry.id).await.unwrap();
            }
            // The discarded payload must not overtake the replay.
            deliver_each(&sandbox, [order("m-1")]).await;
            running.stop().await;
            assert_eq!(
                sandbox.balance("acc-1").await,
                if retries_vary { 0 } else { 7 }
            );
        }
    }

    /// Such a row is left if a copy overtakes it and fails, for example in an instance that is still in inline mode.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_stored_copy_of_a_discarded_message_is_deleted_and_does_not_block_its_key() {
        let sandbox = Db::fresh(10).await;
        let running = failing_once(&sandbox, stored::handler(), &["m-1"])
            .start()
            .await;
        deliver_each(&sandbox, [order("m-1")]).await;
        sandbox.deliver(order("m-2")).await;
        running.stop().await;
        sandbox
            .run("UPDATE inbox_messages SET status = 'pending' WHERE status = 'stopped'")
            .await;
        discard(&sandbox.admin().await).await;
        let running = failing_once(&sandbox, stored::handler(), &[]).start().await;
        until_idle(&sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-2"]);
        assert_eq!(
            sandbox.texts("SELECT message_id FROM inbox_messages").await,
            ["m-2"]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_copy_needs_force_once_the_claim_of_its_original_may_have_expired() {
        let sandbox = Db::fresh(10).await;
        let admin = sandbox.admin().await;
        let deploy = |is_broken| {
            let source = SourceConfig::new(sandbox.broker.queue("orders")).id(Place::IdProperty);
            let source = source.transform(move |envelope: Envelope| async move {
                if is_broken {
                    Err(HandlerError::reject("no key"))
                } else {
                    Ok(envelope.id("inner"))
                }
            });
            configured(sandbox.builder(), charge::handler(), &[])
                .source("orders", source)
                .start()
        };
        for is_broken in [false, true] {
            let running = deploy(is_broken).await;
            deliver_each(&sandbox, [order("outer")]).await;
            running.stop().await;
        }
        age(&sandbox, "inbox_processed_messages", "received_at", 16).await;
        age(&sandbox, "inbox_dead_letters", "first_failed_at", 3).await;
        admin
            .purge(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();

        let (running, letters) = (deploy(false).await, admin.dead_letters());
        let report = letters
            .replay_all(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
        until_idle(&sandbox).await;
        assert_eq!(sandbox.ledger().await, ["inner"]);
        assert!(
            matches!(report.errors[..], [(_, AdminError::NeedsForce { .. })]),
            "{report:?}"
        );

        letters
            .force_replay_all(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
        until_idle(&sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["inner"; 2]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_record_of_a_discard_expires_with_the_retention() {
        let sandbox = Db::fresh(10).await;
        let admin = sandbox.admin().await;
        let running = failing_once(&sandbox, charge::handler(), &["m-1"])
            .start()
            .await;
        let messages = [order("m-1"), order("m-2").message_type("Unknown")];
        deliver_each(&sandbox, messages.clone()).await;
        for _ in &messages {
            discard(&admin).await;
        }
        for (days, expected) in [(14, (0, 0)), (16, (1, 1))] {
            age(&sandbox, "inbox_dead_letters", "discarded_at", days).await;
            admin
                .purge(&Filter::new().all_consumers(), drop)
                .await
                .unwrap();
            deliver_each(&sandbox, messages.clone()).await;
            assert_eq!(
                (
                    sandbox.ledger().await.len(),
                    sandbox.dead_letters().await.len()
                ),
                expected
            );
        }
        running.stop().await;
    }
);
