use inbox_guarantees::http::Client;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{TestDatabase as _, environment, eventually};
use inbox_runtime::Envelope;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use prost::Message as _;
use sqlx::Postgres;

use super::*;

fn order(id: &str, cents: i64) -> Envelope {
    let account = "ada".to_owned();
    Envelope::new(proto::OrderPlaced { account, cents }.encode_to_vec()).id(id)
}

#[tokio::test]
async fn each_order_is_charged_once_and_only_to_its_own_tenant() {
    let (sandbox, queue) = tokio::join!(Postgres::fresh(5), TestQueue::new(QueueKind::Classic));
    let schema = concat!("DROP TABLE accounts;", include_str!("../schema.sql"));
    Postgres::run(&sandbox.pool, schema).await;
    let config = Config {
        amqp_url: environment("AMQP_URL"),
        queue: queue.name.clone(),
        ..Config::load().unwrap()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (client, address) = (Client::default(), listener.local_addr().unwrap());
    let pool = sandbox.pool.clone();
    tokio::spawn(async { serve(config, pool, listener).await.unwrap() });

    let probe = async |path| client.get(&format!("http://{address}/{path}")).await.status;
    assert_eq!(probe("live").await, 200);
    eventually("readiness", || async { probe("ready").await == 200 }).await;
    let account = |tenant| format!("http://{address}/tenants/{tenant}/accounts/ada");
    for tenant in ["north", "south"] {
        assert_eq!(client.post(&account(tenant), &[], "").await.status, 200);
    }

    for message in [
        order("order-1", 100).header("x-tenant", "north"),
        order("order-1", 100).header("x-tenant", "north"),
        order("order-1", 20).header("x-tenant", "south"),
        order("no-account", 3).header("x-tenant", "west"),
        order("no-tenant", 4),
    ] {
        queue.publish(message).await;
    }
    eventually("all orders", || async {
        sandbox.claims_total().await == 2 && sandbox.dead_letters().await.len() == 2
    })
    .await;
    let mut reasons = sandbox.dead_letters().await;
    reasons.sort();
    assert_eq!(reasons, ["invalid_tenant", "rejected"]);
    assert_eq!(client.get(&account("north")).await.text(), "-100");
    assert_eq!(client.get(&account("south")).await.text(), "-20");
}
