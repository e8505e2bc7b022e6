//! `Inbox::process` gives the same guarantee without a broker.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::script::{Script, Step, run};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, Place, ProcessError,
    ProcessRequest, SourceConfig, State, Tx, inbox_handler,
};
use sqlx::pool::PoolOptions;
use sqlx::{Pool, Postgres, Sqlite};

const HOUR: Duration = Duration::from_hours(1);

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", max_attempts = 2)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await?;
        match id.as_str() {
            "later" => Err(HandlerError::retry_after(HOUR, "not yet")),
            _ => Ok(()),
        }
    }

    pub(super) fn builder(pool: &Pool<Db>, script: Script) -> InboxBuilder<Db> {
        Inbox::builder(pool.clone())
            .register(charge::handler())
            .state(script)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_copies_have_one_effect_even_if_they_outnumber_the_connections() {
        let sandbox = Db::fresh(5).await;
        let inbox = builder(&sandbox.pool, Script::default())
            .build()
            .await
            .unwrap();
        let ids = ["m-1", "m-2", "m-3"];
        let calls = (0..24)
            .map(|n| inbox.process(ProcessRequest::new(order(ids[n % 3])).redelivered(true)));
        let outcomes: Vec<_> = join_all(calls)
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect();
        let count = |outcome| outcomes.iter().filter(|it| **it == outcome).count();
        assert_eq!(
            (count(Outcome::Processed), count(Outcome::Duplicate)),
            (3, 21),
            "{outcomes:?}"
        );
        sandbox.assert_stored_exactly(ids.map(String::from)).await;
    }

    #[inbox_handler(consumer = "billing")]
    async fn book(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_in_two_processes_have_one_effect_while_both_purge() {
        let sandbox = Db::fresh(5).await;
        let expired = (0..100).map(|n| {
            format!(
                "('old-{n}', 'billing', {})",
                Db::in_seconds(-100 * 24 * 3600)
            )
        });
        let expired = Vec::from_iter(expired).join(", ");
        let sql = format!(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) VALUES {expired}"
        );
        sandbox.run(&sql).await;
        let purge = PurgePolicy::default()
            .rows(4)
            .pause(Duration::from_millis(10))
            .interval(Duration::from_secs(1));
        let start = async || {
            let builder = Inbox::builder(sandbox.another_pool(6).await).register(book::handler());
            let inbox = builder
                .retention(Retention::default().purge(purge))
                .build()
                .await
                .unwrap();
            (inbox.processor(), Running::start(inbox))
        };
        let ((one, first), (other, second)) = (start().await, start().await);

        // Both processes get each message. Returns the number of calls that report `Processed`.
        let deliver = async |n: usize| {
            let request = ProcessRequest::new(order(&format!("m-{n}"))).redelivered(n % 2 == 1);
            let calls = [&one, &other].map(async |processor| {
                loop {
                    match processor.process(request.clone()).await.unwrap() {
                        Outcome::Retry(delay) => tokio::time::sleep(delay).await,
                        outcome => break usize::from(outcome == Outcome::Processed),
                    }
                }
            });
            join_all(calls).await.into_iter().sum::<usize>()
        };
        let sent = Cell::new(0);
        eventually("the purge has finished", || async {
            let from = sent.replace(sent.get() + 4);
            assert_eq!(join_all((from..sent.get()).map(&deliver)).await, [1; 4]);
            sandbox
                .count("inbox_processed_messages WHERE message_id LIKE 'old-%'")
                .await
                == 0
        })
        .await;
        for n in 0..sent.get() {
            assert_eq!(deliver(n).await, 0, "m-{n}");
        }
        tokio::join!(first.stop(), second.stop());
        sandbox
            .assert_stored_exactly((0..sent.get()).map(|n| format!("m-{n}")))
            .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failure_is_a_retry_and_then_a_dead_letter_but_is_never_parked() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default().always("bad", [Step::Fail("no")]);
        let inbox = builder(&sandbox.pool, script.clone())
            .ignore(["Noise"])
            .build()
            .await
            .unwrap();
        let process = async |envelope: Envelope| inbox.process(envelope).await.unwrap();

        assert_eq!(process(order("later")).await, Outcome::Retry(HOUR));
        assert!(matches!(process(order("bad")).await, Outcome::Retry(_)));
        assert_eq!(process(order("bad")).await, Outcome::DeadLettered);
        assert_eq!(process(order("bad")).await, Outcome::DeadLettered);
        assert_eq!(script.runs("bad"), 2);

        assert_eq!(
            process(order("other").message_type("Noise")).await,
            Outcome::Ignored
        );
        for message in [
            order("other").message_type("Unknown"),
            Envelope::new("{}").message_type("OrderPlaced"),
        ] {
            assert!(matches!(process(message).await, Outcome::Unroutable(_)));
        }
        assert_eq!(
            sandbox.dead_letters().await,
            ["attempts_exhausted", "unknown_type", "invalid_id"]
        );
        assert_eq!(sandbox.count("inbox_messages").await, 0);
        assert_eq!(
            sandbox.ledger_total().await + sandbox.claims_total().await,
            0
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_is_dropped_before_its_commit_finishes_in_the_background() {
    let sandbox = Postgres::fresh(5).await;
    let (is_committing, is_dropped) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicBool::new(false)),
    );
    let flags = (Arc::clone(&is_committing), Arc::clone(&is_dropped));
    let builder =
        postgres::builder(&sandbox.pool, Script::default()).on_fail_point(move |point, _| {
            if point == FailPoint::BeforeCommit {
                flags.0.store(true, SeqCst);
                tokio::task::block_in_place(|| inbox_guarantees::wait_for(&flags.1));
            }
        });
    let inbox = builder.build().await.unwrap();
    tokio::select! {
        outcome = inbox.process(order("m-1")) => panic!("{outcome:?}"),
        () = eventually("it commits", || async { is_committing.load(SeqCst) }) => {}
    }
    is_dropped.store(true, SeqCst);
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Duplicate));
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_or_a_lost_commit_is_a_retry_and_costs_no_attempt() {
    let sandbox = Postgres::fresh(2).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let pool = PoolOptions::new().acquire_timeout(Duration::from_secs(2));
    let pool = pool.connect_lazy_with(options);
    let inbox = postgres::builder(&pool, Script::default())
        .build()
        .await
        .unwrap();

    proxy.at_commits(&[AtCommit::CutBefore]);
    let outcome = inbox.process(order("m-1")).await;
    assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");
    proxy.refuse();
    proxy.cut();
    let outcome = inbox.process(order("m-1")).await;
    assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");
    assert_eq!(
        sandbox.attempts("m-1").await + sandbox.ledger_total().await,
        0
    );

    proxy.accept();
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Processed));
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handlers_own_commit_is_reported_even_if_its_dead_letter_fails_at_first() {
    let sandbox = Postgres::fresh(5).await;
    let script = Script::default().always("m-1", [run("COMMIT"), Step::Fail("half done")]);
    let inbox = postgres::builder(&sandbox.pool, script)
        .build()
        .await
        .unwrap();
    sandbox
        .run("ALTER TABLE inbox_dead_letters ADD CONSTRAINT never CHECK (false)")
        .await;
    let outcome = inbox.process(order("m-1")).await;
    assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");
    sandbox
        .run("ALTER TABLE inbox_dead_letters DROP CONSTRAINT never")
        .await;
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::DeadLettered));
    assert_eq!(sandbox.dead_letters().await, ["handler_committed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_that_lasts_over_several_calls_raises_an_alert() {
    let sandbox = Sqlite::fresh(4).await;
    let script = Script::default().always("m-1", [run("SELECT * FROM nowhere")]);
    let inbox = sqlite::builder(&sandbox.pool, script)
        .build()
        .await
        .unwrap();
    for calls in 0..4 {
        // A stale prepared statement would explain the first failure.
        assert!(calls > 1 || inbox.monitor().health().alerts.is_empty());
        assert!(matches!(
            inbox.process(order("m-1")).await,
            Ok(Outcome::Retry(_))
        ));
    }
    assert!(inbox.monitor().health().alerts.text().contains("nowhere"));
    assert_eq!(
        sandbox.attempts("m-1").await + sandbox.ledger_total().await,
        0
    );
}

#[inbox_handler(consumer = "mail")]
async fn mail(
    _: OrderPlaced,
    _: &mut Tx<Sqlite>,
    State(is_up): State<Arc<AtomicBool>>,
) -> Result<(), HandlerError> {
    is_up.load(SeqCst).then_some(()).ok_or("down".into())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_outcome_is_a_retry_until_every_consumer_has_finished() {
    let (sandbox, is_up) = (Sqlite::fresh(4).await, Arc::new(AtomicBool::new(false)));
    let builder = sqlite::builder(&sandbox.pool, Script::default()).register(mail::handler());
    let inbox = builder.state(Arc::clone(&is_up)).build().await.unwrap();
    let outcome = inbox.process(order("m-1")).await;
    assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");
    is_up.store(true, SeqCst);
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Processed));
    assert_eq!(inbox.process(order("m-1")).await, Ok(Outcome::Duplicate));
    assert_eq!(
        (sandbox.ledger_total().await, sandbox.claims("m-1").await),
        (1, 2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redelivery_that_has_crashed_its_process_too_often_is_dead_lettered() {
    let (sandbox, script) = (Sqlite::fresh(4).await, Script::default());
    // Each crash drops a runtime while the handler runs.
    for run in 1..=3 {
        let (url, script) = (sandbox.url.clone(), script.clone());
        let crash = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(async {
                let pool = Pool::connect(&url).await.unwrap();
                let script = script.always("m-1", [Step::Sleep(HOUR)]);
                let inbox = sqlite::builder(&pool, script.clone()).build().await.unwrap();
                tokio::select! {
                    outcome = inbox.process(ProcessRequest::new(order("m-1")).redelivered(true)) => Some(outcome),
                    () = eventually("it runs", || async { script.runs("m-1") == run }) => None,
                }
            })
        };
        if let Some(outcome) = tokio::task::spawn_blocking(crash).await.unwrap() {
            assert_eq!(outcome, Ok(Outcome::DeadLettered));
        }
    }
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    assert_eq!(sandbox.ledger_total().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_share_ids_with_a_running_source_and_their_dead_letters_can_be_replayed() {
    let sandbox = Sqlite::fresh(4).await;
    let fails = || vec![Step::Fail("no")];
    let script = Script::default().first("shop/m-2", [fails(), fails(), Vec::new()]);
    let builder = sqlite::builder(&sandbox.pool, script)
        .source(
            "orders",
            SourceConfig::new(sandbox.broker.queue("orders")).id_scope("shop"),
        )
        .fast_polls();
    let inbox = builder.build().await.unwrap();
    let (processor, admin, running) = (
        inbox.processor(),
        inbox.admin().as_operator("ada"),
        Running::start(inbox),
    );
    let from = |source, id| processor.process(ProcessRequest::new(order(id)).source(source));

    let unscoped = processor.process(order("m-1")).await;
    assert!(
        matches!(unscoped, Err(ProcessError::SourceRequired { .. })),
        "{unscoped:?}"
    );
    let unknown = from("order", "m-1").await.unwrap_err().to_string();
    assert!(unknown.ends_with("are `orders`"), "{unknown}");

    sandbox.deliver(order("m-1")).await;
    assert_eq!(from("orders", "m-1").await, Ok(Outcome::Duplicate));

    assert!(matches!(from("orders", "m-2").await, Ok(Outcome::Retry(_))));
    assert_eq!(from("orders", "m-2").await, Ok(Outcome::DeadLettered));
    admin.dead_letters().replay(1).await.unwrap();
    sandbox.until_count(2, "ledger").await;
    running.stop().await;

    assert!(matches!(from("orders", "m-3").await, Ok(Outcome::Retry(_))));
    sandbox
        .assert_stored_exactly(["shop/m-1", "shop/m-2"].map(String::from))
        .await;
}

#[tokio::test]
async fn calls_keep_their_ids_when_a_source_with_another_rule_is_added() {
    let sandbox = Postgres::fresh(5).await;
    let builder = || postgres::builder(&sandbox.pool, Script::default());
    let before = builder().build().await.unwrap();
    assert_eq!(before.process(order("m-1")).await, Ok(Outcome::Processed));

    let orders = SourceConfig::new(sandbox.broker.queue("orders")).id(Place::payload("/account"));
    let added = || builder().source("orders", orders.clone());
    let refused = added().build().await.unwrap_err().to_string();
    assert!(refused.contains("without_broker()"), "{refused}");

    let both = added()
        .source("direct", SourceConfig::without_broker())
        .shared_id_space(["direct", "orders"]);
    let after = both.build().await.unwrap();
    for id in ["m-1", "m-2"] {
        let _ = after.process(order(id)).await.unwrap();
    }
    sandbox
        .assert_stored_exactly(["m-1", "m-2"].map(String::from))
        .await;
}

#[tokio::test]
async fn a_call_must_name_its_source_if_the_sources_read_ids_differently() {
    let sandbox = Sqlite::fresh(4).await;
    let builder = sqlite::builder(&sandbox.pool, Script::default())
        .source("old", sandbox.broker.queue("old"))
        .source(
            "new",
            SourceConfig::new(sandbox.broker.queue("new")).id([Place::header("x-id")]),
        )
        .shared_id_space(["old", "new"]);
    let inbox = builder.build().await.unwrap();
    let envelope = order("m-1").header("x-id", "x-1");
    let named = inbox.process(ProcessRequest::new(envelope.clone()).source("new"));
    assert_eq!(named.await, Ok(Outcome::Processed));
    let unnamed = inbox.process(envelope).await;
    assert!(
        matches!(unnamed, Err(ProcessError::SourceRequired { .. })),
        "{unnamed:?}"
    );
    sandbox.assert_stored_exactly(["x-1".to_owned()]).await;
}

#[inbox_handler(consumer = "archive", mode = "stored")]
async fn archive(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_message_for_a_stored_handler_is_rejected_before_any_handler_runs() {
    let sandbox = Sqlite::fresh(6).await;
    let builder = sqlite::builder(&sandbox.pool, Script::default()).register(archive::handler());
    let refused = builder.build().await.unwrap().process(order("m-1")).await;
    assert!(
        matches!(refused, Err(ProcessError::StoredHandler { .. })),
        "{refused:?}"
    );
    assert_eq!(sandbox.ledger_total().await, 0);
}

/// Otherwise a replay, which follows the source's rule, would not find the id that the call found.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_names_a_source_reads_the_id_only_where_that_source_does() {
    let sandbox = Sqlite::fresh(4).await;
    let source = sandbox.broker.queue("orders");
    let builder = sqlite::builder(&sandbox.pool, Script::default()).source(
        "orders",
        SourceConfig::new(source).id([Place::header("x-id")]),
    );
    let inbox = builder.build().await.unwrap();
    let process = |envelope| inbox.process(ProcessRequest::new(envelope).source("orders"));

    assert!(matches!(
        process(order("m-1")).await,
        Ok(Outcome::Unroutable(_))
    ));
    let with_header = order("m-1").header("x-id", "x-1");
    assert_eq!(process(with_header).await, Ok(Outcome::Processed));
    sandbox.assert_stored_exactly(["x-1".to_owned()]).await;
}
