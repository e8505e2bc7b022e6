use futures_util::TryStreamExt as _;
use inbox_drivers::Result;
use sqlx::postgres::PgDatabaseError;
use sqlx::{Connection as _, Executor as _, PgConnection, PgExecutor, PgPool, Row as _};

use crate::compare::{FAILING, MANY_ROWS, Seen, compare};

#[derive(Debug, Clone, Copy, sqlx::Type)]
#[sqlx(type_name = "mood", rename_all = "lowercase")]
enum Mood {
    Sad,
    Happy,
}

#[derive(Debug, sqlx::Type)]
#[sqlx(type_name = "pair")]
struct Pair {
    name: String,
    mood: Mood,
}

async fn insert(on: impl PgExecutor<'_>, id: i64) -> sqlx::Result<(i64, Vec<String>, Mood)> {
    let insert =
        sqlx::query_as("INSERT INTO items VALUES ($1, 'é', $2, $3) RETURNING id, tags, mood");
    insert
        .bind(id)
        .bind(["a", ""])
        .bind(Mood::Happy)
        .fetch_one(on)
        .await
}

async fn on_a_connection(url: String, seen: Seen) -> Result {
    let mut conn = PgConnection::connect(&url).await?;
    seen.add((conn.server_version_num(), insert(&mut conn, 1).await?));
    let pairs = vec![Pair {
        name: "a".into(),
        mood: Mood::Sad,
    }];
    seen.add(
        sqlx::query_scalar::<_, Vec<Pair>>("SELECT $1")
            .bind(pairs)
            .fetch_one(&mut conn)
            .await?,
    );
    let checked = sqlx::query!(
        "SELECT n, $1::text AS name FROM generate_series(1, $2) AS n",
        "a",
        3
    );
    seen.add(checked.fetch_optional(&mut conn).await?);
    seen.add(
        sqlx::query("SELECT $1::text")
            .bind(1.5)
            .persistent(false)
            .fetch_one(&mut conn)
            .await?
            .get::<&str, _>(0),
    );
    seen.add(
        sqlx::query("SELECT $1::text")
            .bind(15)
            .fetch_one(&mut conn)
            .await?
            .get::<&str, _>(0),
    );
    seen.add(
        conn.execute("UPDATE items SET name = 'b'; UPDATE items SET name = 'c'")
            .await?,
    );

    let mut outer = conn.begin().await?;
    insert(&mut *outer, 2).await?;
    let mut middle = outer.begin().await?;
    middle.begin().await?.rollback().await?;
    middle.rollback().await?;
    outer.rollback().await?;

    let mut outer = conn.begin().await?;
    insert(&mut *outer, 3).await?;
    for sql in FAILING {
        let error = sqlx::query(sql)
            .execute(&mut *outer.begin().await?)
            .await
            .unwrap_err();
        let error: &PgDatabaseError = error.as_database_error().unwrap().downcast_ref();
        seen.add((error, error.position()));
    }
    Ok(outer.commit().await?)
}

#[tokio::test]
async fn a_connection_is_unchanged() {
    compare("sqlx", on_a_connection).await;
}

async fn on_a_pool(url: String, seen: Seen) -> Result {
    let pool = PgPool::connect(&url).await?;
    let in_transaction = async |id, commits: bool| {
        let mut transaction = pool.begin().await?;
        let item = insert(&mut *transaction, id).await?;
        if commits {
            transaction.commit().await?;
        }
        Ok(item)
    };
    let mut rows = sqlx::query_scalar::<_, i64>(MANY_ROWS).fetch(&pool);
    while let Some(n) = rows.try_next().await? {
        if n % 2500 == 1 {
            seen.add(tokio::try_join!(
                in_transaction(n, true),
                in_transaction(n + 1, false),
                insert(&pool, n + 2)
            )?);
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_pool_is_unchanged() {
    compare("sqlx_pool", on_a_pool).await;
}
