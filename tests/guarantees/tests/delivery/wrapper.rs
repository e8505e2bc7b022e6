//! A handler's own `process` runs that handler, claim first, and affects no other consumer.
//!
//! It shares the path of `Inbox::process`, which `direct.rs` tests on each database.

use std::sync::Arc;

use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, order};
use inbox_runtime::{
    Batch, Envelope, HandlerError, Inbox, MessageId, Outcome, Place, ProcessError, ProcessRequest,
    SourceConfig, State, Steps, Tx, inbox_handler,
};
use sqlx::Postgres;

type Handled = Result<(), HandlerError>;

#[inbox_handler(
    consumer = "billing",
    on = "OrderPlaced",
    from = "direct",
    max_attempts = 1
)]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Handled {
    bill!(Postgres, order, id, tx);
    script.play(&id, tx).await?;
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "OrderChanged")]
async fn recharge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> Handled {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "audit", batch(max = 10))]
async fn audit(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Handled {
    for order in &orders {
        bill!(Postgres, **order, order.id(), tx);
    }
    Ok(())
}

#[inbox_handler(consumer = "payouts")]
async fn pay_out(order: OrderPlaced, steps: Steps<Postgres>, id: MessageId) -> Handled {
    steps.run("pay", |_| async { Handled::Ok(()) }).await?;
    let mut tx = steps.begin().await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "archive", mode = "stored")]
async fn archive(_: OrderPlaced, _: &mut Tx<Postgres>) -> Handled {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_handler_runs_once_and_without_the_other_consumers() {
    let sandbox = Postgres::fresh(10).await;
    let builder = Inbox::builder(sandbox.pool.clone())
        .source("direct", SourceConfig::without_broker())
        .register(charge::handler())
        .register(audit::handler())
        .register(pay_out::handler())
        .register(archive::handler())
        .state(Script::default());
    let inbox = Arc::new(builder.build().await.unwrap());
    let processor = inbox.processor();

    for outcome in [Ok(Outcome::Processed), Ok(Outcome::Duplicate)] {
        assert_eq!(charge::process(&processor, order("m-1")).await, outcome);
        assert_eq!(audit::process(&*inbox, order("m-2")).await, outcome);
        assert_eq!(pay_out::process(&inbox, order("m-3")).await, outcome);
    }
    sandbox
        .assert_stored_exactly(["m-1", "m-2", "m-3"].map(String::from))
        .await;
    assert_eq!(sandbox.count("inbox_messages").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_the_handler_cannot_take_is_an_error_and_writes_nothing() {
    let sandbox = Postgres::fresh(10).await;
    let sealed = SourceConfig::without_broker()
        .id(Place::IdProperty)
        .transform(|_| async { Err(HandlerError::reject("no key")) });
    let builder = Inbox::builder(sandbox.pool.clone())
        .source("direct", SourceConfig::without_broker())
        .source("sealed", sealed)
        .shared_id_space(["direct", "sealed"])
        .register(charge::handler())
        .register(recharge::handler())
        .register(archive::handler())
        .state(Script::default());
    let inbox = builder.build().await.unwrap();
    let sealed = || ProcessRequest::new(order("m-1")).source("sealed");
    let changed = order("m-1").message_type("OrderChanged");

    for (call, says) in [
        (
            audit::process(&inbox, order("m-1")),
            "audit` is not registered",
        ),
        (
            archive::process(&inbox, order("m-1")),
            "archive` has `mode = \"stored\"`",
        ),
        (
            charge::process(&inbox, sealed()),
            "listens to `direct`, not to `sealed`",
        ),
        // Another handler of the same consumer takes this type.
        (
            charge::process(&inbox, changed),
            "has the type \"OrderChanged\"",
        ),
        (charge::process(&inbox, Envelope::new("{}")), "has no type"),
        (recharge::process(&inbox, sealed()), "no key"),
    ] {
        let error: ProcessError = call.await.expect_err(says);
        assert!(error.to_string().contains(says), "{error}");
    }
    for table in [
        "ledger",
        "inbox_processed_messages",
        "inbox_attempts",
        "inbox_messages",
        "inbox_dead_letters",
    ] {
        assert_eq!(sandbox.count(table).await, 0, "{table}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn its_dead_letters_belong_to_its_consumer_and_are_replayed_only_there() {
    let sandbox = Postgres::fresh(10).await;
    let script = Script::default().first("m-1", [vec![Step::Fail("no")], Vec::new()]);
    let builder = Inbox::builder(sandbox.pool.clone())
        .source("direct", SourceConfig::without_broker())
        .register(charge::handler())
        .register(audit::handler())
        .state(script)
        .fast_polls();
    let inbox = builder.build().await.unwrap();
    let (processor, admin, running) = (
        inbox.processor(),
        inbox.admin().as_operator("ada"),
        Running::start(inbox),
    );

    let without_id = Envelope::new("{}").message_type("OrderPlaced");
    for envelope in [order("m-1"), without_id] {
        let outcome = charge::process(&processor, envelope).await.unwrap();
        assert!(!matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    }
    for letter in [1, 2] {
        admin.dead_letters().replay(letter).await.unwrap();
    }
    sandbox.until_count(1, "ledger").await;
    // The message without an id is dead-lettered again.
    let open = "inbox_dead_letters WHERE status = 'open'";
    sandbox.until_count(1, open).await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
    for table in ["inbox_messages", "inbox_dead_letters"] {
        let others = format!("{table} WHERE consumer_name IS DISTINCT FROM 'billing'");
        assert_eq!(sandbox.count(&others).await, 0, "{table}");
    }
}
