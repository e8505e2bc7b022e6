//! Classifiers, rejecting extractors, and postponed messages.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::extract::{ExtractError, FromDelivery, Incoming};
use inbox_runtime::handler::ErrorAction;
use inbox_runtime::{Envelope, HandlerError, MessageId, Outcome, Tx, inbox_handler};
use sqlx::Postgres;

const HOUR: Duration = Duration::from_hours(1);

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("the account is closed")]
    Closed,
    #[error("the order has not arrived")]
    Early,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn fail(_: (), tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        Err(match id.as_str() {
            "closed" => OrderError::Closed.into(),
            "anyhow" => anyhow::Error::new(OrderError::Closed).into(),
            "context" => anyhow::Error::new(OrderError::Closed)
                .context("charging")
                .into(),
            "early" => OrderError::Early.into(),
            "explicit" => HandlerError::retry_after(HOUR, OrderError::Closed),
            // Like a repository, this bypasses `Tx`, so only the returned error shows that the schema is at fault.
            _ => OrderError::from(
                sqlx::query("SELECT * FROM missing")
                    .execute(&mut **tx)
                    .await
                    .unwrap_err(),
            )
            .into(),
        })
    }

    #[tokio::test]
    async fn a_classifier_decides_unless_the_handler_or_the_database_has() {
        let sandbox = Db::fresh(5).await;
        let builder = sandbox
            .builder()
            .register(fail::handler())
            .classify(|error| match error {
                OrderError::Closed | OrderError::Database(_) => ErrorAction::Reject,
                OrderError::Early => ErrorAction::Postpone(HOUR),
            });
        let inbox = builder.build().await.unwrap();
        let process = async |id| {
            (
                inbox.process(Envelope::new("").id(id)).await.unwrap(),
                sandbox.attempts(id).await,
            )
        };
        for id in ["closed", "anyhow", "context"] {
            assert_eq!(process(id).await, (Outcome::DeadLettered, 1), "{id}");
        }
        assert_eq!(process("early").await, (Outcome::Retry(HOUR), 0));
        assert_eq!(process("explicit").await, (Outcome::Retry(HOUR), 1));
        assert!(matches!(process("schema").await, (Outcome::Retry(_), 0)));
    }
);

struct Tenant;

impl FromDelivery for Tenant {
    fn from_delivery(incoming: &Incoming<'_>) -> Result<Self, ExtractError> {
        let header = incoming.envelope().headers.get("x-tenant");
        header
            .map(|_| Self)
            .ok_or_else(|| ExtractError::reject("no tenant"))
    }
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn after_opening(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    _: Tenant,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    let opening = sqlx::query("SELECT FROM ledger WHERE msg_id = 'opening'");
    match opening.fetch_optional(tx).await? {
        Some(_) => Ok(()),
        None => Err(HandlerError::postpone(
            Duration::from_millis(200),
            "the account is not open",
        )),
    }
}

#[tokio::test]
async fn rejected_and_postponed_messages_do_not_block_their_source() {
    let sandbox = Postgres::fresh(5).await;
    // More than the prefetch, and than the circuit breaker allows.
    for n in 0..12 {
        sandbox.publish(order(&format!("no-tenant-{n}")));
    }
    let ids = ["m-1", "m-2", "m-3", "opening"];
    let builder = sandbox
        .inbox()
        .register(after_opening::handler())
        .concurrency(2)
        .circuit_breaker(inbox_runtime::config::CircuitBreaker::default())
        .prefetch(2);
    let running = builder.start().await;
    for id in ids {
        sandbox.deliver(order(id).header("x-tenant", "acme")).await;
    }
    eventually("all are processed", || async {
        sandbox.claims_total().await == 4
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["rejected"; 12]);
    assert_eq!(sandbox.ledger_total().await, 4);
}
