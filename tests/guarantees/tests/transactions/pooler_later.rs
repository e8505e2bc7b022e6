//! The database's address moves to PgBouncer while an inbox with direct connections runs.

use inbox_guarantees::proxy::{FaultProxy, Proxied as _};
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, environment,
    eventually, order,
};
use inbox_runtime::{MessageId, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

use super::pooler::{Neighbors, assert_untouched, through_pooler};

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "audit", on = "Stored", mode = "stored")]
async fn audit(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    charge(order, tx, id).await
}

/// Starts on direct connections, and then moves the address and delivers twenty messages.
async fn moved(sandbox: &Sandbox<Postgres>, cache: usize) -> (FaultProxy, Running) {
    let (address, options) = Postgres::proxy_to(sandbox).await;
    let pool = PgPool::connect_lazy_with(options.statement_cache_capacity(cache));
    let inbox = sandbox
        .inbox_on(pool)
        .fast_polls()
        .register(charge::handler());
    let running = inbox.register(audit::handler()).start().await;
    sandbox.deliver(order("direct")).await;
    let pooler = through_pooler(sandbox);
    address.redirect(
        format!("{}:{}", pooler.get_host(), pooler.get_port())
            .parse()
            .unwrap(),
    );
    address.cut();
    for n in 0..10 {
        sandbox.publish(order(&format!("inline-{n}")));
        sandbox.publish(order(&format!("stored-{n}")).message_type("Stored"));
    }
    (address, running)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_inbox_carries_on_and_the_other_clients_notice_nothing() {
    let sandbox = Postgres::fresh(2).await;
    let neighbors = Neighbors::start(&sandbox).await;
    let (_address, running) = moved(&sandbox, 0).await;
    sandbox.until_count(21, "ledger").await;
    running.stop().await;
    sandbox.assert_balanced().await;
    assert_untouched(
        &PgPool::connect_lazy_with(through_pooler(&sandbox)),
        &sandbox,
    )
    .await;
    neighbors.assert_undisturbed();
}

#[tokio::test]
async fn a_statement_cache_that_the_pooler_does_not_support_is_an_outage_with_a_remedy() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Postgres::fresh(2).await;
    let (address, running) = moved(&sandbox, 100).await;
    if environment("PGBOUNCER_URL").contains("statement-cache-capacity=0") {
        let has_remedy = || log.text().contains(".statement_cache_capacity(0)");
        eventually("the remedy is logged", || async { has_remedy() }).await;
        assert_eq!(sandbox.ledger().await, ["direct"]);
        let direct = sandbox.pool.connect_options();
        address.redirect(
            format!("{}:{}", direct.get_host(), direct.get_port())
                .parse()
                .unwrap(),
        );
        address.cut();
    }
    sandbox.until_count(21, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.count("inbox_attempts WHERE attempts > 0").await, 0);
}
