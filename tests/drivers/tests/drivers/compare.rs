//! Runs a scenario on a direct and on a lent connection.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{State, Tx, inbox_handler};
use sqlx09::{AssertSqlSafe, Connection as _, PgConnection, PgPool, Postgres};

const SCHEMA: &str = "
    CREATE TYPE mood AS ENUM ('sad', 'happy');
    CREATE TYPE pair AS (name text, mood mood);
    CREATE DOMAIN positive AS int CHECK (VALUE > 0);
    CREATE TYPE span AS RANGE (SUBTYPE = float8);
    CREATE TABLE items (id bigint PRIMARY KEY, name text NOT NULL, tags text[], mood mood)";

/// Each fails with different fields.
pub const FAILING: [&str; 7] = [
    "INSERT INTO items VALUES (99, 'a'), (99, 'b')",
    "INSERT INTO items VALUES (99, NULL)",
    "SELECT (-1)::positive",
    "SELECT nmae FROM items",
    "SELECT 1 +",
    "DO $$ BEGIN RAISE 'no' USING DETAIL = 'never', HINT = 'stop', ERRCODE = 'P1234'; END $$",
    "DO $$ BEGIN EXECUTE 'SELECT missing'; END $$",
];

/// More rows than a socket holds.
pub const MANY_ROWS: &str =
    "SELECT n::bigint AS n, repeat('x', 200) FROM generate_series(1, 10000) AS n";

/// What a scenario has seen.
#[derive(Default, Clone)]
pub struct Seen(Arc<Mutex<Vec<String>>>);

impl Seen {
    #[track_caller]
    pub fn add(&self, value: impl Debug) {
        let line = std::panic::Location::caller().line();
        self.0
            .lock()
            .unwrap()
            .push(format!("line {line}: {value:?}"));
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

type Scenario = Arc<dyn Fn(String) -> BoxFuture<'static, Result> + Send + Sync>;

#[inbox_handler(consumer = "billing")]
async fn run(_message: (), tx: &mut Tx<Postgres>, State(scenario): State<Scenario>) -> Result {
    lend(tx, |url| scenario(url)).await
}

/// Starts an inbox whose handler lends its transaction to `scenario`.
pub async fn lending_inbox<F>(
    pool: &PgPool,
    scenario: impl Fn(String) -> F + Send + Sync + 'static,
) -> TestInbox<'static, Postgres>
where
    F: Future<Output = Result> + Send + 'static,
{
    let scenario: Scenario = Arc::new(move |url| Box::pin(scenario(url)));
    TestInbox::start(pool, move |inbox| {
        let inbox = inbox.source("orders", MemoryBroker::new().queue("orders"));
        inbox.state(Arc::clone(&scenario)).register(run::handler())
    })
    .await
}

/// Replaces the database with this name, and returns its URL.
pub async fn new_database(name: &str) -> String {
    let variable = |name| std::env::var(name).expect("run `tests/drivers/run`");
    let (name, mut admin) = (
        format!("drivers_{name}"),
        PgConnection::connect(&variable("POSTGRES_ADMIN_URL"))
            .await
            .unwrap(),
    );
    for sql in [
        format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"),
        format!("CREATE DATABASE {name} OWNER inbox"),
    ] {
        sqlx09::raw_sql(AssertSqlSafe(sql))
            .execute(&mut admin)
            .await
            .unwrap();
    }
    format!(
        "{}/{name}",
        variable("POSTGRES_URL").rsplit_once('/').unwrap().0
    )
}

/// Asserts that a scenario sees the same and commits the same rows on both connections.
///
/// This also shows that its pools close their connections, because the loan would otherwise fail.
pub async fn compare<F>(name: &str, scenario: fn(String, Seen) -> F)
where
    F: Future<Output = Result> + Send + 'static,
{
    let url = new_database(name).await;
    let (pool, seen) = (PgPool::connect(&url).await.unwrap(), Seen::default());
    sqlx09::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    let results = async || {
        let take = "WITH gone AS (DELETE FROM items RETURNING *) SELECT 'row ' || gone::text FROM gone ORDER BY id";
        let rows: Vec<String> = sqlx09::query_scalar(take).fetch_all(&pool).await.unwrap();
        assert!(!rows.is_empty());
        [seen.take(), rows].concat()
    };
    scenario(url, seen.clone()).await.unwrap();
    let direct = results().await;

    let shared = seen.clone();
    let inbox = lending_inbox(&pool, move |url| scenario(url, shared.clone())).await;
    // The second loan finds its statements in the inbox's cache.
    for id in ["first", "second"] {
        assert_eq!(
            inbox.deliver(message(id, &())).await,
            TestOutcome::Processed
        );
        let lent = results().await;
        lent.iter()
            .zip(&direct)
            .for_each(|(lent, direct)| assert_eq!(lent, direct));
        assert_eq!(lent.len(), direct.len());
    }
}
