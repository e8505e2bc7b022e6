//! Format 2: the records of builds and positions, and a message that was kept for an absent consumer.

use std::time::Duration;

use inbox_guarantees::subscribers::{ids, numbered, ordered, subscriber};
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually, on_each_database_tiered};
use inbox_runtime::admin::Retirement;
use inbox_runtime::brokers::cron::Cron;
use inbox_runtime::migrate;

use super::load_rows;

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn builds_and_positions_of_format_2_stay_in_force() {
        let sandbox = Db::fresh(4).await;
        load_rows(&sandbox, &["0001_inbox", "0002_builds"], "format-2").await;
        migrate(&sandbox.pool).await.unwrap();
        let (audit, queue) = (ordered("audit", &[]), || sandbox.broker.queue("orders"));
        let old = sandbox.deploy(queue(), [audit]).await;
        sandbox.deliver(numbered(1, "Placed")).await;
        old.stop().await;
        let admin = sandbox.admin().await;
        assert_eq!(admin.count_kept(&Retirement::new("mail")).await.unwrap(), 2);
        let new = sandbox.deploy(queue(), [audit, ordered("mail", &[])]).await;
        sandbox.until_run_by("mail", &ids(0..2)).await;
        new.stop().await;

        // It fails if it finds no position.
        admin.accept_position("stream").await.unwrap();
        let schedule = sandbox.build_with(
            Cron::new("settle", "0 3 * * *"),
            [subscriber("settlement", &[])],
        );
        let running = schedule
            .retention(Duration::from_hours(4 * 24))
            .start()
            .await;
        eventually("the missed ticks have run", || async {
            sandbox.run_by("settlement").await.len() >= 3
        })
        .await;
        running.stop().await;
    }
);
