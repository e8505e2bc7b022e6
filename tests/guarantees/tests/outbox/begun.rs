//! A message that has begun a step stays with its consumer, whose name is part of the step's idempotency key.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_listed, until_raised};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::admin::{Filter, Reassignment};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};
use tokio::sync::Notify;

/// The message of each call to the payment provider.
type Charges = Arc<Mutex<Vec<String>>>;

const LEASE: Duration = Duration::from_secs(1);

fn not_yet() -> HandlerError {
    HandlerError::retry_after(Duration::from_hours(1), "not yet")
}

on_each_database!(
    /// Fails before, in or after its step, as the message's id says.
    #[inbox_handler(consumer = "billing", from = "orders", mode = "stored")]
    async fn old(
        _order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(charges): State<Charges>,
    ) -> Result<(), HandlerError> {
        if id.as_str() != "before" {
            let charge = |_| async move {
                charges.lock().unwrap().push(id.as_str().to_owned());
                (id.as_str() == "after").then_some(()).ok_or_else(not_yet)
            };
            steps.run("charge", charge).await?;
        }
        Err(not_yet())
    }

    #[inbox_handler(consumer = "payments", from = "orders", mode = "stored")]
    async fn renamed(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(charges): State<Charges>,
    ) -> Result<(), HandlerError> {
        let name = id.as_str().to_owned();
        let charge = |_| async move {
            charges.lock().unwrap().push(name);
            Ok::<_, HandlerError>(())
        };
        steps.run("charge", charge).await?;
        bill!(Db, order, id, steps.begin().await);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_message_without_a_step_moves_to_a_renamed_consumer() {
        let (sandbox, charges) = (&Db::fresh(10).await, Charges::default());
        let inbox = || sandbox.inbox().state(Arc::clone(&charges)).fast_polls();
        let running = inbox().register(old::handler()).start().await;
        for id in ["after", "in", "before"] {
            sandbox.deliver(order(id)).await;
        }
        sandbox
            .until_count(3, "inbox_attempts WHERE attempts = 1")
            .await;
        running.stop().await;

        let running = inbox().register(renamed::handler()).start().await;
        let due = |id| {
            format!(
                "UPDATE inbox_messages SET next_attempt_at = {0}, delayed_since = {0}, requested_until = NULL \
                 WHERE message_id = '{id}'",
                Db::in_seconds(-3600)
            )
        };
        sandbox.run(&due("after")).await;
        let alert = until_listed(sandbox, 1, AlertKind::Overdue).await.text();
        assert!(
            alert.contains("begun a step") && !alert.contains("reassign"),
            "{alert}"
        );

        let messages = sandbox.admin().await.messages();
        let change = Reassignment::new("billing", "orders").to_consumer("payments");
        let report = messages.reassign(&change).await.unwrap().to_string();
        let moved = Filter::new().consumer("payments");
        messages.retry_now(&moved, drop).await.unwrap();
        sandbox
            .until_count(
                0,
                "inbox_messages WHERE consumer_name = 'payments' AND status <> 'done'",
            )
            .await;
        running.stop().await;
        let mut charges = charges.lock().unwrap().clone();
        charges.sort();
        assert_eq!(charges, ["after", "before", "in"]);
        assert!(
            report.contains("2 left") && report.contains("waiting dead-letter"),
            "{report}"
        );
        assert_eq!(sandbox.ledger().await, ["before"]);
    }

    /// Stalls before its step until the other consumer has made the call.
    #[inbox_handler(consumer = "billing", from = "orders", mode = "stored")]
    async fn stalled(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        charges: State<Charges>,
        State(has_started): State<Arc<Notify>>,
    ) -> Result<(), HandlerError> {
        has_started.notify_one();
        tokio::time::sleep(LEASE).await;
        eventually("the other call", || async {
            !charges.0.lock().unwrap().is_empty()
        })
        .await;
        renamed(order, steps, id, charges).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stalled_process_begins_no_step_of_a_message_that_was_reassigned() {
        let (sandbox, charges) = (&Db::fresh(20).await, Charges::default());
        let (admin, has_started) = (sandbox.admin().await, Arc::new(Notify::new()));
        let inbox = || sandbox.inbox().state(Arc::clone(&charges)).fast_polls();
        let old = inbox()
            .register(stalled::handler())
            .state(Arc::clone(&has_started));
        let old = old.lease(LEASE).start().await;
        sandbox.deliver(order("m-1")).await;
        has_started.notified().await;
        admin.pause("billing").await.unwrap();
        until_raised(&old.monitor(), AlertKind::Paused).await;
        // This is what the reaper does to the row of a frozen process.
        let reap = "UPDATE inbox_messages SET status = 'pending', claimed_at = NULL, \
            claim_token = NULL, lost_leases = 1";
        sandbox.run(reap).await;

        let new = inbox().register(renamed::handler()).start().await;
        let change = Reassignment::new("billing", "orders").to_consumer("payments");
        assert_eq!(admin.messages().reassign(&change).await.unwrap().moved, 1);
        sandbox.until_count(1, "ledger").await;
        old.stop().await;
        new.stop().await;
        assert_eq!(*charges.lock().unwrap(), ["m-1"]);
    }
);
