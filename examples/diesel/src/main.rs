//! A handler that calls an unchanged diesel-async repository, and charges an order once although it arrives twice.
//!
//! This needs PostgreSQL and Unix, compiles sqlx in addition to diesel, and is slower than a handler that uses sqlx.
//! `docs/benchmark.md` has the figures, and the documentation of `inbox-lend` lists how a lent connection differs.
//!
//! ```sh
//! DATABASE_URL=postgres://.. cargo run --manifest-path examples/diesel/Cargo.toml
//! ```

mod repository;

use std::time::SystemTime;

use diesel_async::{AsyncConnection, AsyncPgConnection, SimpleAsyncConnection as _};
use inbox_lend::lend;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{BoxError, Envelope, HandlerError, Inbox, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

#[derive(serde::Serialize, serde::Deserialize)]
struct Order {
    cents: i64,
}

#[inbox_handler(consumer = "billing")]
async fn charge(order: Order, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    lend(tx, async move |url| {
        let mut conn = AsyncPgConnection::establish(&url).await?;
        Ok(repository::charge(&mut conn, order.cents).await?)
    })
    .await
}

async fn run(url: &str) -> Result<(), BoxError> {
    let mut conn = AsyncPgConnection::establish(url).await?;
    conn.batch_execute(repository::TABLES).await?;
    let before = repository::count(&mut conn).await?;

    // A stand-in for your broker. Each run of this program sends a new order.
    let broker = MemoryBroker::new();
    let id = format!("order-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis());
    broker.publish_copies("orders", Envelope::json(&Order { cents: 4200 })?.id(id), 2);

    // The inbox has its own pool, whose connections the handler's statements run on.
    Inbox::builder(PgPool::connect(url).await?)
        .source("orders", broker.queue("orders"))
        .register(charge::handler())
        .migrate_on_start()
        .build()
        .await?
        .run_until(broker.until_idle())
        .await;

    let added = repository::count(&mut conn).await? - before;
    println!("two deliveries added {added} rows: one charge and its fee");
    assert_eq!(added, 2);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    run(&std::env::var("DATABASE_URL").or(Err("set DATABASE_URL"))?).await
}

#[test]
fn an_order_is_charged_once() {
    main().unwrap();
}
