//! The inbox and its messages. The handlers do nothing, so that no other work hides the cost of the claim.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::{Envelope, HandlerError, Inbox, InboxBuilder, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};

use super::line::{OneByOne, WorkersEnd};
use crate::Result;
use crate::database::address;
use crate::workload::{OrderPlaced, Work};

pub(super) const WORKERS: usize = 4;

/// The interval between creation times, as from a producer of 2,000 messages a second.
pub(super) const SPACING: Duration = Duration::from_micros(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Layout {
    Unpartitioned,
    Partitioned,
}

impl Layout {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Unpartitioned => "unpartitioned",
            Self::Partitioned => "partitioned",
        }
    }
}

#[inbox_handler(consumer = "bench")]
async fn without_time(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
) -> std::result::Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "bench", created_at = "header:created-at")]
async fn with_time(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
) -> std::result::Result<(), HandlerError> {
    Ok(())
}

pub(super) async fn pool(database: &str) -> Result<PgPool> {
    let options = address("POSTGRES_URL")?.database(database);
    let pool = PgPoolOptions::new().max_connections(16);
    Ok(pool.connect_with(options).await?)
}

/// Configures an inbox that does not purge, and has no handler yet.
pub(super) fn builder(pool: &PgPool, layout: Layout, source: WorkersEnd) -> InboxBuilder<Postgres> {
    let retention = Retention::default().purge(None);
    Inbox::builder(pool.clone())
        .source("orders", OneByOne::of(source))
        .retention(match layout {
            Layout::Unpartitioned => retention,
            Layout::Partitioned => retention.partitioned(Partitions::Daily),
        })
}

pub(super) async fn inbox(
    pool: &PgPool,
    layout: Layout,
    source: WorkersEnd,
) -> Result<Inbox<Postgres>> {
    let builder = builder(pool, layout, source).concurrency(WORKERS);
    let builder = match layout {
        Layout::Unpartitioned => builder.register(without_time::handler()),
        Layout::Partitioned => builder.register(with_time::handler()),
    };
    Ok(builder.build().await?)
}

/// Creates a message with a random UUID.
pub(super) fn message(created_at: SystemTime) -> Result<Envelope> {
    let millis = created_at.duration_since(UNIX_EPOCH)?.as_millis();
    let message = Work::of(1)?.messages()[0].clone();
    Ok(message.header("created-at", millis.to_string()))
}
