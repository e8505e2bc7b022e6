//! An axum service with a repository layer and row-level security, which now also consumes protobuf messages.
//!
//! The inbox needs `inbox.rs` and the lines that are marked below. The other modules do not know about it.
//!
//! To run the service, create the RabbitMQ queue `orders`, and then:
//!
//! ```text
//! cd examples/existing-service
//! psql "$DATABASE_URL" -f schema.sql
//! APP__DATABASE_URL=$DATABASE_URL APP__AMQP_URL=$AMQP_URL cargo run
//! curl -i http://127.0.0.1:3000/ready
//! ```

mod http;
mod inbox;
mod proto;
mod repository;
#[cfg(test)]
mod tests;

use std::time::Duration;

use config::{ConfigError, Environment, File};
use inbox_runtime::config::InboxSettings;
use inbox_runtime::{BoxError, LOG_FILTER, shutdown_signal};
use sqlx::PgPool;
use tokio::net::TcpListener;

#[derive(serde::Deserialize)]
struct Config {
    address: String,
    database_url: String,
    amqp_url: String,     // inbox
    queue: String,        // inbox
    inbox: InboxSettings, // inbox
}

impl Config {
    fn load() -> Result<Self, ConfigError> {
        config::Config::builder()
            .add_source(File::with_name("config.toml"))
            .add_source(Environment::with_prefix("APP").separator("__"))
            .build()?
            .try_deserialize()
    }
}

async fn serve(config: Config, pool: PgPool, listener: TcpListener) -> Result<(), BoxError> {
    let inbox = inbox::configure(pool.clone(), config).build().await?; // inbox
    let monitor = inbox.monitor(); // inbox
    let router = http::router(pool, move || monitor.health().is_ready()); // inbox
    let server = axum::serve(listener, router).with_graceful_shutdown(shutdown_signal());
    let server = tokio::spawn(server.into_future());
    // The server stops first, so that the inbox can still process its last requests.
    let stop_server = async {
        shutdown_signal().await;
        // Without a limit, a client that has stalled would hold up the shutdown forever.
        let _ = tokio::time::timeout(Duration::from_secs(5), server).await;
    };
    inbox.run_until(stop_server).await; // inbox
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_env_filter(LOG_FILTER).init();
    let config = Config::load()?;
    let pool = PgPool::connect(&config.database_url).await?;
    let listener = TcpListener::bind(&config.address).await?;
    serve(config, pool, listener).await
}
