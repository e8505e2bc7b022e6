//! While a backup holds an old snapshot, new messages do not pay for the finished ones.

use inbox_guarantees::{BuilderExt as _, order};
use inbox_runtime::__internal::Mode;
use inbox_runtime::Place;
use sqlx::{Executor as _, MySql, MySqlConnection, PgConnection, Postgres};

use super::growth::{LARGE, Metered, SMALL, assert_flat, insert, named, without_periodic_work};

trait Versioned: Metered {
    /// Updates the statistics of the messages table for the last time.
    const FREEZE_STATISTICS: &str;

    async fn hold_snapshot(conn: &mut Self::Connection);
}

impl Versioned for Postgres {
    const FREEZE_STATISTICS: &str =
        "ALTER TABLE inbox_messages SET (autovacuum_enabled = off); ANALYZE inbox_messages";

    async fn hold_snapshot(conn: &mut PgConnection) {
        let begin =
            "SET application_name = snapshot; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
        conn.execute(begin).await.unwrap();
    }
}

impl Versioned for MySql {
    const FREEZE_STATISTICS: &str = "ANALYZE TABLE inbox_messages";

    async fn hold_snapshot(conn: &mut MySqlConnection) {
        let begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT";
        conn.execute(begin).await.unwrap();
    }
}

/// Returns the pages that 20 more messages of one key read, after `finished` others while a snapshot is open.
async fn pages_beside_a_snapshot<Db: Versioned>(finished: u64, is_analyzed: bool) -> i64 {
    let (sandbox, _server) = Db::metered().await;
    // Either way the statistics are stale: the planner knows only an empty table, or only waiting rows.
    sandbox.run(Db::FREEZE_STATISTICS).await;
    let mut snapshot = sandbox.lazy_pool(1).acquire().await.unwrap().detach();
    Db::hold_snapshot(&mut snapshot).await;
    // The start of an inbox reads the other indexes from their beginnings, so these rows leave no entry in them.
    let waiting = "inbox_messages (message_id, consumer_name, source, headers, payload, status, ordering_key, is_retry)
         SELECT n, 'billing', 'orders', '', '', 'waiting', 'key', 0";
    insert(&sandbox, &[waiting], 0, finished).await;
    if is_analyzed {
        sandbox.run(Db::FREEZE_STATISTICS).await;
    }
    let done = format!("status = 'done', done_at = {}", Db::in_seconds(0));
    for change in ["status = 'processing'", &done] {
        sandbox
            .run(&format!("UPDATE inbox_messages SET {change}"))
            .await;
    }

    let pages = Db::reads(&sandbox, async |pool| {
        let mut handler = named::<Db>("billing");
        handler.0 = handler
            .0
            .mode(Mode::Stored)
            .order_by(const { &Place::header("key") });
        let running = without_periodic_work(sandbox.inbox_on(pool).register(handler))
            .start()
            .await;
        for n in 1..=20 {
            sandbox
                .deliver(
                    order(&format!("m-{n}"))
                        .message_type("billing")
                        .header("key", "key"),
                )
                .await;
            sandbox.until_count(n, "inbox_processed_messages").await;
        }
        running.stop().await;
    })
    .await;
    assert_eq!(
        sandbox
            .count("inbox_messages WHERE ordering_key IS NULL OR ordering_key <> 'key'")
            .await,
        0
    );
    pages
}

#[tokio::test]
async fn a_key_with_a_long_history_reads_no_more_beside_an_old_snapshot() {
    for is_analyzed in [false, true] {
        let small = pages_beside_a_snapshot::<Postgres>(SMALL, is_analyzed).await;
        let large = pages_beside_a_snapshot::<Postgres>(LARGE, is_analyzed).await;
        assert_flat::<Postgres>("messages with a key", small, large);
    }
}

/// InnoDB cannot skip old index entries. A plain scan passes hundreds with each page, but a locking one reads the
/// row of each.
#[tokio::test]
async fn leases_on_mysql_do_not_read_the_finished_rows_beside_an_old_snapshot() {
    let pages = pages_beside_a_snapshot::<MySql>(LARGE, true).await;
    assert!(pages.unsigned_abs() < 4 * LARGE, "{pages} pages were read");
}
