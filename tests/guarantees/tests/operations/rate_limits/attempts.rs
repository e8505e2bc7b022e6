//! One attempt with several limited steps. None of this depends on the kind of database.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::config::Rate;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};
use sqlx::{Postgres, Sqlite};

use super::{Provider, ids};

#[derive(Clone, Default)]
struct Plan {
    steps: Vec<String>,
    provider: Provider,
    runs: Arc<AtomicUsize>,
}

/// Both handlers tolerate the errors of their steps.
#[inbox_handler(consumer = "billing", timeout = "1s")]
async fn in_turn(
    order: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    State(plan): State<Plan>,
) -> Result<(), HandlerError> {
    plan.runs.fetch_add(1, SeqCst);
    for name in &plan.steps {
        let _ = steps
            .limited("provider")
            .run(name, |_| plan.provider.call(name))
            .await;
    }
    let mut tx = steps.begin().await;
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn together(
    order: OrderPlaced,
    steps: Steps<Sqlite>,
    id: MessageId,
    State(plan): State<Plan>,
) -> Result<(), HandlerError> {
    plan.runs.fetch_add(1, SeqCst);
    let call = async |name: &str| {
        let called = plan.provider.call(name).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        called
    };
    let limited = steps.limited("provider");
    join_all(
        plan.steps
            .iter()
            .map(|name| limited.run(name, |_| call(name))),
    )
    .await;
    let mut tx = steps.begin().await;
    bill!(Sqlite, order, id, tx);
    Ok(())
}

/// Processes one message, checks that each step was called once, and returns how often the handler has started.
async fn run(
    handler: HandlerFn<Sqlite>,
    per_second: u32,
    steps: impl Iterator<Item = String>,
) -> usize {
    let sandbox = Sqlite::fresh(4).await;
    let mut plan = Plan {
        steps: steps.collect(),
        ..Plan::default()
    };
    let inbox = sandbox.inbox().register(handler).state(plan.clone());
    let running = inbox
        .rate_limit("provider", Rate::per_second(per_second))
        .start()
        .await;
    let began = Instant::now();
    sandbox.publish(order("order"));
    sandbox.until_count(1, "ledger").await;
    assert_eq!(running.monitor().total().failures, 0);
    running.stop().await;
    sandbox.assert_stored_once("order").await;
    plan.provider.assert_rate(began, per_second);
    let mut calls = plan.provider.calls();
    calls.sort();
    plan.steps.sort();
    assert_eq!(calls, plan.steps);
    plan.runs.load(SeqCst)
}

#[tokio::test]
async fn waiting_does_not_count_toward_the_timeout() {
    assert_eq!(run(in_turn::handler(), 20, ids(30)).await, 1);
}

#[tokio::test]
async fn a_handler_with_many_steps_does_not_start_again_for_each() {
    let runs = run(in_turn::handler(), 5, ids(10)).await;
    assert!(runs <= 4, "{runs}");
}

#[tokio::test]
async fn a_step_that_waits_does_not_cancel_the_calls_of_others() {
    run(together::handler(), 5, ids(8)).await;
}

#[tokio::test]
async fn a_handler_gets_past_a_failed_call_that_it_tolerates() {
    for handler in [in_turn::handler(), together::handler()] {
        let steps = ["broken".to_owned()].into_iter().chain(ids(2));
        assert_eq!(run(handler, 3, steps).await, 1);
    }
}

#[inbox_handler(consumer = "billing")]
async fn far_away(
    _: OrderPlaced,
    steps: Steps<Postgres>,
    State(provider): State<Provider>,
) -> Result<(), HandlerError> {
    let (limited, names) = (steps.limited("provider"), Vec::from_iter(ids(30)));
    try_join_all(
        names
            .iter()
            .map(|name| limited.run(name, |_| provider.call(name))),
    )
    .await?;
    Ok(())
}

/// Each lease takes longer than an interval, and than the lifetime of a permit.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_steps_stay_within_the_rate_if_the_database_is_slow() {
    let (sandbox, provider) = (Postgres::fresh(6).await, Provider::default());
    let inbox = sandbox
        .inbox()
        .register(far_away::handler())
        .state(provider.clone());
    let running = inbox
        .rate_limit("provider", Rate::per_second(20))
        .start()
        .await;
    sandbox
        .run(
            "CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.06); RETURN NEW; END $$;
             CREATE TRIGGER slowly BEFORE INSERT ON inbox_steps FOR EACH ROW WHEN (NEW.result IS NULL) EXECUTE FUNCTION slowly()",
        )
        .await;
    let began = Instant::now();
    sandbox.publish(order("order"));
    sandbox.until_count(1, "inbox_processed_messages").await;
    running.stop().await;
    provider.assert_rate(began, 20);
    assert_eq!(provider.calls().len(), 30);
}
