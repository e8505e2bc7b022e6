//! A lease lasts as long as its handler runs, and a worker that has lost it changes nothing.

use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, Running, TestDatabase, on_each_database, on_each_server};
use inbox_runtime::__internal::Isolation;
use inbox_runtime::HandlerError;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::testing::FailPoint;
use sqlx::{Database as _, Postgres};
use tokio::time::sleep;

use crate::fleet::{Fleet, Gate, HOUR, ORDERED, SECOND, STORED, ids, several_polls};

const LEASE: Duration = Duration::from_secs(2);

/// Waits long enough for a lease to expire and for the reaper to find it.
async fn outlast_the_lease() {
    sleep(2 * LEASE).await;
}

async fn assert_left_to_the_stranger<Db: TestDatabase>(fleet: &Fleet<Db>, id: &str) {
    assert_eq!(fleet.sandbox.ledger_total().await, 0, "{id}");
    assert_eq!(fleet.sandbox.claims_total().await, 0, "{id}");
    assert_eq!(fleet.sandbox.attempts(id).await, 0, "{id}");
    assert_eq!(fleet.sandbox.dead_letters().await, [""; 0], "{id}");
    let untouched = format!(
        "message_id = '{id}' AND status = 'processing' AND claim_token = 'strange' AND next_attempt_at > {}",
        Db::in_seconds(3000)
    );
    assert_eq!(fleet.rows(&untouched).await, 1, "{id}");
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_outlives_its_lease_and_the_brokers_window_also_during_a_shutdown() {
        let fleet = Fleet::<Db>::new().await;
        let hold = fleet.clerk.hold(|_| true);
        let short_deadline = fleet
            .sandbox
            .broker
            .queue("orders")
            .with_capabilities(Capabilities::new().settle_window(HOUR / 30));
        let running = fleet
            .builder(STORED)
            .source("orders", short_deadline)
            .lease(LEASE)
            .shutdown_timeout(HOUR)
            .start()
            .await;
        let rival = fleet.worker(STORED).lease(LEASE).build().await.unwrap();
        fleet.deliver(&["a-1"]).await;
        hold.until_it_has(1).await;
        let rival = Running::start(rival);
        let leased = "claimed_at IS NOT NULL AND claimed_by IS NOT NULL AND claim_token IS NOT NULL AND lost_leases = 0";
        outlast_the_lease().await;
        assert_eq!(fleet.rows(leased).await, 1);
        let stopping = tokio::spawn(running.stop());
        outlast_the_lease().await;
        assert_eq!(fleet.rows(leased).await, 1, "during the shutdown");
        drop(hold);
        stopping.await.unwrap();
        fleet.expect(&["a-1"]).await;
        assert_eq!(fleet.clerk.attempts("a-1"), [1]);
        rival.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shutdown_releases_interrupted_messages_without_counting_an_attempt() {
        let fleet = Fleet::<Db>::new().await;
        let ids = ids(6, 2);
        fleet.store(ORDERED, &ids).await;
        let hold = fleet.clerk.hold(|_| true);
        let running = fleet
            .worker(ORDERED)
            .shutdown_timeout(Duration::ZERO)
            .start()
            .await;
        hold.until_it_has(1).await;
        running.stop().await;
        assert_eq!(fleet.rows("claimed_at IS NOT NULL").await, 0);
        drop(hold);
        let running = fleet.worker(ORDERED).start().await;
        fleet.expect_in_order(&ids).await;
        assert!(fleet.clerk.runs().iter().all(|run| run.attempt == 1));
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_that_is_stolen_before_the_claim_leaves_no_effect() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2"]).await;
        let gate = Gate::default();
        let running = fleet
            .worker(ORDERED)
            .on_fail_point(gate.at(FailPoint::BeforeClaim))
            .start()
            .await;
        gate.until_reached().await;
        fleet.lease_to_a_stranger("a-1", 3600).await;
        drop(gate);
        several_polls().await;
        running.stop().await;
        assert_left_to_the_stranger(&fleet, "a-1").await;
    }
);

/// SQLite is excluded, because a running handler blocks all other writers.
mod beside_a_handler {
    use super::*;

    on_each_server!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_worker_that_lost_its_lease_leaves_no_effect_attempt_or_dead_letter() {
            let fleet = Fleet::on(Db::fresh(3).await.without_snapshot_isolation());
            fleet.clerk.fail(|run| match run.id.as_str() {
                "fails" => Some("not yet".into()),
                "rejects" => Some(HandlerError::reject("not for us")),
                _ => None,
            });
            let ids = ["books", "fails", "rejects"];
            for id in ids {
                let hold = fleet.clerk.hold(|_| true);
                let running = fleet.inbox(ORDERED).start().await;
                fleet.deliver(&[id]).await;
                hold.until_it_has(1).await;
                fleet.lease_to_a_stranger(id, 3600).await;
                drop(hold);
                several_polls().await;
                running.stop().await;
                assert_left_to_the_stranger(&fleet, id).await;
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_worker_does_not_renew_a_lease_that_it_has_lost() {
            let fleet = Fleet::on(Db::fresh(3).await.without_snapshot_isolation());
            let hold = fleet.clerk.hold(|_| true);
            let _running = fleet.inbox(STORED).lease(LEASE).start().await;
            fleet.deliver(&["kept", "lost"]).await;
            hold.until_it_has(2).await;
            fleet.lease_to_a_stranger("lost", 3600).await;
            // One statement renews all leases of a process.
            let long_ago = Db::in_seconds(-3600);
            fleet
                .sandbox
                .run(&format!(
                    "UPDATE inbox_messages SET claimed_at = {long_ago} WHERE message_id = 'kept'"
                ))
                .await;
            fleet
                .until_rows(
                    1,
                    &format!("message_id = 'kept' AND claimed_at > {long_ago}"),
                )
                .await;
            assert_left_to_the_stranger(&fleet, "lost").await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_message_takes_effect_once_if_its_lease_expires_while_the_handler_runs() {
            let fleet = Fleet::on(Db::fresh(3).await.without_snapshot_isolation());
            let hold = fleet.clerk.hold(|_| true);
            let loser = fleet.inbox(ORDERED).start().await;
            fleet.deliver(&["a-1", "a-2"]).await;
            hold.until_it_has(1).await;
            fleet.lease_to_a_stranger("a-1", -1).await;
            let winner = fleet.worker(ORDERED).lease(SECOND).start().await;
            fleet
                .until_rows(1, "status = 'processing' AND lost_leases > 0")
                .await;
            drop(hold);
            fleet.expect_in_order(&["a-1", "a-2"]).await;
            assert!(
                fleet.clerk.runs_of("a-1").len() > 1,
                "the effect is the loser's"
            );
            tokio::join!(loser.stop(), winner.stop());
        }

        /// A renewal changes the row after the handler's snapshot was taken.
        #[tokio::test(flavor = "multi_thread")]
        async fn neither_renewals_nor_receipts_conflict_with_handlers_at_a_stricter_isolation() {
            let at = async |isolation| {
                let fleet = Fleet::<Db>::new().await;
                let ids = ids(3, 1);
                let hold = fleet.clerk.hold(|_| true);
                let running = fleet
                    .inbox(ORDERED.isolation(isolation))
                    .lease(LEASE)
                    .start()
                    .await;
                fleet.deliver(&ids).await;
                hold.until_it_has(3).await;
                fleet.deliver(&["c0-2"]).await;
                outlast_the_lease().await;
                drop(hold);
                fleet
                    .expect_in_order(&["c0-1", "c0-2", "c1-1", "c2-1"])
                    .await;
                // There, overlapping handlers conflict on `inbox_attempts` in either mode, and only one succeeds.
                let is_one_at_a_time =
                    Db::NAME == Postgres::NAME && isolation == Isolation::Serializable;
                let ran_once = ids
                    .iter()
                    .filter(|id| fleet.clerk.attempts(id) == [1])
                    .count();
                assert!(
                    ran_once >= if is_one_at_a_time { 1 } else { 3 },
                    "{ran_once} ran once at {isolation:?}"
                );
                running.stop().await;
            };
            tokio::join!(at(Isolation::RepeatableRead), at(Isolation::Serializable));
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn slow_work_spreads_over_all_workers_of_two_processes() {
            let fleet = Fleet::<Db>::new().await;
            let ids = ids(4, 1);
            fleet.store(ORDERED, &ids).await;
            let hold = fleet.clerk.hold(|_| true);
            let one = fleet.worker(ORDERED).concurrency(2).start().await;
            hold.until_it_has(2).await;
            let other = fleet.worker(ORDERED).concurrency(2).start().await;
            hold.until_it_has(4).await;
            drop(hold);
            fleet.expect(&ids).await;
            tokio::join!(one.stop(), other.stop());
        }
    );
}

#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_whose_commit_is_cut_is_released_without_waiting_for_its_end() {
    use inbox_guarantees::proxy::{AtCommit, Proxied as _};

    let fleet = Fleet::<Postgres>::new().await;
    let (proxy, options) = Postgres::proxy_to(&fleet.sandbox).await;
    let worker = fleet.builder_on(sqlx::PgPool::connect_lazy_with(options), STORED);
    let worker = worker
        .source("orders", inbox_runtime::SourceConfig::without_broker())
        .build()
        .await
        .unwrap();
    fleet.store(STORED, &["a-1"]).await;
    proxy.at_commits(&[AtCommit::CutAfter]);
    let running = Running::start(worker);
    fleet.expect(&["a-1"]).await;
    assert_eq!((proxy.struck(), fleet.clerk.attempts("a-1")), (1, vec![1]));
    running.stop().await;
}
