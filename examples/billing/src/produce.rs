//! The shop, which commits each order together with its message. It has a relay and no handler.

use std::time::Duration;

use inbox_runtime::Inbox;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use sqlx::PgPool;

use crate::broker::{Broker, ORDERS};
use crate::{OrderPlaced, database};

pub(crate) async fn produce(broker: &dyn Broker, count: u32) -> Result<bool, String> {
    let pool = database().await?;
    // The shop is a separate service, so it has its own outbox.
    let tables = Tables::default().schema("example_shop");
    let shop = Inbox::builder(pool.clone())
        .tables(tables.clone())
        .migrate_on_start();
    let relay = broker
        .relay(shop)?
        .build()
        .await
        .map_err(|error| error.to_string())?;
    let name = crate::shop(&pool).await?;
    let destination = broker.destination(ORDERS).await?;
    let mut placed = Ok(());
    let placing = async {
        for number in 1..=count {
            place(
                &pool,
                &tables,
                &destination,
                &OrderPlaced::numbered(&name, number),
            )
            .await?;
            if number.is_multiple_of(1000) {
                println!("{number} of {count}");
            }
        }
        until_sent(&pool).await
    };
    relay.run_until(async { placed = placing.await }).await;
    placed.map_err(|error| {
        format!("the shop's database failed: {error}\n  help: run `produce` again")
    })?;
    println!("{count} orders were placed and confirmed by the broker");
    Ok(true)
}

/// Skips an order that already exists, so that the shop can be restarted after a crash.
async fn place(
    pool: &PgPool,
    tables: &Tables,
    destination: &str,
    order: &OrderPlaced,
) -> sqlx::Result<()> {
    let mut tx = pool.begin().await?;
    let new =
        sqlx::query("INSERT INTO example_orders (order_id) VALUES ($1) ON CONFLICT DO NOTHING")
            .bind(&order.order)
            .execute(&mut *tx)
            .await?;
    if new.rows_affected() == 1 {
        tx.publish(destination, order)
            .key(&order.account)
            .message_type("OrderPlaced")
            .tables(tables)
            .await?;
    }
    tx.commit().await
}

/// Waits until the outbox is empty. A real service would keep running instead.
async fn until_sent(pool: &PgPool) -> sqlx::Result<()> {
    let mut told = None;
    loop {
        let (unsent, failure): (i64, Option<String>) = sqlx::query_as(
            "SELECT count(*), max(failure) FROM example_shop.inbox_outbox WHERE status <> 'sent'",
        )
        .fetch_one(pool)
        .await?;
        if unsent == 0 {
            return Ok(());
        }
        if let Some(failure) = failure.filter(|failure| told.as_ref() != Some(failure)) {
            eprintln!(
                "{unsent} orders are waiting in the outbox: {failure}\n  \
                 help: start the broker and `cargo run -p billing -- consume`; it is safe to press Ctrl-C"
            );
            told = Some(failure);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
