//! diesel and `postgres`, which block their thread.

use std::panic::AssertUnwindSafe;

use diesel::prelude::*;
use diesel::r2d2::{self, ConnectionManager, ManageConnection};
use futures_util::FutureExt as _;
use inbox_drivers::Result;
use inbox_runtime::testing::message;
use postgres::{Client, NoTls};
use r2d2_postgres::PostgresConnectionManager;
use sqlx09::PgPool;
use tokio::task::spawn_blocking;

use crate::compare::{FAILING, Seen, compare, lending_inbox, new_database};
use crate::on_diesel::{Item, Mood, items};

fn insert(conn: &mut PgConnection, id: i64) -> QueryResult<Item> {
    let values = (
        items::id.eq(id),
        items::name.eq("é"),
        items::tags.eq(vec!["a", ""]),
        items::mood.eq(Mood("sad".into())),
    );
    diesel::insert_into(items::table)
        .values(values)
        .get_result(conn)
}

fn with_diesel(conn: &mut PgConnection, id: i64, seen: &Seen) -> Result {
    seen.add(insert(conn, id)?);
    conn.transaction(|conn| {
        for sql in FAILING {
            seen.add(conn.transaction(|conn| diesel::sql_query(sql).execute(conn)));
        }
        insert(conn, id + 1)
    })?;
    seen.add(conn.transaction(|conn| insert(conn, id + 2).and(insert(conn, id))));
    // libpq reads this number from the command's tag.
    seen.add(
        diesel::update(items::table)
            .set(items::name.eq("b"))
            .execute(conn)?,
    );
    seen.add(items::table.find(0).load::<Item>(conn)?);
    Ok(())
}

fn with_postgres(client: &mut Client, id: i64, seen: &Seen) -> Result {
    let insert = "INSERT INTO items VALUES ($1, 'é') RETURNING name";
    seen.add(client.query_one(insert, &[&id])?.get::<_, &str>(0));
    let mut outer = client.transaction()?;
    for sql in FAILING {
        seen.add(outer.transaction()?.execute(sql, &[]));
    }
    seen.add(outer.execute(insert, &[&(id + 1)])?);
    outer.commit()?;
    client.transaction()?.execute(insert, &[&(id + 2)])?;
    Ok(())
}

/// Has the options that the guide recommends.
fn r2d2_pool<M: ManageConnection>(manager: M) -> Result<r2d2::Pool<M>> {
    let builder = r2d2::Pool::builder()
        .min_idle(Some(0))
        .idle_timeout(None)
        .max_lifetime(None);
    Ok(builder.build(manager)?)
}

#[tokio::test]
async fn diesel_and_r2d2_are_unchanged() {
    compare("sync_diesel", |url, seen| async move {
        spawn_blocking(move || {
            with_diesel(&mut PgConnection::establish(&url)?, 10, &seen)?;
            let pool = r2d2_pool(ConnectionManager::<PgConnection>::new(url))?;
            with_diesel(&mut *pool.get()?, 20, &seen)?;
            with_diesel(&mut *pool.get()?, 30, &seen)
        })
        .await?
    })
    .await;
}

#[tokio::test]
async fn deadpool_diesel_is_unchanged() {
    use deadpool_diesel::postgres::{Manager, Pool, Runtime};
    compare("deadpool_diesel", |url, seen| async move {
        let pool = Pool::builder(Manager::new(url, Runtime::Tokio1)).build()?;
        for id in [10, 20] {
            let (conn, seen) = (pool.get().await?, seen.clone());
            conn.interact(move |conn| with_diesel(conn, id, &seen))
                .await
                .unwrap()?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn postgres_and_r2d2_are_unchanged() {
    compare("sync_postgres", |url, seen| async move {
        spawn_blocking(move || {
            with_postgres(&mut Client::connect(&url, NoTls)?, 10, &seen)?;
            let pool = r2d2_pool(PostgresConnectionManager::new(url.parse()?, NoTls))?;
            with_postgres(&mut *pool.get()?, 20, &seen)?;
            with_postgres(&mut *pool.get()?, 30, &seen)
        })
        .await?
    })
    .await;
}

#[tokio::test]
async fn the_kit_fails_a_blocking_call_instead_of_hanging() -> Result {
    async fn blocking(url: String) -> Result {
        Ok(PgConnection::establish(&url).map(drop)?)
    }
    let url = new_database("blocking").await;
    let pool = PgPool::connect(&url).await?;
    blocking(url).await?;

    let inbox = lending_inbox(&pool, blocking).await;
    let delivery = AssertUnwindSafe(inbox.deliver(message("m", &())));
    let panic = delivery.catch_unwind().await.unwrap_err();
    let text = panic.downcast::<String>().unwrap();
    assert!(text.contains("spawn_blocking"), "{text}");
    // The blocked handler keeps its locks, for which the kit would wait five seconds when it drops its tables.
    let release = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
        WHERE datname = current_database() AND state = 'idle in transaction'";
    sqlx09::raw_sql(release).execute(&pool).await?;
    Ok(())
}
