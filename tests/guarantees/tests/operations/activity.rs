//! What operators see of a consumer: its due messages, its handler time, its workers and its last error.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database, order,
};
use inbox_runtime::admin::{AdminError, Filter, Period, WaitingState};
use inbox_runtime::extract::Attempt;
use inbox_runtime::{HandlerError, MessageId, Steps, Tx, inbox_handler};
use sqlx::Postgres;
use tokio::sync::Notify;

on_each_database!(
    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn idle(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test]
    async fn only_messages_that_wait_for_their_turn_are_due() {
        let sandbox = Db::fresh(8).await;
        let inbox = sandbox.inbox().report_interval(None);
        inbox.register(idle::handler()).start().await.stop().await;
        let (past, future) = (&Db::in_seconds(-5), &Db::in_seconds(3_600));
        let insert = async |key: &str, status: &str, due_at: &str, claimed_at: &str| {
            let insert = format!(
                "INSERT INTO inbox_messages (consumer_name, source, headers, payload, ordering_key, status,
                     next_attempt_at, claimed_at)
                 VALUES ('billing', 'orders', '{{}}', '1', {key}, '{status}', {due_at}, {claimed_at})"
            );
            sandbox.run(&insert).await;
        };
        insert("NULL", "pending", past, "NULL").await;
        insert("NULL", "pending", future, "NULL").await;
        let (admin, mut expected) = (sandbox.admin().await, 1);

        for (key, head, due_at, claimed_at, due) in [
            ("'due'", "pending", past, "NULL", 2),
            ("'running'", "processing", future, past.as_str(), 1),
            ("'just ended'", "done", past, past.as_str(), 1),
            ("'delayed'", "pending", future, "NULL", 0),
            ("'blocked'", "stopped", past, "NULL", 0),
        ] {
            insert(key, head, due_at, claimed_at).await;
            insert(key, "waiting", past, "NULL").await;
            insert(key, "waiting", future, "NULL").await;
            expected += due;
            let status = admin.status().await.unwrap();
            assert_eq!(status.consumers["billing"].due, expected, "{key}");
        }
        let billing = &admin.status().await.unwrap().consumers["billing"];
        // One message is running, and two wait behind a dead letter.
        assert_eq!((billing.backlog, billing.blocked), (Some(expected + 1), 2));
    }

    #[tokio::test]
    async fn counts_and_lists_agree_on_which_keys_are_blocked() {
        let sandbox = Db::fresh(8).await;
        let inbox = sandbox.inbox().report_interval(None);
        inbox.register(idle::handler()).start().await.stop().await;
        let (past, future) = (&Db::in_seconds(-5), &Db::in_seconds(3_600));
        for (key, head, due_at, attempts, followers) in [
            ("new", "pending", past, 0, 1),
            ("postponed", "pending", future, 0, 1),
            ("alone", "pending", future, 3, 0),
            ("retrying", "pending", future, 3, 2),
            ("running-again", "processing", future, 3, 1),
            ("dead", "stopped", past, 0, 1),
        ] {
            let claimed_at = if head == "processing" { past } else { "NULL" };
            let (is_retry, delayed_since) = if due_at == future {
                (1, &**past)
            } else {
                (0, "NULL")
            };
            let mut rows =
                format!("('{key}', '{head}', {due_at}, {claimed_at}, {is_retry}, {delayed_since}");
            rows += &format!(", '{key}', 'billing', 'orders', '{{}}', '1')");
            for n in 0..followers {
                rows += &format!(
                    ", ('{key}-{n}', 'waiting', {past}, NULL, 0, NULL, '{key}', 'billing', 'orders', '{{}}', '1')"
                );
            }
            let insert = format!(
                "INSERT INTO inbox_messages (message_id, status, next_attempt_at, claimed_at, is_retry, delayed_since,
                     ordering_key, consumer_name, source, headers, payload) VALUES {rows};
                 INSERT INTO inbox_attempts (consumer_name, message_id, attempts, last_failure)
                 VALUES ('billing', '{key}', {attempts}, 'no {key}')"
            );
            sandbox.run(&insert).await;
        }
        let admin = sandbox.admin().await;
        let (status, messages) = (admin.status().await.unwrap(), admin.messages());
        let billing = &status.consumers["billing"];
        assert_eq!(
            (status.unfinished.blocked_keys, billing.blocked, billing.due),
            (3, 4, 2)
        );

        let keys = messages.blocked(&Filter::new()).await.unwrap().entries;
        let found = keys
            .iter()
            .map(|it| (&*it.ordering_key, it.is_retrying, it.blocked_messages));
        let expected = [
            ("retrying", true, 2),
            ("running-again", true, 1),
            ("dead", false, 1),
        ];
        assert_eq!(Vec::from_iter(found), expected);
        assert_eq!(keys[0].failure.as_deref(), Some("no retrying"));
        let skipped = messages.skip(keys[0].head).await;
        assert!(
            matches!(skipped, Err(AdminError::StillRetrying { .. })),
            "{skipped:?}"
        );

        let listed = async |filter: Filter| {
            let entries = messages.waiting(&filter).await.unwrap();
            Vec::from_iter(entries.into_iter().filter_map(|it| it.message_id)).join(" ")
        };
        let in_state = |state| Filter::new().waiting_state(state);
        assert_eq!(listed(Filter::new().limit(2)).await, "retrying new");
        assert_eq!(
            listed(in_state(WaitingState::Queued)).await,
            "new-0 postponed-0"
        );
        assert_eq!(
            listed(in_state(WaitingState::Blocked)).await,
            "dead-0 retrying-0 retrying-1 running-again-0"
        );
        assert_eq!(
            listed(Filter::new().ordering_key("retrying")).await,
            "retrying retrying-0 retrying-1"
        );
    }
);

static BANK_RESPONDS: Notify = Notify::const_new();

// On a busy machine, the default timeout could end the stuck call, and replace the error that the test waits for.
#[inbox_handler(consumer = "billing", timeout = "5m")]
async fn charge(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
    Attempt(attempt): Attempt,
) -> Result<(), HandlerError> {
    let call = |_| async move {
        if attempt == 1 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            return Err("the bank is slow".to_owned());
        }
        BANK_RESPONDS.notified().await;
        Ok(())
    };
    steps.run("bank", call).await?;
    let mut tx = steps.begin().await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test]
async fn a_slow_and_then_stuck_call_shows_before_any_message_succeeds() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = sandbox.inbox().fast_retries().calls_in_flight("billing", 1);
    let inbox = inbox.report_interval(Duration::from_millis(100));
    let running = inbox.register(charge::handler()).start().await;
    let admin = sandbox.admin().await;

    sandbox.publish(order("m-1"));
    eventually("the error and the busy worker", || async {
        let Some(billing) = admin.status().await.unwrap().consumers.remove("billing") else {
            return false;
        };
        let error = billing.last_error.as_ref();
        error.is_some_and(|it| it.text.contains("the bank is slow"))
            && billing.utilization > Some(0.5)
    })
    .await;
    eventually("the time of the failed call", || async {
        let history = admin.history("billing", Period::Hour).await.unwrap();
        history
            .points
            .iter()
            .any(|it| it.median >= Some(Duration::from_millis(100)))
    })
    .await;

    BANK_RESPONDS.notify_one();
    sandbox.until_count(1, "inbox_processed_messages").await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
}
