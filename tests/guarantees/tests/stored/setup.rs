//! `build()` rejects invalid configurations of stored mode, and the configurations that it accepts work.

use inbox_guarantees::{
    BuilderExt as _, TestDatabase, environment, on_each_database_tiered, workers,
};
use inbox_runtime::InboxBuilder;
use sqlx::postgres::PgConnectOptions;
use sqlx::{MySql, PgPool, Postgres, Sqlite};

use crate::fleet::{Fleet, ORDERED, SECOND, STORED, ids};

async fn assert_refused<Db: TestDatabase>(inbox: InboxBuilder<Db>, words: &[&str]) {
    let refusal = inbox.build().await.unwrap_err();
    let [problem] = refusal.problems() else {
        panic!("not one problem: {refusal}");
    };
    assert!(words.iter().all(|word| problem.contains(word)), "{problem}");
}

fn behind_pgbouncer(fleet: &Fleet<Postgres>) -> InboxBuilder<Postgres> {
    let direct = fleet.sandbox.pool.connect_options();
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pooler = pooler.database(direct.get_database().unwrap());
    let pool = PgPool::connect_lazy_with(pooler);
    let inbox = fleet.builder_on(pool, ORDERED);
    fleet.receiving(inbox).behind_transaction_pooler()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_under_a_second_is_rejected() {
    let fleet = Fleet::<Sqlite>::new().await;
    let inbox = fleet.inbox(STORED).lease(SECOND * 999 / 1000);
    assert_refused(inbox, &["lease", "999"]).await;
    fleet.inbox(STORED).lease(SECOND).build().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn listening_is_rejected_on_mysql_and_sqlite_and_behind_a_pooler() {
    let words = ["listen_notify", "PostgreSQL"];
    let fleet = Fleet::<MySql>::new().await;
    assert_refused(fleet.inbox(STORED).listen_notify(), &words).await;
    let fleet = Fleet::<Sqlite>::new().await;
    assert_refused(fleet.inbox(STORED).listen_notify(), &words).await;
    let fleet = Fleet::new().await;
    let inbox = behind_pgbouncer(&fleet);
    assert_refused(inbox.listen_notify(), &["listen_notify", "pooler"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_behind_a_pooler_stores_retries_reaps_and_keeps_the_order() {
    let fleet = Fleet::new().await;
    let ids = ids(6, 8);
    fleet.store(ORDERED, &ids[..1]).await;
    fleet.lease_to_a_stranger(&ids[0], -1).await;
    fleet
        .clerk
        .fail(|run| (run.id.ends_with("-3") && run.attempt == 1).then(|| "not yet".into()));
    let running = behind_pgbouncer(&fleet).start().await;
    let monitor = running.monitor();
    fleet.deliver(&ids).await;
    fleet.expect_in_order(&ids).await;
    running.stop().await;
    assert_eq!(monitor.total().infrastructure, 0);
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn the_pool_needs_three_more_connections_than_workers_and_gets_them_back_clean() {
        let fleet = Fleet::<Db>::new().await;
        let (ids, workers) = (ids(10, 3), workers::<Db>(2));
        let needed = u32::try_from(workers).unwrap() + 3;
        let on = |pool| {
            fleet
                .receiving(fleet.builder_on(pool, ORDERED))
                .concurrency(workers)
        };
        assert_refused(
            on(fleet.sandbox.another_pool(needed - 1).await),
            &["pool", &needed.to_string()],
        )
        .await;

        let pool = fleet.sandbox.another_pool(needed).await;
        let running = on(pool.clone()).start().await;
        fleet.publish(&ids);
        fleet.expect_in_order(&ids).await;
        running.stop().await;
        Db::assert_clean(&pool).await;
    }
);
