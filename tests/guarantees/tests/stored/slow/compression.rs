//! PostgreSQL compresses a stored message with lz4, unless its user has chosen a method.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, order};
use inbox_runtime::{Tx, inbox_handler};
use sqlx::Postgres;
use sqlx::postgres::PgPoolOptions;

/// Records the method that its own rows would get.
#[inbox_handler(consumer = "billing", mode = "stored")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let select = sqlx::query_scalar("SHOW default_toast_compression");
    let method: String = select.fetch_one(&mut *tx).await?;
    Postgres::bill(tx, &order, &method).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_stored_message_gets_lz4_and_only_by_default() {
    let chosen = [("default_toast_compression", "pglz")];
    for (settings, method) in [(&[][..], "lz4"), (&chosen[..], "pglz")] {
        let sandbox = Postgres::fresh(2).await;
        let options = (*sandbox.pool.connect_options()).clone();
        let pool = PgPoolOptions::new().connect_lazy_with(options.options(settings.to_vec()));
        let inbox = sandbox.inbox_on(pool).register(charge::handler());
        let running = inbox.start().await;
        let note = "long ".repeat(20_000);
        let body = format!(r#"{{"account":"acc-1","amount":1,"note":"{note}"}}"#);
        sandbox.deliver(order("m-1").with_body(body)).await;
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
        let select = "SELECT pg_column_compression(payload) FROM inbox_messages";
        assert_eq!(sandbox.texts(select).await, [method]);
        assert_eq!(sandbox.ledger().await, ["pglz"]);
    }
}
