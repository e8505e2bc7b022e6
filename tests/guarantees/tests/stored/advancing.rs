//! An ordering key is advanced in the transaction that leases its next message.

use inbox_guarantees::round_trips::RoundTrips;
use inbox_guarantees::tap::Tap;
use inbox_guarantees::{
    BuilderExt as _, Running, TestDatabase, eventually, on_each_database_tiered,
    on_each_server_tiered,
};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres};

use crate::fleet::{AUDIT, Fleet, HOUR, ORDERED, ids};

const IS_ADVANCED: &str = "status = 'done' AND claimed_at IS NULL AND done_at IS NOT NULL";

/// Ends a head like a process that crashes before it advances the key.
async fn end_and_crash<Db: TestDatabase>(fleet: &Fleet<Db>, id: &str) {
    let sql = format!(
        "UPDATE inbox_messages SET status = 'done', claimed_at = stored_at WHERE message_id = '{id}'"
    );
    fleet.sandbox.run(&sql).await;
}

/// Returns a pool whose round trips are recorded.
pub(crate) async fn tapped(fleet: &Fleet<Postgres>) -> (RoundTrips, PgPool, Tap) {
    let direct: PgConnectOptions = fleet.sandbox.url.parse().unwrap();
    let server = format!("{}:{}", direct.get_host(), direct.get_port());
    let trips = RoundTrips::default();
    let tap = trips.tap(server.parse().unwrap()).await;
    let pool = PgPool::connect_lazy_with(direct.port(tap.address().port()));
    (trips, pool, tap)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_is_advanced_and_leased_in_one_round_trip() {
    let fleet = Fleet::<Postgres>::new().await;
    let ids = ids(1, 20);
    fleet.store(ORDERED, &ids).await;
    let (trips, pool, _tap) = tapped(&fleet).await;
    let inbox = fleet.receiving(fleet.builder_on(pool, ORDERED));
    let running = inbox.poll_interval(HOUR).start().await;
    fleet.expect_in_order(&ids).await;
    running.stop().await;

    let rounds = trips.take().into_iter();
    let rounds = rounds.skip_while(|trip| !trip.says("order of billing"));
    let rounds = Vec::from_iter(rounds.filter(|trip| trip.says("EXECUTE inbox_lease")));
    assert_eq!(rounds.len(), ids.len());
    for round in rounds {
        assert!(round.says("EXECUTE inbox_advance"), "{round:?}");
    }
    assert_eq!(fleet.rows(IS_ADVANCED).await, 20);
}

/// Full polls read every dead index entry, so a slow one is followed by up to ten seconds of cheap polls.
mod slow_polls {
    use std::time::Duration;

    use super::*;

    /// Starts a worker for a key that cannot advance while `lock` is held. Its first poll takes half a second.
    ///
    /// Returns how many of its first 60 polls were full.
    async fn full_polls_behind(lock: &'static str) -> usize {
        let fleet = Fleet::<Postgres>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2"]).await;
        end_and_crash(&fleet, "a-1").await;
        let (trips, pool, _tap) = tapped(&fleet).await;
        let worker = fleet
            .receiving(fleet.builder_on(pool, ORDERED))
            .report_interval(None);
        let inbox = worker.build().await.unwrap();

        let mut holder = fleet.sandbox.pool.begin().await.unwrap();
        holder.execute(lock).await.unwrap();
        holder
            .execute("SAVEPOINT slow; LOCK inbox_messages")
            .await
            .unwrap();
        let running = Running::start(inbox);
        let waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation' \
                       AND query LIKE '%lanes.*%'";
        fleet.sandbox.until_count(1, waiting).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        holder.execute("ROLLBACK TO slow").await.unwrap();

        let polls = || {
            trips
                .seen()
                .into_iter()
                .filter(|trip| trip.says("AS has_stale"))
                .take(60)
        };
        eventually("60 polls", || async { polls().count() == 60 }).await;
        holder.rollback().await.unwrap();
        fleet.expect(&["a-2"]).await;
        running.stop().await;
        polls().filter(|poll| !poll.says(" 0 AS has_stale")).count()
    }

    /// The locked row keeps the head in the state that it has just after it finished.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_finished_head_does_not_make_every_poll_a_full_one() {
        let full =
            full_polls_behind("SELECT 1 FROM inbox_messages WHERE message_id = 'a-2' FOR UPDATE")
                .await;
        assert!(full < 60, "{full}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_that_met_a_lock_timeout_does_not_wait_for_the_next_full_poll() {
        let full = full_polls_behind(
            "SELECT 1 FROM inbox_locks WHERE name = 'order of billing' FOR UPDATE",
        )
        .await;
        assert!(full > 1, "{full}");
    }
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_that_is_advanced_late_gets_no_second_head() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ["a-1", "a-2", "a-3", "b-1", "b-2", "b-3"];
        fleet.store(ORDERED, &ids).await;
        end_and_crash(&fleet, "a-1").await;
        end_and_crash(&fleet, "b-1").await;
        fleet.lease_to_a_stranger("a-2", 3600).await;
        let reaper = fleet.worker(AUDIT).start().await;
        fleet.until_rows(2, IS_ADVANCED).await;
        reaper.stop().await;
        assert_eq!(fleet.rows("status = 'pending'").await, 1);

        let running = fleet.worker(ORDERED).start().await;
        fleet.expect_in_order(&["b-2", "b-3"]).await;
        running.stop().await;
    }
);

/// SQLite is excluded, because it has only one writer.
mod locked {
    use super::*;

    on_each_server_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_key_whose_next_row_is_locked_continues_afterward() {
            let fleet = Fleet::<Db>::new().await;
            fleet
                .store(ORDERED, &["a-1", "a-2", "a-3", "b-1", "b-2"])
                .await;
            end_and_crash(&fleet, "a-1").await;
            end_and_crash(&fleet, "b-1").await;
            let row = "SELECT id FROM inbox_messages WHERE message_id = 'a-2'";
            let row = fleet.sandbox.number(row).await;
            let mut holder = fleet.sandbox.pool.begin().await.unwrap();
            let lock = format!("SELECT 1 FROM inbox_messages WHERE id = {row} FOR UPDATE");
            holder.execute(AssertSqlSafe(lock)).await.unwrap();
            let running = fleet.worker(ORDERED).start().await;
            fleet.expect(&["b-2"]).await;
            holder.rollback().await.unwrap();
            fleet.expect_in_order(&["a-2", "a-3", "b-2"]).await;
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn heads_are_leased_but_not_advanced_while_the_consumers_lock_is_held() {
            let fleet = Fleet::<Db>::new().await;
            fleet.store(ORDERED, &["a-1", "a-2", "b-1"]).await;
            end_and_crash(&fleet, "a-1").await;
            // The reaper finds both, so one round advances `a` and leases `b`.
            fleet.lease_to_a_stranger("b-1", -1).await;
            let mut holder = fleet.sandbox.pool.begin().await.unwrap();
            let lock = "SELECT 1 FROM inbox_locks WHERE name = 'order of billing' FOR UPDATE";
            holder.execute(lock).await.unwrap();
            let running = fleet.worker(ORDERED).start().await;
            fleet.expect(&["b-1"]).await;
            assert_eq!(fleet.rows("status = 'waiting'").await, 1);
            holder.rollback().await.unwrap();
            fleet.expect(&["a-2", "b-1"]).await;
            running.stop().await;
        }
    );
}
