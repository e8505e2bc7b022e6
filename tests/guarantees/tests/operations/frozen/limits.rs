//! Format 3: the keys of a rate limit with their queues and holds, and a schedule's skipped ticks.
//!
//! The limit `provider` allows each key a call an hour. `1@a` has just made one, so `2@a` and `3@a` are queued. The
//! service refused the call of `busy@b`, and asked for a wait of an hour.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use inbox_guarantees::subscribers::subscriber;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
};
use inbox_runtime::brokers::cron::Cron;
use inbox_runtime::config::{Rate, Retention};
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler, migrate};

use super::load_rows;

const MIGRATIONS: [&str; 3] = ["0001_inbox", "0002_builds", "0003_limits"];

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(calls): State<Arc<Mutex<Vec<String>>>>,
    ) -> Result<(), HandlerError> {
        let call = |_| async {
            calls.lock().unwrap().push(id.as_str().to_owned());
            Ok::<_, HandlerError>(())
        };
        let shop = id.as_str().rsplit('@').next().unwrap();
        steps
            .limited("provider")
            .key(shop)
            .run("call", call)
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_queues_and_holds_of_format_3_stay_in_force() {
        let (sandbox, calls) = (Db::fresh(10).await, Arc::<Mutex<Vec<String>>>::default());
        let recorded = load_rows(&sandbox, &MIGRATIONS, "format-3").await;
        // The waits must still be ahead.
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let age = (i128::from(now) - i128::from(recorded)) * 1_000_000;
        let later = |columns: &[&str]| {
            Vec::from_iter(columns.iter().map(|it| format!("{it} = {it} + {age}"))).join(", ")
        };
        let (due, due_at) = (Db::in_seconds(3600), (now + 3600) * 1_000_000);
        for update in [
            format!(
                "inbox_limits SET {}",
                later(&["written_at", "turn_after", "held_until", "expires_at"])
            ),
            format!(
                "inbox_limit_waits SET {}, due_at = {due_at}",
                later(&["written_at"])
            ),
            format!("inbox_messages SET next_attempt_at = {due}"),
        ] {
            sandbox.run(&format!("UPDATE {update}")).await;
        }
        migrate(&sandbox.pool).await.unwrap();

        let inbox = sandbox
            .inbox()
            .rate_limit("provider", Rate::per_second(20))
            .register(charge::handler());
        let inbox = inbox
            .state(Arc::clone(&calls))
            .retention(Retention::default().purge(None));
        let (running, admin) = (inbox.fast_polls().start().await, sandbox.admin().await);
        sandbox.until_count(2, "ledger").await;
        calls.lock().unwrap().sort();
        assert_eq!(*calls.lock().unwrap(), ["2@a", "3@a"]);
        admin.end_hold("provider", Some("b")).await.unwrap();
        sandbox.until_count(3, "ledger").await;
        running.stop().await;
        assert_eq!(*calls.lock().unwrap(), ["2@a", "3@a", "busy@b"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_skipped_tick_of_format_3_can_still_be_run() {
        let sandbox = Db::fresh(10).await;
        load_rows(&sandbox, &MIGRATIONS, "format-3").await;
        migrate(&sandbox.pool).await.unwrap();
        // 2027-01-07 at 03:00 UTC.
        let skipped = SystemTime::UNIX_EPOCH + Duration::from_secs(1_799_290_800);
        let id = sandbox
            .admin()
            .await
            .run_schedule("settlement", "settle", Some(skipped))
            .await
            .unwrap();
        let running = sandbox
            .build_with(
                Cron::new("settle", "0 3 * * *"),
                [subscriber("settlement", &[])],
            )
            .retention(Retention::default().purge(None))
            .start()
            .await;
        eventually("the tick has run", || async {
            sandbox.run_by("settlement").await.contains(&id)
        })
        .await;
        running.stop().await;
    }
);
