//! The README's example: a service on PostgreSQL and RabbitMQ that you can copy. `send-order` is its producer.

use std::env;

use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, LOG_FILTER, Tx, inbox_handler, shutdown_signal,
};
use sqlx::{PgPool, Postgres};

const TABLES: &str = "CREATE TABLE IF NOT EXISTS charges (account text, cents bigint)";

#[derive(serde::Deserialize)]
struct OrderPlaced {
    account: String,
    cents: i64,
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO charges VALUES ($1, $2)")
        .bind(&order.account)
        .bind(order.cents)
        .execute(&mut *tx)
        .await?;
    tracing::info!(order.account, order.cents, "charging");
    Ok(())
}

fn configure(pool: PgPool, broker: &RabbitMq) -> InboxBuilder<Postgres> {
    Inbox::builder(pool)
        .source("orders", broker.queue("orders").declare(QueueKind::Quorum))
        .register(charge::handler())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let filter = env::var("RUST_LOG").unwrap_or(LOG_FILTER.into());
    tracing_subscriber::fmt().with_env_filter(filter).init();
    let pool = PgPool::connect(&env::var("DATABASE_URL").or(Err("set DATABASE_URL"))?).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    let broker = RabbitMq::new(env::var("AMQP_URL").or(Err("set AMQP_URL"))?);

    configure(pool, &broker)
        .migrate_on_start()
        .build()
        .await? // reports all configuration problems before the first message
        .run_until(shutdown_signal()) // Ctrl-C or SIGTERM
        .await;
    Ok(())
}

#[cfg(test)]
mod tests;
