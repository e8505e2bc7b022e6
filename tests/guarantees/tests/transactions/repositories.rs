//! Functions that were written for sqlx's own types take part in the handler's transaction and its outbox.

use inbox_guarantees::{TestDatabase, on_each_database};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Batch, Envelope, HandlerError, Outcome, State, Steps, Tx, inbox_handler};
use sqlx::{Acquire, Pool, Postgres, Transaction};

on_each_database!(
    async fn save(tx: &mut Transaction<'_, Db>) -> sqlx::Result<()> {
        sqlx::query("UPDATE accounts SET balance = balance + 1")
            .execute(&mut **tx)
            .await?;
        tx.publish("events", &1).await.map(drop)
    }

    #[expect(
        clippy::manual_async_fn,
        reason = "sqlx documents this form for `Acquire` in a `Send` future"
    )]
    fn save_nested<'a, 'c>(
        db: impl Acquire<'c, Database = Db> + Send + 'a,
    ) -> impl Future<Output = sqlx::Result<()>> + Send + 'a {
        async move {
            let mut tx = db.begin().await?;
            save(&mut tx).await?;
            tx.commit().await
        }
    }

    #[inbox_handler(consumer = "billing")]
    async fn charge(succeeds: bool, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        save(&mut *tx.as_sqlx().await?).await?;
        tx.publish("events", &1).await?;
        save_nested(&mut *tx).await?;
        succeeds
            .then_some(())
            .ok_or_else(|| HandlerError::reject("no"))
    }

    #[inbox_handler(consumer = "billing")]
    async fn charge_after_steps(succeeds: bool, steps: Steps<Db>) -> Result<(), HandlerError> {
        charge(succeeds, &mut *steps.begin().await).await
    }

    #[tokio::test]
    async fn a_repository_commits_and_publishes_with_its_handler() {
        let sandbox = Db::fresh(5).await;
        let mut runs = Vec::new();
        for handler in [charge::handler(), charge_after_steps::handler()] {
            let builder = sandbox
                .builder()
                .tables(Tables::default().prefix("own"))
                .migrate_on_start();
            let inbox = builder
                .register(handler)
                .propagate_headers(["X-Tenant"])
                .build()
                .await
                .unwrap();
            let message = Envelope::new("true")
                .id("m-1")
                .header("x-tenant", "acme")
                .header("x-other", "secret");
            assert_eq!(inbox.process(message).await, Ok(Outcome::Processed));
            assert_eq!(
                inbox.process(Envelope::new("false").id("m-2")).await,
                Ok(Outcome::DeadLettered)
            );
            assert_eq!(sandbox.balance("acc-1").await, 2);
            let ids = "SELECT DISTINCT message_id FROM own_outbox WHERE headers LIKE '%acme%' AND headers NOT LIKE '%secret%' ORDER BY 1";
            runs.push(sandbox.texts(ids).await);
            let restore = "DELETE FROM own_outbox; DELETE FROM own_processed; DELETE FROM own_dead_letters; UPDATE accounts SET balance = 0";
            sandbox.run(restore).await;
        }
        assert_eq!(runs[0].len(), 3);
        assert_eq!(runs[0], runs[1]);
    }
);

#[inbox_handler(consumer = "billing")]
async fn elsewhere(
    _: (),
    _: &mut Tx<Postgres>,
    State(pool): State<Pool<Postgres>>,
) -> sqlx::Result<()> {
    let mut own = pool.begin().await?;
    own.publish("events", &1).await?;
    own.commit().await
}

#[inbox_handler(consumer = "reports", batch(max = 2), max_attempts = 1)]
async fn without_cause(_: Batch<()>, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    tx.publish("events", &1).id("report-1").await.map(drop)
}

#[tokio::test]
async fn another_transaction_inherits_no_headers_and_a_batch_cannot_lose_them() {
    let sandbox = Postgres::fresh(5).await;
    let builder = sandbox
        .builder()
        .register(elsewhere::handler())
        .register(without_cause::handler())
        .state(sandbox.pool.clone())
        .propagate_headers(["x-tenant"]);
    let message = Envelope::new("").id("m-1").header("x-tenant", "acme");
    let outcome = builder.build().await.unwrap().process(message).await;
    assert_eq!(outcome, Ok(Outcome::DeadLettered));
    assert!(sandbox.dead_letter_texts().await[0].contains("caused_by"));
    let published = sandbox.texts("SELECT headers FROM inbox_outbox").await;
    assert!(
        matches!(&*published, [one] if !one.contains("acme")),
        "{published:?}"
    );
}
