use std::io::Write as _;

use diesel::deserialize::{self, FromSql};
use diesel::pg::{Pg, PgValue};
use diesel::prelude::*;
use diesel::result::Error;
use diesel::serialize::{self, IsNull, Output, ToSql};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, bb8, deadpool, mobc};
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl};
use futures_util::TryStreamExt as _;
use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::Tx;
use sqlx09::PgPool;

use crate::compare::{FAILING, MANY_ROWS, Seen, compare, new_database};

#[derive(diesel::sql_types::SqlType, diesel::query_builder::QueryId)]
#[diesel(postgres_type(name = "mood"))]
pub struct MoodType;

#[derive(Debug, diesel::expression::AsExpression, deserialize::FromSqlRow)]
#[diesel(sql_type = MoodType)]
pub struct Mood(pub String);

impl ToSql<MoodType, Pg> for Mood {
    fn to_sql(&self, out: &mut Output<'_, '_, Pg>) -> serialize::Result {
        out.write_all(self.0.as_bytes())?;
        Ok(IsNull::No)
    }
}

impl FromSql<MoodType, Pg> for Mood {
    fn from_sql(value: PgValue<'_>) -> deserialize::Result<Self> {
        Ok(Self(String::from_utf8(value.as_bytes().to_vec())?))
    }
}

table! {
    items {
        id -> BigInt,
        name -> Text,
        tags -> Nullable<Array<Text>>,
        mood -> Nullable<crate::on_diesel::MoodType>,
    }
}

pub type Item = (i64, String, Option<Vec<String>>, Option<Mood>);

#[derive(QueryableByName)]
struct Number {
    #[diesel(sql_type = diesel::sql_types::BigInt)]
    n: i64,
}

async fn insert(mut conn: &AsyncPgConnection, id: i64) -> QueryResult<Item> {
    let values = (
        items::id.eq(id),
        items::name.eq("é"),
        items::tags.eq(vec!["a", ""]),
        items::mood.eq(Mood("sad".into())),
    );
    diesel::insert_into(items::table)
        .values(values)
        .get_result(&mut conn)
        .await
}

fn manager(url: &str) -> AsyncDieselConnectionManager<AsyncPgConnection> {
    AsyncDieselConnectionManager::new(url)
}

async fn on_a_connection(url: String, seen: Seen) -> Result {
    let mut conn = AsyncPgConnection::establish(&url).await?;
    seen.add(tokio::try_join!(insert(&conn, 1), insert(&conn, 2))?);
    let happy = || Mood("happy".into());
    seen.add(
        diesel::update(items::table.find(2))
            .set(items::mood.eq(happy()))
            .execute(&mut conn)
            .await?,
    );
    seen.add(
        items::table
            .filter(items::mood.eq_any([happy()]))
            .load::<Item>(&mut conn)
            .await?,
    );
    seen.add(items::table.find(0).first::<Item>(&mut conn).await);

    let outer = conn.transaction(async |conn| {
        insert(conn, 3).await?;
        for sql in FAILING {
            let failed = conn
                .transaction(async |conn| diesel::sql_query(sql).execute(conn).await)
                .await;
            let Err(Error::DatabaseError(kind, error)) = failed else {
                panic!("{failed:?}");
            };
            seen.add((
                kind,
                error.message(),
                error.details(),
                error.constraint_name(),
                error.statement_position(),
            ));
        }
        conn.transaction(async |conn| insert(conn, 4).await).await
    });
    seen.add(outer.await?);
    let undone = conn.transaction(async |conn| {
        insert(conn, 5)
            .await
            .and(Err::<(), _>(Error::RollbackTransaction))
    });
    seen.add(undone.await);
    seen.add(
        conn.build_transaction()
            .read_only()
            .run(async |conn| insert(conn, 6).await)
            .await,
    );
    Ok(())
}

#[tokio::test]
async fn a_connection_is_unchanged() {
    compare("diesel", on_a_connection).await;
}

async fn on_pools(url: String, seen: Seen) -> Result {
    let (bb8, mobc) = (
        bb8::Pool::builder().build(manager(&url)).await?,
        mobc::Pool::new(manager(&url)),
    );
    let deadpool = deadpool::Pool::builder(manager(&url)).build()?;
    let mut reader = deadpool.get().await?;
    let mut rows = std::pin::pin!(
        diesel::sql_query(MANY_ROWS)
            .load_stream::<Number>(&mut reader)
            .await?
    );
    while let Some(Number { n }) = rows.try_next().await? {
        if n % 2500 == 1 {
            let (mut a, mut b, c) = (bb8.get().await?, mobc.get().await?, deadpool.get().await?);
            seen.add(tokio::try_join!(
                a.transaction(async |conn| insert(conn, n).await),
                b.transaction(async |conn| insert(conn, n + 1).await),
                insert(&c, n + 2),
            )?);
        }
    }
    Ok(())
}

#[tokio::test]
async fn pools_are_unchanged() {
    compare("diesel_pools", on_pools).await;
}

#[tokio::test]
async fn pools_connect_and_ping_without_the_server() -> Result {
    let mut tx = Tx::for_test(&PgPool::connect(&new_database("pings").await).await?).await?;
    // Every statement that reaches the server now fails.
    sqlx09::raw_sql("SELECT 1/0")
        .execute(&mut tx)
        .await
        .unwrap_err();
    lend(&mut tx, async |url| {
        let pool = deadpool::Pool::builder(manager(&url)).build()?;
        drop(pool.get().await?);
        assert_eq!(
            deadpool::Object::metrics(&pool.get().await?).recycle_count,
            1
        );
        Ok(())
    })
    .await
}
