use diesel::{Connection as _, PgConnection};
use inbox_lend::lend;
use inbox_runtime::testing::{TestInbox, message};
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use sqlx09::{PgPool, Postgres};
use tokio::task::spawn_blocking;

use crate::compare::new_database;

mod repository {
    use diesel::prelude::*;

    pub fn charge(conn: &mut PgConnection, cents: i64) -> QueryResult<()> {
        let insert = diesel::sql_query("INSERT INTO charges VALUES ($1)");
        insert
            .bind::<diesel::sql_types::BigInt, _>(cents)
            .execute(conn)
            .map(drop)
    }
}

#[inbox_handler(consumer = "billing")]
async fn charge(cents: i64, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    lend(tx, async move |url| {
        spawn_blocking(move || {
            let mut conn = PgConnection::establish(&url)?;
            Ok(repository::charge(&mut conn, cents)?)
        })
        .await?
    })
    .await
}

#[tokio::test]
async fn a_synchronous_repository_passes_every_check() -> inbox_drivers::Result {
    let pool = PgPool::connect(&new_database("spawn_blocking").await).await?;
    sqlx09::raw_sql("CREATE TABLE charges (cents bigint)")
        .execute(&pool)
        .await?;
    let inbox = TestInbox::start(&pool, |inbox| inbox.register(charge::handler())).await;
    let charges = || sqlx09::query_scalar("SELECT count(*) FROM charges").fetch_one(&pool);
    let notes = inbox
        .checks(|n| message(format!("m-{n}"), &4200), charges)
        .all()
        .await;
    assert!(notes.is_empty(), "{notes:?}");
    Ok(())
}
