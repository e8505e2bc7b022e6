//! The guide's producer reaches each service that has bound a queue, and its retries take no effect.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{assert_in_guide, environment, unique};
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::rabbitmq::{
    Declaration, ExchangeKind, QueueKind, RabbitMq, RabbitMqPublisher, RabbitMqSource,
};
use inbox_runtime::{BoxError, Envelope, InboxBuilder, Tx, inbox_handler};
use lapin::options::QueueDeleteOptions;
use serde_json::Value;
use sqlx::Postgres;

// From outbox.md:

#[rustfmt::skip]
async fn announce(publisher: &RabbitMqPublisher, id: i64) -> Result<(), BoxError> {
    let event = Envelope::json(&serde_json::json!({ "id": id }))?;
    let event = event.id(format!("order-{id}-placed")).message_type("OrderPlaced");
    Ok(publisher.publish("shop/order.placed", &event).await?)
}

#[rustfmt::skip]
fn orders_for(service: &str, broker: &RabbitMq) -> RabbitMqSource {
    let queue = Declaration::new(QueueKind::Quorum).exchange("shop", ExchangeKind::Topic).bind("shop", "order.*");
    broker.queue(format!("{service}.orders")).declare(queue)
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("producer_recipe.rs"));
}

#[inbox_handler(consumer = "billing", from = "billing", on = "OrderPlaced")]
async fn bill(order: Value, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO bills VALUES ($1)");
    insert.bind(order["id"].as_i64()).execute(tx).await?;
    Ok(())
}

#[inbox_handler(consumer = "shipping", from = "shipping", on = "OrderPlaced")]
async fn ship(order: Value, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO parcels VALUES ($1)");
    insert.bind(order["id"].as_i64()).execute(tx).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_service_applies_the_orders_that_two_producers_announced_during_its_stop() {
    let tables = "CREATE TABLE bills (id bigint); CREATE TABLE parcels (id bigint)";
    let deployment = Deployment::new(tables).await;
    let (sandbox, url) = (&deployment.sandbox, environment("AMQP_URL"));
    let broker = RabbitMq::new(&url);
    let (billing, shipping) = (unique("billing"), unique("shipping"));
    let replica = |inbox: InboxBuilder<Postgres>| {
        inbox
            .source("billing", orders_for(&billing, &broker))
            .source("shipping", orders_for(&shipping, &broker))
            .register(bill::handler())
            .register(ship::handler())
    };
    for first_run in deployment.start(replica).await {
        first_run.until_ready().await;
        first_run.stop().await;
    }

    let producers = [broker.publisher(), broker.publisher()];
    for id in 0..20 {
        for producer in &producers {
            announce(producer, id).await.unwrap();
        }
    }
    let replicas = deployment.interrupt("bills", deployment.start(replica));
    let replicas = replicas.await;
    sandbox.until_count(40, "inbox_processed_messages").await;
    deployment.finish(replicas).await;
    for service in [billing, shipping] {
        let queue = TestQueue::attach(&url, format!("{service}.orders")).await;
        let (name, options) = (queue.name.as_str(), QueueDeleteOptions::default());
        let deleted = queue.channel.queue_delete(name.into(), options);
        deleted.await.unwrap();
    }

    let expected = Vec::from_iter((0..20).map(|id| id.to_string()));
    for table in ["bills", "parcels"] {
        let select = format!("SELECT id::text FROM {table} ORDER BY {table}.id");
        assert_eq!(sandbox.texts(&select).await, expected);
    }
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}
