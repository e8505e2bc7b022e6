//! Every tick runs, from the first start of its schedule.

use std::time::{Duration, SystemTime};

use inbox_guarantees::subscribers::{let_days_pass, subscriber};
use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase, eventually, on_each_database};
use inbox_runtime::brokers::cron::Cron;
use inbox_runtime::testing::tick;

const DAY: Duration = Duration::from_hours(24);

/// A daily schedule whose ticks are about twelve hours from now, so that none falls into a test.
struct Nightly {
    hour: u64,
    last: SystemTime,
}

impl Nightly {
    fn new(shift: u64) -> Self {
        let hours = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 - 12 - shift;
        Self {
            hour: hours % 24,
            last: SystemTime::UNIX_EPOCH + Duration::from_hours(hours),
        }
    }

    fn cron(&self) -> Cron {
        Cron::new("settle", format!("0 {} * * *", self.hour))
    }

    /// Returns the ids of the last ticks, oldest first.
    fn last(&self, count: u32) -> Vec<String> {
        let id = |age| tick("settle", self.last - age * DAY).id.unwrap();
        (0..count).rev().map(id).collect()
    }
}

async fn claim<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str, id: &str) {
    let insert = "INSERT INTO inbox_processed_messages (message_id, consumer_name)";
    sandbox
        .run(&format!("{insert} VALUES ('{id}', '{consumer}')"))
        .await;
}

/// Runs a schedule for long enough to send its due ticks.
async fn run_briefly<Db: TestDatabase>(sandbox: &Sandbox<Db>, cron: Cron) {
    let running = sandbox.deploy(cron, [subscriber("billing", &[])]).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    running.stop().await;
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_schedule_runs_no_earlier_tick_and_every_later_one() {
        let (sandbox, nightly) = (Db::fresh(4).await, Nightly::new(0));
        run_briefly(&sandbox, nightly.cron().catch_up(2 * DAY)).await;
        assert_eq!(sandbox.ledger_total().await, 0);

        let_days_pass(&sandbox, 3).await;
        let running = sandbox
            .deploy(nightly.cron(), [subscriber("billing", &[])])
            .await;
        sandbox.until_run_by("billing", &nightly.last(3)).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ticks_resume_for_the_consumer_furthest_behind_within_the_retention() {
        let (sandbox, nightly) = (Db::fresh(4).await, Nightly::new(0));
        let handlers = [subscriber("billing", &[]), subscriber("audit", &[])];
        let builder = || {
            sandbox
                .build_with(nightly.cron(), handlers)
                .retention(5 * DAY)
        };
        // The last release leaves claims, and no record of its schedules.
        builder().build().await.unwrap();
        claim(&sandbox, "audit", &nightly.last(30)[0]).await;
        for id in &nightly.last(5)[..3] {
            claim(&sandbox, "billing", id).await;
        }
        let running = builder().start().await;
        sandbox.until_run_by("audit", &nightly.last(5)).await;
        sandbox.until_run_by("billing", &nightly.last(2)).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_changed_schedule_begins_at_its_start_unless_its_deploy_has_failed() {
        let (sandbox, nightly, changed) = (Db::fresh(4).await, Nightly::new(0), Nightly::new(1));
        run_briefly(&sandbox, nightly.cron()).await;
        for other in [
            changed.cron(),
            changed.cron().time_zone("Etc/GMT+1"),
            nightly.cron(),
        ] {
            let_days_pass(&sandbox, 3).await;
            run_briefly(&sandbox, other).await;
        }
        assert_eq!(sandbox.ledger().await, [""; 0]);

        let running = sandbox
            .deploy(nightly.cron(), [subscriber("billing", &[])])
            .await;
        run_briefly(&sandbox, changed.cron()).await;
        running.stop().await;
        let_days_pass(&sandbox, 3).await;
        let running = sandbox
            .deploy(
                nightly.cron().catch_up(2 * DAY),
                [subscriber("billing", &[])],
            )
            .await;
        sandbox.until_run_by("billing", &nightly.last(2)).await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ticks_wait_for_a_consumer_that_was_rolled_back() {
        let (sandbox, every_second) = (Db::fresh(4).await, || Cron::new("settle", "* * * * * *"));
        let both = [subscriber("billing", &[]), subscriber("audit", &[])];
        sandbox.deploy(every_second(), both).await.stop().await;
        let old = sandbox.deploy(every_second(), [both[0]]).await;
        let has_rows = || async {
            sandbox
                .count("inbox_messages WHERE consumer_name = 'audit'")
                .await
                >= 2
        };
        eventually("ticks are kept", has_rows).await;
        old.stop().await;
        let (ticks, new) = (
            sandbox.run_by("billing").await,
            sandbox.deploy(every_second(), both).await,
        );
        eventually("the ticks have run", || async {
            sandbox.run_by("audit").await.len() > ticks.len()
        })
        .await;
        new.stop().await;
        assert_eq!(sandbox.run_by("audit").await[..ticks.len()], ticks);
    }
);
