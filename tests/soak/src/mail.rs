//! A second consumer, which a deploy adds, rolls back, adds again and finally renames.

use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase};
use inbox_runtime::{InboxBuilder, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;

pub(crate) const TABLE: &str = "CREATE TABLE mailed (position BIGSERIAL PRIMARY KEY, account TEXT NOT NULL, number BIGINT NOT NULL)";

/// The name that the consumer has in a build.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Mail {
    Absent,
    Added,
    Renamed,
}

#[inbox_handler(consumer = "mail", order_by = "payload:/account")]
async fn send(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO mailed (account, number) VALUES ($1, $2)");
    insert
        .bind(order.account)
        .bind(order.amount)
        .execute(tx)
        .await
        .map(drop)
}

#[inbox_handler(consumer = "mailer", order_by = "payload:/account")]
async fn send_renamed(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    send(order, tx).await
}

impl Mail {
    pub(crate) fn register(self, builder: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
        match self {
            Self::Absent => builder,
            Self::Added => builder.register(send::handler()),
            Self::Renamed => builder.register(send_renamed::handler()),
        }
    }
}

/// The faults of the second consumer.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Faults {
    pub(crate) out_of_order: i64,
    pub(crate) lost: i64,
    pub(crate) doubled: i64,
}

/// Judges the orders after `covered_after`, up to `last`.
pub(crate) async fn judge<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    covered_after: i64,
    last: i64,
) -> Faults {
    let covered =
        format!("SELECT count(DISTINCT number) FROM mailed WHERE number > {covered_after}");
    let overtaken = "(SELECT number < lag(number) OVER (PARTITION BY account ORDER BY position) AS is_late FROM mailed) \
        AS sent WHERE is_late";
    Faults {
        out_of_order: sandbox.count(overtaken).await,
        lost: last - covered_after - sandbox.number(&covered).await,
        doubled: sandbox
            .number("SELECT count(*) - count(DISTINCT number) FROM mailed")
            .await,
    }
}
