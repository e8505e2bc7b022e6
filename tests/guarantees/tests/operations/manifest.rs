//! The manifest is stable text that needs no database.

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::{HandlerError, Inbox, SourceConfig, Tx, inbox_handler};
use sqlx::{Sqlite, SqlitePool};

#[inbox_handler(consumer = "billing", on = ["Refunded", "Order placed"], from = "us", id = "payload:/order")]
async fn charge(_: i64, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "audit", mode = "stored")]
async fn audit(_: i64, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn the_manifest_lists_each_subscription_with_its_id_rule_in_a_stable_order() {
    let (pool, broker) = (
        SqlitePool::connect_lazy("sqlite:unused").unwrap(),
        MemoryBroker::new(),
    );
    let builder = Inbox::builder(pool.clone())
        .source("us", broker.queue("us"))
        .source(
            "eu",
            SourceConfig::new(broker.queue("eu")).id_scope("europe"),
        )
        .register(charge::handler())
        .register(audit::handler());
    assert_eq!(
        Vec::from_iter(builder.manifest().lines()),
        [
            "consumer=audit source=eu type=* id=cloudevents,property scope=europe",
            "consumer=audit source=us type=* id=cloudevents,property",
            r#"consumer=billing source=us type="Order placed" id=payload:/order"#,
            "consumer=billing source=us type=Refunded id=payload:/order",
        ]
    );
    let worker = Inbox::builder(pool).register(audit::handler());
    assert_eq!(worker.manifest(), "consumer=audit source=* type=*\n");
}
