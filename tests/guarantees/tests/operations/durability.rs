//! Standby durability is refused where it cannot work.

use inbox_guarantees::TestDatabase;
use inbox_runtime::Inbox;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::Durability;
use sqlx::postgres::PgConnectOptions;
use sqlx::{MySql, PgPool, Pool, Postgres, Sqlite};

async fn assert_refused<Db: TestDatabase>(pool: &Pool<Db>, durability: Durability, remedy: &str) {
    let builder = Inbox::builder(pool.clone()).relay(MemoryBroker::new());
    let refused = builder.durability(durability).build().await.unwrap_err();
    assert!(refused.to_string().contains(remedy), "{refused}");
}

#[tokio::test]
async fn standby_durability_is_refused_on_mysql() {
    let sandbox = MySql::fresh(3).await;
    assert_refused(
        &sandbox.pool,
        Durability::standbys(1),
        "requires PostgreSQL",
    )
    .await;
}

#[tokio::test]
async fn standby_durability_is_refused_on_sqlite() {
    let sandbox = Sqlite::fresh(3).await;
    assert_refused(
        &sandbox.pool,
        Durability::named_standbys(["a"]),
        "requires PostgreSQL",
    )
    .await;
}

#[tokio::test]
async fn standby_durability_is_refused_without_any_standby_to_wait_for() {
    let sandbox = Postgres::fresh(3).await;
    for durability in [Durability::standbys(0), Durability::named_standbys([""; 0])] {
        assert_refused(&sandbox.pool, durability, "at least one standby").await;
    }
}

#[tokio::test]
async fn a_role_that_cannot_see_the_standbys_is_told_what_to_grant() {
    let sandbox = Postgres::fresh(3).await;
    let role = sandbox.role().await;
    let grant = format!("GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}");
    sandbox.run(&grant).await;
    let options = PgConnectOptions::clone(&sandbox.pool.connect_options());
    let pool = PgPool::connect_lazy_with(options.options([("role", &role)]));
    let remedy = format!("GRANT pg_read_all_stats TO {role}");
    assert_refused(&pool, Durability::standbys(1), &remedy).await;
}
