use inbox_runtime::Envelope;
use inbox_runtime::testing::{TestInbox, TestOutcome};

use super::*;

#[sqlx::test]
async fn an_order_is_charged_once(pool: PgPool) -> sqlx::Result<()> {
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    let inbox = TestInbox::start(&pool, |inbox| configure(inbox, "amqp://unused")).await;
    let real = r#"{"event_id": "e-1", "type": "OrderPlaced", "account": "ada", "cents": 4200}"#;
    let order = |n| Envelope::new(real.replace("e-1", &format!("e-{n}")));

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
    let inbox = Inbox::builder(PgPool::connect_lazy("postgres://unused")?);
    assert_eq!(
        configure(inbox, "amqp://unused").manifest(),
        "consumer=billing source=orders type=OrderPlaced id=payload:/event_id\n"
    );
    Ok(())
}
