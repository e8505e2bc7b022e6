use std::sync::Arc;

use diesel_async::pooled_connection::deadpool::{BuildError, Hook, HookError, Pool};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, ManagerConfig};
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl as _};
use inbox_lend::lend;
use inbox_runtime::schema::TableKind;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{HandlerError, State, Tx, inbox_handler};
use sqlx09::{AssertSqlSafe, PgPool, Postgres};

use crate::compare::new_database;

struct Billing {
    pool: Pool<AsyncPgConnection>,
}

impl Billing {
    /// Returns its connection to the pool between two writes, where another message could take it.
    async fn charge(&self, cents: i64) -> inbox_drivers::Result {
        for _ in 0..2 {
            let insert = diesel::sql_query("INSERT INTO charges VALUES ($1)");
            insert
                .bind::<diesel::sql_types::BigInt, _>(cents)
                .execute(&mut self.pool.get().await?)
                .await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

tokio::task_local! {
    static LOAN_URL: String;
}

fn lending_pool() -> Result<Pool<AsyncPgConnection>, BuildError> {
    let mut config = ManagerConfig::default();
    config.custom_setup =
        Box::new(|_| Box::pin(async { AsyncPgConnection::establish(&LOAN_URL.get()).await }));
    // An idle connection may belong to another message's transaction.
    let never_reuse = Hook::sync_fn(|_, _| Err(HookError::message("lent")));
    Pool::builder(AsyncDieselConnectionManager::new_with_config("", config))
        .pre_recycle(never_reuse)
        .max_size(1000) // These are not connections to the server.
        .build()
}

#[inbox_handler(consumer = "billing")]
async fn charge(
    cents: i64,
    tx: &mut Tx<Postgres>,
    State(billing): State<Arc<Billing>>,
) -> Result<(), HandlerError> {
    lend(tx, async |url| {
        let result = LOAN_URL.scope(url, billing.charge(cents)).await;
        billing.pool.retain(|_, _| false); // The loan ends when its connections have closed.
        result
    })
    .await
}

#[tokio::test]
async fn each_row_is_in_the_transaction_of_its_own_claim() -> inbox_drivers::Result {
    let url = new_database("held_pool").await;
    let pool = PgPool::connect(&url).await?;
    sqlx09::raw_sql("CREATE TABLE charges (cents bigint)")
        .execute(&pool)
        .await?;
    let count = async |rows: &str| {
        sqlx09::query_scalar::<_, i64>(AssertSqlSafe(format!("SELECT count(*) FROM {rows}")))
            .fetch_one(&pool)
            .await
    };
    let direct = Pool::builder(AsyncDieselConnectionManager::new(url)).build()?;
    Billing { pool: direct }.charge(-1).await?;
    assert_eq!(count("charges").await?, 2);

    let billing = Arc::new(Billing {
        pool: lending_pool()?,
    });
    let inbox = TestInbox::start(&pool, |inbox| {
        inbox
            .concurrency(4)
            .state(Arc::clone(&billing))
            .register(charge::handler())
    })
    .await;
    let outcomes = inbox
        .deliver_all((0..100).map(|n| message(n.to_string(), &n)))
        .await;
    assert_eq!(outcomes, vec![TestOutcome::Processed; 100]);
    let tables = inbox.tables();
    let claims = tables.name(TableKind::Processed);
    let own = format!(
        "charges JOIN {claims} AS claims ON message_id = cents::text AND claims.xmin = charges.xmin"
    );
    assert_eq!((count(&own).await?, count("charges").await?), (200, 202));
    Ok(())
}
