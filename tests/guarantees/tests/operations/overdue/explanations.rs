//! The alert says which message is overdue, and why.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, order};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Steps, Tx, inbox_handler};
use sqlx::{MySql, Postgres};

use super::support::{INTERVAL, THRESHOLD, shortened, until, until_explained};

#[tokio::test(flavor = "multi_thread")]
async fn it_names_the_tenant_the_handler_and_the_step_that_hangs() {
    #[inbox_handler(consumer = "billing", mode = "stored", timeout = "200ms")]
    async fn pay(_: OrderPlaced, steps: Steps<Postgres>) -> Result<(), HandlerError> {
        steps
            .run("reserve", |_| async { Ok::<_, HandlerError>(()) })
            .await?;
        steps.run("capture", |_| std::future::pending()).await
    }
    let sandbox = Postgres::fresh(8).await;
    let inbox = shortened(sandbox.inbox()).tenant("header:tenant");
    let running = inbox.register(pay::handler()).start().await;
    sandbox.publish(order("m-1").header("tenant", "acme"));
    let parts = [
        r#"id "m-1", tenant "acme""#,
        "::pay (",
        "in the step `capture`: the handler did not finish",
    ];
    until_explained(&sandbox, &parts).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_names_the_sessions_with_a_lock_and_an_old_snapshot_but_not_their_queries() {
    #[inbox_handler(consumer = "billing", timeout = "1s")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Postgres, order, id, tx);
        Ok(())
    }
    let sandbox = Postgres::fresh(12).await;
    let open = async |statements: &'static str| {
        let mut tx = sandbox.pool.begin().await.unwrap();
        sqlx::raw_sql(statements).execute(&mut *tx).await.unwrap();
        tx
    };
    let dump = open("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET LOCAL application_name = dump; SELECT").await;
    let lock =
        open("SET LOCAL application_name = psql; SELECT 'secret' FROM accounts FOR UPDATE").await;
    let process = sandbox.number(
        "SELECT pid::bigint FROM pg_stat_activity WHERE application_name = 'psql' AND datname = current_database()",
    );
    let holder = format!(
        r#"process id {} (application "psql") holds a lock"#,
        process.await
    );
    let running = shortened(sandbox.inbox())
        .register(charge::handler())
        .start()
        .await;
    (0..3).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));

    let snapshot = r#"(application "dump") holds an old snapshot, and its transaction began"#;
    let status = until(&sandbox.admin().await, "both sessions are named", |status| {
        let named = Vec::from_iter(status.blocking_sessions.iter().map(ToString::to_string));
        matches!(&named[..], [first, second] if first.contains(&holder) && second.contains(snapshot))
    })
    .await;
    assert!(!format!("{status:?}").contains("secret"), "{status:?}");
    drop((dump, lock));
    sandbox.until_count(3, "ledger").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_job_is_not_overdue_but_a_message_that_waits_for_its_worker_is() {
    #[inbox_handler(consumer = "billing", timeout = "1h")]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        script.play(&id, tx).await?;
        bill!(Postgres, order, id, tx);
        Ok(())
    }
    #[inbox_handler(consumer = "billing", timeout = "1h", mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        inline(order, tx, id, script).await
    }
    for handler in [inline::handler(), stored::handler()] {
        let (sandbox, may_finish) = (Postgres::fresh(8).await, Arc::<AtomicBool>::default());
        let script = Script::default().always("job", [Step::Until(Arc::clone(&may_finish))]);
        let inbox = shortened(sandbox.inbox()).concurrency(1).state(script);
        let running = inbox.register(handler).start().await;
        for id in ["job", "follower"] {
            sandbox.publish(order(id).key("ada"));
        }
        until(
            &sandbox.admin().await,
            "the job is old, and not overdue",
            |status| {
                status
                    .consumers
                    .values()
                    .any(|it| it.oldest > Some(2 * THRESHOLD))
                    && !status.alerts.has(AlertKind::Overdue)
            },
        )
        .await;
        sandbox.publish(order("other").key("bob"));
        let alerts = until_explained(&sandbox, &[r#"id "other""#]).await;
        assert!(
            !alerts.contains("snapshot"),
            "the job is no obstacle: {alerts}"
        );
        may_finish.store(true, SeqCst);
        sandbox.until_count(3, "ledger").await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_job_that_a_deploy_has_aborted_is_no_longer_in_its_first_run() {
    #[inbox_handler(consumer = "billing", timeout = "1h", mode = "stored")]
    async fn render(
        _: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        script.play(&id, tx).await?;
        std::future::pending().await
    }
    let (sandbox, script) = (Postgres::fresh(8).await, Script::default());
    sandbox.publish(order("job"));
    for runs in [1, 2] {
        let inbox = shortened(sandbox.inbox())
            .shutdown_timeout(INTERVAL)
            .state(script.clone());
        let running = inbox.register(render::handler()).start().await;
        eventually("the job runs", || async { script.runs("job") == runs }).await;
        if runs == 2 {
            until_explained(&sandbox, &["a shutdown aborted the handler"]).await;
        }
        running.stop().await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn it_gives_the_size_of_a_message_that_cannot_be_stored() {
        #[inbox_handler(consumer = "billing", mode = "stored")]
        async fn charge(_: OrderPlaced, _tx: &mut Tx<MySql>) -> Result<(), HandlerError> {
            Ok(())
        }
        let sandbox = MySql::fresh(8).await;
        let packet = sandbox
            .number("SELECT CAST(@@max_allowed_packet AS SIGNED)")
            .await;
        let millions = usize::try_from(packet).unwrap() / 1_000_000 + 1;
        let running = shortened(sandbox.inbox())
            .register(charge::handler())
            .start()
            .await;
        sandbox.publish(Envelope::new(vec![b' '; millions * 1_000_000]).id("large"));
        until_explained(
            &sandbox,
            &[r#"id "large""#, &format!("{millions},000,000 bytes")],
        )
        .await;
        running.stop().await;
    }
}
