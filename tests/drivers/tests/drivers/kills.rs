//! Kills a consumer that writes through all drivers.

use std::time::Duration;

use inbox_drivers::{ADD_KIND, Result};
use sqlx09::PgPool;
use tokio::process::Command;

use crate::compare::new_database;

const MESSAGES: i64 = 1200;

const TABLES: &str = "
    CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
    INSERT INTO accounts SELECT generate_series(0, 9), 0;
    CREATE TABLE ledger (id bigserial, account bigint, amount bigint, msg_id text)";

#[tokio::test]
async fn no_effect_is_lost_or_doubled() -> Result {
    let url = new_database("kills").await;
    let (pool, temporary) = (PgPool::connect(&url).await?, tempfile::tempdir()?);
    for sql in [TABLES, ADD_KIND] {
        sqlx09::raw_sql(sql).execute(&pool).await?;
    }
    inbox_runtime::migrate(&pool).await?;
    let number = async |sql| {
        sqlx09::query_scalar::<_, i64>(sql)
            .fetch_one(&pool)
            .await
            .unwrap()
    };
    let claims = async || number("SELECT count(*) FROM inbox_processed_messages").await;

    let mut kills = 0;
    loop {
        let mut consumer = Command::new(env!("CARGO_BIN_EXE_consumer"));
        let consumer = consumer
            .args([&url, &MESSAGES.to_string()])
            .env("TMPDIR", temporary.path());
        let (mut consumer, goal) = (
            consumer.kill_on_drop(true).spawn()?,
            claims().await + fastrand::i64(1..40),
        );
        let progress = async {
            while claims().await < goal {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            status = consumer.wait() => break assert!(status?.success()),
            () = progress => consumer.kill().await?,
            () = tokio::time::sleep(Duration::from_secs(300)) => panic!("the consumer is stuck"),
        }
        kills += 1;
    }

    let complete = number(
        "SELECT count(*) FROM (SELECT FROM ledger GROUP BY msg_id HAVING count(*) = 2) AS complete",
    )
    .await;
    println!("{complete} of {MESSAGES} messages took effect once, with {kills} kills");
    assert_eq!((complete, claims().await), (MESSAGES, MESSAGES));
    assert_eq!(
        number("SELECT sum(balance)::bigint FROM accounts").await,
        2 * MESSAGES
    );
    assert!(kills > 0);
    Ok(())
}
