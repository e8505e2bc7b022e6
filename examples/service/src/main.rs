//! The README's example: a service on PostgreSQL and RabbitMQ that you can copy.

use std::env;

use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::{
    Inbox, InboxBuilder, LOG_FILTER, SourceConfig, Tx, inbox_handler, shutdown_signal,
};
use sqlx::{PgPool, Postgres};

const TABLES: &str = "CREATE TABLE IF NOT EXISTS charges (account text, cents bigint)";

#[derive(serde::Deserialize)]
struct Order {
    account: String,
    cents: i64,
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(order: Order, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    tracing::info!(order.account, order.cents, "charging");
    let insert = sqlx::query("INSERT INTO charges VALUES ($1, $2)");
    let insert = insert.bind(order.account).bind(order.cents);
    insert.execute(&mut *tx).await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>, url: &str) -> InboxBuilder<Postgres> {
    let queue = RabbitMq::new(url).queue("orders");
    let orders = SourceConfig::new(queue.declare(QueueKind::Classic))
        .id("payload:/event_id") // the same in every copy of a message
        .message_type("payload:/type"); // compared with `on`
    inbox.source("orders", orders).register(charge::handler())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let filter = env::var("RUST_LOG").unwrap_or(LOG_FILTER.into());
    tracing_subscriber::fmt().with_env_filter(filter).init();
    let pool = PgPool::connect(&env::var("DATABASE_URL").or(Err("set DATABASE_URL"))?).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;

    let broker = env::var("AMQP_URL").or(Err("set AMQP_URL"))?;
    let inbox = configure(Inbox::builder(pool), &broker).migrate_on_start();
    inbox.build().await?.run_until(shutdown_signal()).await;
    Ok(())
}

#[cfg(test)]
mod tests;
