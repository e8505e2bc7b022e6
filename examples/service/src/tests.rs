use inbox_runtime::testing::{TestInbox, TestOutcome, message};

use super::*;

#[sqlx::test]
async fn an_order_is_charged_once(pool: PgPool) -> sqlx::Result<()> {
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    let inbox = TestInbox::start(&pool, |inbox| inbox.register(charge::handler())).await;
    let body = serde_json::json!({ "account": "ada", "cents": 4200 });
    let order = |n| message(format!("order-{n}"), &body).message_type("OrderPlaced");

    assert_eq!(inbox.deliver(order(0)).await, TestOutcome::Processed);
    assert_eq!(inbox.deliver(order(0)).await, TestOutcome::Duplicate);

    // Checks that each order adds one row despite duplicates, crashes and SQL errors.
    let charges = || sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(&pool);
    inbox.checks(order, charges).all().await;
    Ok(())
}

// Fails if a consumer is renamed, receives different messages, or reads ids from another place.
#[tokio::test]
async fn the_manifest_is_unchanged() -> sqlx::Result<()> {
    let pool = PgPool::connect_lazy("postgres://unused")?;
    assert_eq!(
        configure(pool, &RabbitMq::new("amqp://unused")).manifest(),
        "consumer=billing source=orders type=OrderPlaced \
         id=cloudevents,property,header:message-id,header:x-message-id\n"
    );
    Ok(())
}
