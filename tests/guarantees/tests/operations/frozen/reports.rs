//! The reports `history` and `purge`, and a process's last error with the id of its message.
//!
//! `billing` processed two messages in its first quarter of an hour, and later rejected `rejected-1` of the tenant
//! `acme`. The purge of `shipping` has a bookmark among the many steps of a dead letter that is gone now. The step of
//! `before-1` has expired before that bookmark, and the step of `after-1` after it.

use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase, on_each_database_tiered};
use inbox_runtime::admin::Period;
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::{HandlerError, Tx, inbox_handler, migrate};

use super::load_frozen_rows;

/// The start of the first step of the history, in seconds since 1970. The second one is still open.
const FIRST_STEP: u64 = 1_736_208_000;
const STEP: u64 = 15 * 60;

on_each_database_tiered!(
    #[inbox_handler(consumer = "audit")]
    async fn audit(_: OrderPlaced, _: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_history_and_the_purge_continue_after_an_upgrade() {
        let sandbox = &Db::fresh(10).await;
        load_frozen_rows(sandbox, "reports").await;
        // The history covers only a day, and the status only the processes of the last hour.
        let start = (UNIX_EPOCH.elapsed().unwrap().as_secs() / STEP - 8) * STEP;
        for (old, new) in [(FIRST_STEP, start), (FIRST_STEP + STEP, start + STEP)] {
            let [name, report] =
                ["name", "report"].map(|it| format!("{it} = REPLACE({it}, '{old}', '{new}')"));
            sandbox
                .run(&format!("UPDATE inbox_reports SET {name}, {report}"))
                .await;
        }
        let now = Db::in_seconds(0);
        let refresh = format!("UPDATE inbox_reports SET written_at = {now} WHERE kind = 'process'");
        sandbox.run(&refresh).await;
        migrate(&sandbox.pool).await.unwrap();

        let admin = sandbox.admin().await;
        let first = &admin.history("billing", Period::Day).await.unwrap().points[0];
        assert_eq!(first.time, UNIX_EPOCH + Duration::from_secs(start));
        assert_eq!(first.counts.processed, 2);
        let status = admin.status().await.unwrap();
        let error = status.consumers["billing"].last_error.as_ref().unwrap();
        assert_eq!(error.message_id.as_deref(), Some("rejected-1"));
        assert_eq!(error.tenant.as_deref(), Some("acme"));

        // Only a purge with the same interval shares the bookmark.
        let purge = PurgePolicy::default().interval(Duration::from_secs(1));
        let builder = sandbox.inbox().retention(Retention::default().purge(purge));
        assert_eq!(sandbox.count("inbox_steps").await, 2);
        let running = builder.register(audit::handler()).start().await;
        sandbox.until_count(0, "inbox_steps").await;
        running.stop().await;
    }
);
