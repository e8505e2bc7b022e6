//! Code that relies on having its own session gets the result of a direct connection, or an error with the remedy.

use inbox_guarantees::{Sandbox, TestDatabase as _};
use inbox_lend::lend;
use inbox_runtime::Tx;
use sqlx::{AssertSqlSafe, PgPool, Postgres};

use crate::support::{Result, Work, assert_dead_letters, connect, run, write};

/// Statements, and the remedy for those that outlive a transaction. Each space can be any separator.
const STATEMENTS: &[(&str, Option<&str>)] = &[
    ("set app . tenant = 'a'", Some("SET LOCAL")),
    ("set session app.tenant to 'a'", Some("SET LOCAL")),
    ("set local . tenant = 'a'", Some("SET LOCAL")),
    ("set transaction . tenant = 'a'", Some("SET LOCAL")),
    ("set time zone 'Asia/Tokyo'", Some("SET LOCAL")),
    ("set role \"inbox\"", Some("SET LOCAL")),
    (
        "set session characteristics as transaction deferrable",
        Some("BEGIN"),
    ),
    ("set local app.tenant = 'a'", None),
    ("set constraints all deferred", None),
    ("set session transaction read write", None),
    ("update accounts set balance = 0", None),
    (
        "select set_config ( 'app.tenant' , 'a' , false )",
        Some("true"),
    ),
    (
        "select pg_catalog . \"set_config\" ( 'app.tenant' , concat ( 'a' , ')' , true ) , false )",
        Some("true"),
    ),
    (
        "select set_config ( 'app.tenant' , set_config ( 'a.b' , 'a' , true ) , false )",
        Some("true"),
    ),
    (
        "select concat ( set_config ( 'app.tenant' , concat ( 'a' , false ) , true ) , false )",
        None,
    ),
    (
        "select set_config ( 'app.tenant' , 'false' , not false )",
        None,
    ),
    (
        "select pg_advisory_lock ( 1 )",
        Some("pg_advisory_xact_lock`"),
    ),
    (
        "select pg_advisory_lock_shared ( 1 , 2 )",
        Some("pg_advisory_xact_lock_shared`"),
    ),
    (
        "select 1 where pg_catalog . pg_try_advisory_lock ( 1 )",
        Some("pg_try_advisory_xact_lock`"),
    ),
    (
        "select \"pg_try_advisory_lock_shared\" ( 1 )",
        Some("pg_try_advisory_xact_lock_shared`"),
    ),
    (
        "select pg_advisory_xact_lock ( 1 ) as pg_advisory_lock , 'pg_advisory_lock(1)'",
        None,
    ),
    ("create temp table t ( a int )", Some("ON COMMIT DROP")),
    (
        "create local temporary table t ( a int ) on commit delete rows",
        Some("ON COMMIT DROP"),
    ),
    (
        "create table if not exists pg_temp . t ( a int )",
        Some("ON COMMIT DROP"),
    ),
    ("create temp sequence t", Some("permanent")),
    (
        "create or replace temporary view t as select 1",
        Some("permanent"),
    ),
    ("select 1 into temp t", Some("ON COMMIT DROP")),
    (
        "create temp table t ( a int , b int , c int , d int , e int , f int , g int ) on commit drop",
        None,
    ),
    ("create temp table t on commit drop as select 1", None),
    ("insert into temp table temp", None),
];

const SESSION_STATE: &str = "SELECT concat(
    current_setting('app.tenant', true), current_setting('local.tenant', true),
    current_setting('transaction.tenant', true), current_setting('role'),
    (SELECT count(*) FROM pg_settings WHERE source = 'session' AND name NOT LIKE 'transaction%'),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
    (SELECT count(*) FROM pg_class WHERE relnamespace = pg_my_temp_schema()))";

fn respell(statement: &str, random: &mut fastrand::Rng) -> String {
    let separators = [
        " ",
        "\n\t",
        "/* on commit drop */",
        "-- pg_advisory_lock(\n",
    ];
    let mut sql = String::new();
    for word in statement.split(' ') {
        sql += random.choice(separators).unwrap();
        if word.contains('"') || random.bool() {
            sql += word;
        } else {
            sql += &word.to_uppercase();
        }
    }
    sql
}

#[tokio::test]
async fn a_statement_is_refused_exactly_if_it_outlives_a_direct_transaction() -> Result {
    let sandbox = Postgres::fresh(1).await;
    sandbox.run("CREATE TABLE temp (a int)").await;
    let mut direct = connect(&sandbox.url).await?;
    let state = || sqlx::query_scalar::<_, String>(SESSION_STATE).persistent(false);
    let (clean, mut random) = (
        state().fetch_one(&mut direct).await?,
        fastrand::Rng::with_seed(1),
    );
    for is_prepared in [false, true, false, true] {
        for (statement, remedy) in STATEMENTS {
            let sql = &*respell(statement, &mut random);
            run(&mut direct, &format!("BEGIN; {sql}; COMMIT")).await?;
            assert_eq!(
                state().fetch_one(&mut direct).await? != clean,
                remedy.is_some(),
                "{sql}"
            );
            run(&mut direct, "DISCARD ALL").await?;

            let mut tx = Tx::for_test(&sandbox.pool).await?;
            let loan = lend(&mut tx, async |url| {
                let mut conn = connect(&url).await?;
                if is_prepared {
                    sqlx::query(AssertSqlSafe(sql)).execute(&mut conn).await?;
                    return Ok(());
                }
                run(&mut conn, &format!("SELECT 1; {sql}")).await
            });
            match (loan.await, remedy) {
                (Ok(()), None) => {}
                (Err(error), Some(remedy)) if error.to_string().contains(remedy) => {}
                (result, _) => panic!("{sql}: {result:?}"),
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn code_that_needs_a_real_transaction_is_refused() -> Result {
    const STAGE: &str = "BEGIN; CREATE TEMP TABLE IF NOT EXISTS staged (entry text) ON COMMIT DROP;
        INSERT INTO staged VALUES ('staged');
        INSERT INTO ledger (account, amount, msg_id) SELECT 'acc-1', 0, entry FROM staged; COMMIT;";
    const ISOLATE: &str = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE;
        INSERT INTO ledger (account, amount, msg_id) SELECT 'acc-1', 0, current_setting('transaction_isolation')";
    async fn work(url: String, case: String) -> Result {
        let sql = if case == "stage" {
            &STAGE.repeat(2)
        } else {
            ISOLATE
        };
        run(&mut connect(&url).await?, sql).await
    }
    let cases = ["stage", "isolate"];
    let sandbox = Work::lent(|url, message| work(url, message.id))
        .on(&cases)
        .await;
    for case in cases {
        work(sandbox.url.clone(), case.into()).await?;
    }
    assert_eq!(sandbox.ledger().await, ["staged", "staged", "serializable"]);
    assert_dead_letters(&sandbox, &["omit IF NOT EXISTS", "send BEGIN first"]).await;
    Ok(())
}

async fn spawn_an_audit(url: String) -> Result {
    let pool = PgPool::connect(&url).await?;
    write(&pool, "order").await?;
    // The test has one thread, so this starts only after the function has returned.
    tokio::spawn(async move {
        let _first = pool.acquire().await?;
        let mut second = pool.begin().await?;
        write(&mut *second, "audit").await?;
        Result::Ok(second.commit().await?)
    });
    Ok(())
}

#[tokio::test]
async fn a_spawned_write_commits_with_its_message() -> Result {
    let sandbox = Work::lent(|url, _| spawn_an_audit(url)).on(&["m"]).await;
    assert_eq!(sandbox.ledger().await, ["order", "audit"]);
    spawn_an_audit(sandbox.url.clone()).await?;
    sandbox.until_count(4, "ledger").await;
    Ok(())
}

/// Runs a statement with a text of this size, and returns how many such statements the server keeps afterward.
async fn kept_statements(
    sandbox: &Sandbox<Postgres>,
    bytes: usize,
    result: Result,
) -> Result<[i64; 2]> {
    let sql = &*format!("SELECT '{}'", "x".repeat(bytes));
    let query = || sqlx::query(AssertSqlSafe(sql)).persistent(false);
    let count = || {
        sqlx::query_scalar("SELECT count(*) FROM pg_prepared_statements WHERE statement = $1")
            .bind(sql)
    };
    let mut direct = connect(&sandbox.url).await?;
    query().execute(&mut direct).await?;
    let mut tx = Tx::for_test(&sandbox.pool).await?;
    let loan = lend(&mut tx, async |url| {
        query().execute(&mut connect(&url).await?).await.unwrap();
        result
    });
    drop(loan.await);
    Ok([
        count().fetch_one(&mut direct).await?,
        count().fetch_one(&mut tx).await?,
    ])
}

#[tokio::test]
async fn only_small_statements_stay_on_the_server() -> Result {
    let sandbox = Postgres::fresh(1).await;
    assert_eq!(kept_statements(&sandbox, 16_000, Ok(())).await?, [0, 1]);
    for result in [Ok(()), Err("out of stock".into())] {
        assert_eq!(kept_statements(&sandbox, 17_000, result).await?, [0, 0]);
    }
    Ok(())
}

#[tokio::test]
async fn a_caught_violation_names_a_remedy_that_the_closure_can_use() -> Result {
    async fn catch(url: String, then: String) -> Result {
        let mut conn = connect(&url).await?;
        write(&mut conn, "order").await?;
        drop(run(&mut conn, "INSERT INTO accounts VALUES ('acc-1', 0)").await);
        run(&mut conn, &then).await
    }
    let afterward = ["-- nothing", "SELECT 1", "BEGIN"];
    let sandbox = Work::lent(|url, message| catch(url, message.id))
        .on(&afterward)
        .await;
    assert_dead_letters(&sandbox, &["duplicate key"; 3]).await;
    assert_dead_letters(&sandbox, &["a transaction of the driver"; 3]).await;
    assert_eq!(sandbox.ledger_total().await, 0);
    for then in afterward {
        catch(sandbox.url.clone(), then.into()).await?;
    }
    assert_eq!(sandbox.ledger_total().await, 3);
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_stays_open_fails_the_loan() -> Result {
        async fn keep_open(url: String) -> Result<PgPool> {
            let pool = PgPool::connect(&url).await?;
            write(&pool, "order").await?;
            Ok(pool)
        }
        let work = Work::new(|tx, _| Box::pin(async { lend(tx, keep_open).await.map(drop) }));
        let sandbox = work.on(&["m"]).await;
        assert_dead_letters(&sandbox, &["still open"]).await;
        assert_eq!(sandbox.ledger_total().await, 0);
        keep_open(sandbox.url.clone()).await?;
        assert_eq!(sandbox.ledger().await, ["order"]);
        Ok(())
    }
}
