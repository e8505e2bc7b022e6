//! Every tick runs, from the first start of its schedule.

use std::time::{Duration, SystemTime};

use inbox_guarantees::subscribers::{let_days_pass, subscriber};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, accept_ids, bill, eventually,
    on_each_database,
};
use inbox_runtime::admin::Retirement;
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::testing::tick;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};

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
    async fn an_operator_runs_a_skipped_tick_once_and_a_run_now_replaces_no_tick() {
        let (sandbox, nightly) = (Db::fresh(4).await, Nightly::new(0));
        let handlers = [
            subscriber("billing", &[]),
            subscriber("audit", &[]).mode(inbox_runtime::__internal::Mode::Stored),
        ];
        let start = || {
            sandbox
                .build_with(nightly.cron(), handlers)
                .retention(2 * DAY)
                .fast_polls()
                .start()
        };
        let (running, admin) = (start().await, sandbox.admin().await);
        running.until_ready().await;
        let now = admin.run_schedule("billing", "settle", None).await.unwrap();
        let mut expected = vec![now.clone()];
        sandbox.until_run_by("billing", &expected).await;
        running.stop().await;

        // The retention reaches the last two of five ticks.
        let_days_pass(&sandbox, 5).await;
        let running = start().await;
        expected.extend(nightly.last(2));
        sandbox.until_run_by("billing", &expected).await;
        sandbox.until_run_by("audit", &nightly.last(2)).await;
        sandbox
            .run(&format!(
                "UPDATE inbox_consumers SET watermark = {}",
                Db::in_seconds(-86_400)
            ))
            .await;
        let run = async |consumer, at| {
            admin
                .run_schedule(consumer, "settle", Some(at))
                .await
                .map_err(|it| it.to_string())
        };
        let skipped = nightly.last(4).remove(0);
        for consumer in ["billing", "audit"] {
            assert_eq!(
                run(consumer, nightly.last - 3 * DAY).await.as_ref(),
                Ok(&skipped)
            );
        }
        expected.push(skipped);
        sandbox.until_run_by("billing", &expected).await;
        sandbox.until_run_by("audit", &expected[1..]).await;
        for (consumer, at, says) in [
            ("billing", nightly.last - 3 * DAY, "already run"),
            ("billing", nightly.last - DAY, "the purge may have"),
            (
                "billing",
                nightly.last - 3 * DAY + Duration::from_millis(1),
                "no tick then",
            ),
            ("billing", nightly.last - 9 * DAY, "no tick then"),
            ("billing", nightly.last + DAY, "was not skipped"),
            ("mail", nightly.last, "has none"),
        ] {
            let refusal = run(consumer, at).await.unwrap_err();
            assert!(refusal.contains(says), "{refusal}");
        }
        running.stop().await;
        assert_eq!(sandbox.run_by("billing").await, expected);
        let schedules = admin.schedules().await.unwrap();
        let skipped = [schedules[0].first_skipped, schedules[0].last_skipped];
        assert_eq!(skipped, [4, 2].map(|days| Some(nightly.last - days * DAY)));
        assert!(
            schedules
                .iter()
                .map(|it| (&*it.consumer, it.last_tick))
                .eq(["audit", "billing"].map(|it| (it, Some(nightly.last))))
        );
        assert_eq!(
            sandbox
                .count(&format!(
                    "inbox_audit WHERE action LIKE 'run schedule%' AND result LIKE '%{now}%'"
                ))
                .await,
            1
        );
    }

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
    async fn each_consumer_has_only_the_ticks_since_it_was_added_or_retired() {
        let (sandbox, nightly) = (Db::fresh(4).await, Nightly::new(0));
        let [billing, retired, added] =
            ["billing", "retired", "added"].map(|it| subscriber(it, &[]));
        sandbox
            .deploy(nightly.cron(), [billing, retired])
            .await
            .stop()
            .await;
        let_days_pass(&sandbox, 3).await;
        claim(&sandbox, "retired", &nightly.last(4)[0]).await;
        sandbox
            .admin()
            .await
            .retire(&Retirement::new("retired"))
            .await
            .unwrap();
        let running = sandbox
            .deploy(nightly.cron(), [retired, added, billing])
            .await;
        sandbox.until_run_by("billing", &nightly.last(3)).await;
        running.stop().await;
        assert_eq!(sandbox.ledger_total().await, 3);
    }

    #[inbox_handler(consumer = "old")]
    async fn settle(_: Tick, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        let fee = OrderPlaced {
            account: "acc-1".into(),
            amount: 1,
        };
        bill!(Db, fee, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "new")]
    async fn renamed(tick: Tick, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        settle(tick, tx, id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rename_and_its_rollback_run_each_tick_once() {
        let sandbox = Db::fresh(4).await;
        let builder = || sandbox.build_with(Cron::new("settle", "* * * * * *"), []);
        let run = async |builder: InboxBuilder<Db>| {
            let (before, running) = (sandbox.ledger_total().await, builder.start().await);
            eventually("two ticks have run", || async {
                sandbox.ledger_total().await >= before + 2
            })
            .await;
            running.stop().await;
        };
        run(builder().register(settle::handler())).await;
        let refused = builder()
            .register(renamed::handler())
            .build()
            .await
            .unwrap_err();
        accept_ids(&sandbox.admin().await, &refused).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        run(builder().register(renamed::handler())).await;
        run(builder().register(settle::handler())).await;
        let second = |id: &String| {
            id.split(':')
                .nth(2)
                .map_or(0, |it| it[..2].parse::<u8>().unwrap())
        };
        let ticks = sandbox.ledger().await;
        assert!(
            ticks.is_sorted_by(|one, next| (second(one) + 1) % 60 == second(next)),
            "{ticks:?}"
        );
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
