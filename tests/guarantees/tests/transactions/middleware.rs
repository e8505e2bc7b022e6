//! Middleware runs in the transaction of every kind of handler, and commits or rolls back with it.

use inbox_guarantees::script::{Script, Step, swallow};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, eventually, on_each_database, order,
};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::{
    Batch, Envelope, HandlerError, Inbox, MessageId, Outcome, State, Steps, Tx, inbox_handler,
};
use sqlx::Postgres;

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", max_attempts = 1)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "WithSteps", max_attempts = 1)]
    async fn charge_after_steps(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str() != "no-transaction" {
            let mut tx = steps.begin().await;
            bill!(Db, order, id, tx);
        }
        Ok(())
    }

    async fn note(tx: &mut Tx<Db>, text: &str) -> sqlx::Result<()> {
        Db::bill(
            tx,
            &OrderPlaced {
                account: "acc-2".into(),
                amount: 0,
            },
            text,
        )
        .await
    }

    async fn outer(mut call: HandlerCall<'_, Db>) -> Result<Handled<'_, Db>, HandlerError> {
        let (id, State::<Script>(script)) = (call.common(|message| message.id())?, call.extract()?);
        note(call.tx(), "before").await?;
        let mut handled = call.run().await?;
        note(handled.tx(), "after").await?;
        script.play(id, handled.tx()).await?;
        Ok(handled)
    }

    async fn inner(mut call: HandlerCall<'_, Db>) -> Result<Handled<'_, Db>, HandlerError> {
        note(call.tx(), "inner").await?;
        call.run().await
    }

    async fn inbox(pool: &sqlx::Pool<Db>, script: Script) -> Inbox<Db> {
        let builder = Inbox::builder(pool.clone()).state(script);
        let builder = builder
            .register(charge::handler().middleware(inner))
            .register(charge_after_steps::handler());
        builder.middleware(outer).build().await.unwrap()
    }

    #[tokio::test]
    async fn middleware_runs_in_order_around_each_handler_but_not_for_duplicates() {
        let sandbox = Db::fresh(5).await;
        let inbox = inbox(&sandbox.pool, Script::default()).await;
        for (id, kind) in [
            ("plain", "OrderPlaced"),
            ("steps", "WithSteps"),
            ("no-transaction", "WithSteps"),
        ] {
            for outcome in [Outcome::Processed, Outcome::Duplicate] {
                assert_eq!(
                    inbox.process(order(id).message_type(kind)).await,
                    Ok(outcome)
                );
            }
        }
        let rows = sandbox.ledger().await;
        assert_eq!(
            rows.join(" "),
            "before inner plain after before steps after before after"
        );
    }

    #[tokio::test]
    async fn a_failure_in_or_behind_middleware_commits_nothing() {
        let sandbox = Db::fresh(5).await;
        let script = Script::default();
        let inbox = inbox(&sandbox.pool, script.clone()).await;
        for kind in ["OrderPlaced", "WithSteps"] {
            let ends_transaction = (!Db::REFUSES_ROLLBACK).then(|| swallow("ROLLBACK"));
            for (n, step) in [Step::Fail("no"), Step::Panic("no")]
                .into_iter()
                .chain(ends_transaction)
                .enumerate()
            {
                let id = format!("{kind}-{n}");
                drop(script.clone().always(&id, [step]));
                assert_eq!(
                    inbox.process(order(&id).message_type(kind)).await,
                    Ok(Outcome::DeadLettered)
                );
            }
            assert_eq!(
                inbox
                    .process(Envelope::new("{").id(kind).message_type(kind))
                    .await,
                Ok(Outcome::DeadLettered)
            );
            assert_eq!(sandbox.dead_letters().await.last().unwrap(), "undecodable");
        }
        assert_eq!(
            (sandbox.ledger_total().await, sandbox.claims_total().await),
            (0, 0)
        );
    }
);

/// Changes only the rows that row-level security shows.
async fn credit(tx: &mut Tx<Postgres>, amount: i64) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE accounts SET balance = balance + $1");
    update.bind(amount).execute(tx).await.map(drop)
}

#[inbox_handler(consumer = "billing", messages_per_transaction = 16)]
async fn shared(amount: i64, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    credit(tx, amount).await
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn stored_with_steps(amount: i64, steps: Steps<Postgres>) -> sqlx::Result<()> {
    let amount = steps
        .run("call", |_| async { Ok::<_, sqlx::Error>(amount) })
        .await?;
    credit(&mut *steps.begin().await, amount).await
}

#[inbox_handler(consumer = "billing", batch(max = 6, linger = "2s"))]
async fn batched(amounts: Batch<i64>, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    credit(tx, amounts.iter().map(|amount| **amount).sum()).await
}

async fn with_tenant(
    mut call: HandlerCall<'_, Postgres>,
) -> Result<Handled<'_, Postgres>, HandlerError> {
    // The fallback must not reach the messages of a mixed batch.
    let tenant = call.header("x-tenant").unwrap_or("acc-2");
    let State::<String>(role) = call.extract()?;
    let set =
        sqlx::query("SELECT set_config('app.tenant', $1, true), set_config('role', $2, true)");
    set.bind(tenant).bind(role).execute(call.tx()).await?;
    call.run().await
}

async fn assert_each_tenant_gets_its_own(handler: HandlerFn<Postgres>) {
    let sandbox = Postgres::fresh(5).await;
    let role = sandbox.role().await;
    let secure = format!(
        "GRANT ALL ON accounts TO {role}; ALTER TABLE accounts ENABLE ROW LEVEL SECURITY;
         CREATE POLICY own ON accounts USING (id = current_setting('app.tenant'))"
    );
    sandbox.run(&secure).await;
    for (amount, tenant) in [
        ("1", "acc-1"),
        ("2", "acc-1"),
        ("10", "acc-2"),
        ("{", "acc-1"),
        ("4", "acc-1"),
    ] {
        sandbox.publish(Envelope::new(amount).id(amount).header("x-tenant", tenant));
    }
    sandbox.publish(Envelope::new("20").id("20"));
    let builder = sandbox
        .inbox()
        .register(handler.max_attempts(1))
        .middleware(with_tenant)
        .state(role)
        .concurrency(1);
    let running = builder.start().await;
    sandbox.until_acked().await;
    eventually("all messages are finished", || async {
        sandbox.claims_total().await + sandbox.dead_letters().await.len() as i64 == 6
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["undecodable"]);
    assert_eq!(
        (
            sandbox.balance("acc-1").await,
            sandbox.balance("acc-2").await
        ),
        (7, 30)
    );
}

#[tokio::test]
async fn each_message_of_a_shared_transaction_runs_as_its_own_tenant() {
    assert_each_tenant_gets_its_own(shared::handler()).await;
}

#[tokio::test]
async fn the_transaction_of_a_handler_with_steps_runs_as_its_tenant() {
    assert_each_tenant_gets_its_own(stored_with_steps::handler()).await;
}

#[tokio::test]
async fn a_batch_of_several_tenants_is_split_without_spending_attempts() {
    assert_each_tenant_gets_its_own(batched::handler()).await;
}
