use std::pin::pin;

use deadpool_postgres::{Manager, ManagerConfig, Pool, RecyclingMethod};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::testing::{TestOutcome, message};
use inbox_runtime::{BoxError, Tx};
use sqlx09::PgPool;
use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, IsolationLevel, NoTls, SimpleQueryMessage};

use crate::compare::{FAILING, MANY_ROWS, Seen, compare, lending_inbox, new_database};

/// A value of any type, in this format.
#[derive(Debug)]
struct Raw(Vec<u8>, Format);

impl FromSql<'_> for Raw {
    fn from_sql(_: &Type, bytes: &[u8]) -> std::result::Result<Self, BoxError> {
        Ok(Self(bytes.to_vec(), Format::Binary))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl ToSql for Raw {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> std::result::Result<IsNull, BoxError> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        self.1
    }

    to_sql_checked!();
}

pub async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn pool(url: &str, recycling_method: RecyclingMethod) -> Result<Pool> {
    let manager = Manager::from_config(url.parse()?, NoTls, ManagerConfig { recycling_method });
    Ok(Pool::builder(manager).max_size(2).build()?)
}

const INSERT: &str = "INSERT INTO items (id, name) VALUES ($1, $2)";

async fn values(url: String, seen: Seen) -> Result {
    let client = connect(&url).await?;
    for (text, kind) in [
        ("NULL", "text"),
        ("''", "text"),
        ("'\\x00ff'", "bytea"),
        ("'-1.50'", "numeric"),
        ("'2026-01-02 03:04:05+02'", "timestamptz"),
        ("'{\"a\": [1]}'", "jsonb"),
        ("'{{1,NULL},{3,4}}'", "int[]"),
        ("'happy'", "mood"),
        ("'{sad,happy}'", "mood[]"),
        ("'(é,sad)'", "pair"),
        ("'{\"(1,a,,sad)\"}'", "items[]"),
        ("7", "positive"),
        ("'[1,2)'", "span"),
        ("'a & b'", "tsquery"),
        ("'items'", "regclass"),
    ] {
        let value: Option<Raw> = client
            .query_one(&format!("SELECT {text}::{kind}"), &[])
            .await?
            .get(0);
        let echo = client
            .prepare(&format!("SELECT $1::{kind} AS value, $1::{kind}::text"))
            .await?;
        let row = client.query_one(&echo, &[&value]).await?;
        seen.add((
            echo.params(),
            echo.columns()[0].type_(),
            row.get::<_, Option<Raw>>(0),
            row.get::<_, Option<&str>>(1),
        ));
    }
    let typed: [(&(dyn ToSql + Sync), _); 3] = [
        (&1_i64, Type::INT8),
        (&1.5_f64, Type::FLOAT8),
        (&"a", Type::TEXT),
    ];
    for value in typed {
        seen.add(client.query_typed("SELECT $1::text", &[value]).await?[0].get::<_, &str>(0));
    }

    let (ids, insert) = (Vec::from_iter(0..20_i64), client.prepare(INSERT).await?);
    seen.add(
        try_join_all(
            ids.iter()
                .map(async |id| client.execute(&insert, &[id, &"pipelined"]).await),
        )
        .await?,
    );
    for sql in [
        "UPDATE items SET name = 'b' WHERE id < 5",
        "DELETE FROM items WHERE id < 0",
        "TABLE items",
        "SELECT",
        "",
    ] {
        seen.add(client.execute(sql, &[]).await?);
    }
    let select = client.prepare("SELECT name, 1 FROM items").await?;
    seen.add(Vec::from_iter(
        select
            .columns()
            .iter()
            .map(|it| (it.name(), it.table_oid(), it.column_id())),
    ));
    let batch =
        "SELECT 1 AS a, NULL AS b; BEGIN; DELETE FROM items WHERE id > 15 RETURNING name; COMMIT";
    for message in client.simple_query(batch).await? {
        match message {
            SimpleQueryMessage::Row(row) => {
                seen.add((row.columns(), row.get(0), row.get(row.len() - 1)))
            }
            other => seen.add(other),
        }
    }
    Ok(())
}

#[tokio::test]
async fn values_and_row_counts_are_unchanged() {
    compare("values", values).await;
}

async fn transactions(url: String, seen: Seen) -> Result {
    let mut client = connect(&url).await?;
    let mut outer = client
        .build_transaction()
        .isolation_level(IsolationLevel::ReadCommitted)
        .start()
        .await?;
    outer.execute(INSERT, &[&1_i64, &"outer"]).await?;
    for sql in FAILING {
        let inner = outer.transaction().await?;
        seen.add(inner.execute(sql, &[]).await.unwrap_err().as_db_error());
        seen.add(
            inner
                .batch_execute("SELECT 1")
                .await
                .unwrap_err()
                .as_db_error(),
        );
    }
    let inner = outer.savepoint("named").await?;
    inner.execute(INSERT, &[&2_i64, &"inner"]).await?;
    inner.commit().await?;
    outer.commit().await?;

    client
        .transaction()
        .await?
        .execute(INSERT, &[&3_i64, &"dropped"])
        .await?;
    let failed = client.transaction().await?;
    failed
        .execute(INSERT, &[&4_i64, &"committed after an error"])
        .await?;
    seen.add(
        failed
            .execute(INSERT, &[&4_i64, &""])
            .await
            .unwrap_err()
            .as_db_error(),
    );
    failed.commit().await?;
    let reading = client.build_transaction().read_only(true).start().await?;
    seen.add(
        reading
            .execute(INSERT, &[&5_i64, &""])
            .await
            .unwrap_err()
            .as_db_error(),
    );
    reading.rollback().await?;
    client.execute(INSERT, &[&6_i64, &"afterward"]).await?;
    Ok(())
}

#[tokio::test]
async fn transactions_and_errors_are_unchanged() {
    compare("transactions", transactions).await;
}

async fn streams(url: String, seen: Seen) -> Result {
    let pool = pool(&url, RecyclingMethod::Verified)?;
    let reader = pool.get().await?;
    let mut rows = pin!(reader.query_raw(MANY_ROWS, [0; 0]).await?);
    while let Some(row) = rows.try_next().await? {
        let n: i64 = row.get(0);
        if n % 2500 == 1 {
            pool.get()
                .await?
                .execute(INSERT, &[&n, &"while streaming"])
                .await?;
        }
    }
    seen.add(rows.rows_affected());
    Ok(())
}

#[tokio::test]
async fn a_pool_writes_while_it_streams() {
    compare("streams", streams).await;
}

#[tokio::test]
async fn recycling_keeps_the_handlers_settings() -> Result {
    let mut tx = Tx::for_test(&PgPool::connect(&new_database("recycling").await).await?).await?;
    sqlx09::raw_sql("SET LOCAL app.tenant = 'acme'")
        .execute(&mut tx)
        .await?;
    lend(&mut tx, async |url| {
        let pool = pool(&url, RecyclingMethod::Clean)?;
        drop(pool.get().await?);
        let client = pool.get().await?;
        assert_eq!(deadpool_postgres::Object::metrics(&client).recycle_count, 1);
        assert_eq!(
            client
                .query_one("SHOW app.tenant", &[])
                .await?
                .get::<_, &str>(0),
            "acme"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn what_sqlx_cannot_pass_on_fails_the_loan() -> Result {
    let pool = PgPool::connect(&new_database("refusals").await).await?;
    for refused in ["portals", "COPY", "multirange", "text format"] {
        let mut tx = Tx::for_test(&pool).await?;
        let loan = lend(&mut tx, async |url| {
            let mut client = connect(&url).await?;
            let error = match refused {
                "portals" => client
                    .transaction()
                    .await?
                    .bind("SELECT 1", &[])
                    .await
                    .err(),
                "COPY" => client.copy_out("COPY (SELECT 1) TO STDOUT").await.err(),
                "multirange" => client.query("SELECT '{}'::int4multirange", &[]).await.err(),
                _ => client
                    .query("SELECT $1::int", &[&Raw(b"1234".into(), Format::Text)])
                    .await
                    .err(),
            };
            assert!(
                error
                    .unwrap()
                    .as_db_error()
                    .unwrap()
                    .message()
                    .contains(refused)
            );
            Ok(())
        });
        assert!(loan.await.unwrap_err().to_string().contains(refused));
    }
    Ok(())
}

#[tokio::test]
async fn a_counter_under_an_advisory_lock_loses_no_update() -> Result {
    async fn increment(url: String, lock: &str) -> Result {
        let mut client = connect(&url).await?;
        let own = client.transaction().await?;
        // The driver counts the parameters before it runs this, so the refusal must come when it is prepared.
        own.execute(&format!("SELECT {lock}($1)"), &[&1_i64])
            .await?;
        let n: i32 = own.query_one("TABLE counter", &[]).await?.get(0);
        own.execute("UPDATE counter SET n = $1", &[&(n + 1)])
            .await?;
        own.commit().await?;
        Ok(client
            .batch_execute("SELECT pg_advisory_unlock_all()")
            .await?)
    }
    let url = new_database("locks").await;
    let pool = PgPool::connect(&url).await?;
    sqlx09::raw_sql("CREATE TABLE counter AS SELECT 0 AS n")
        .execute(&pool)
        .await?;
    let counter = || sqlx09::query_scalar::<_, i32>("TABLE counter").fetch_one(&pool);
    try_join_all((0..8).map(|_| increment(url.clone(), "pg_advisory_lock"))).await?;
    assert_eq!(counter().await?, 8);

    let refused = lending_inbox(&pool, |url| increment(url, "pg_advisory_lock")).await;
    let outcome = refused.deliver(message("m", &())).await;
    assert!(
        matches!(&outcome, TestOutcome::Failed(text) if text.contains("pg_advisory_xact_lock")),
        "{outcome:?}"
    );
    let fixed = lending_inbox(&pool, |url| increment(url, "pg_advisory_xact_lock")).await;
    fixed
        .deliver_all((0..8).map(|n| message(format!("m-{n}"), &())))
        .await;
    assert_eq!(counter().await?, 16);
    Ok(())
}
