//! A relay that is notified of a message does not wait for its next poll.
//!
//! Each test uses a unique outbox name, because all tests can share one process.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, eventually, on_each_database_tiered, order, unique,
};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Tx, inbox_handler};
use sqlx::Postgres;

use crate::producer::{HOUR, Producer, SECOND, several_polls};

/// Creates tables whose outbox has a unique name.
async fn own_outbox<Db: inbox_guarantees::TestDatabase>(producer: &Producer<Db>) -> Tables {
    let tables = Tables::default().prefix(&unique("o").replace('-', "_"));
    inbox_runtime::schema::migrate_tables(&producer.sandbox.pool, &tables)
        .await
        .unwrap();
    tables
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(_: OrderPlaced, tx: &mut Tx<Db>) -> sqlx::Result<()> {
        tx.publish("events", "charged").await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_sends_messages_from_its_own_process_without_polling() {
        let producer = Producer::<Db>::new().await;
        let tables = own_outbox(&producer).await;
        let inbox = producer
            .inbox()
            .register(charge::handler())
            .relay(producer.post.clone());
        let running = inbox
            .tables(tables.clone())
            .poll_interval(HOUR)
            .start()
            .await;
        several_polls().await;
        producer.sandbox.publish(order("m-1"));
        producer.post.expect(&["charged"]).await;

        let mut tx = producer.sandbox.pool.begin().await.unwrap();
        tx.publish("events", "placed")
            .tables(&tables)
            .await
            .unwrap();
        several_polls().await;
        tx.commit().await.unwrap();
        producer.post.expect(&["charged", "placed"]).await;
        running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn postgres_wakes_the_relay_of_another_process() {
    let producer = Producer::<Postgres>::new().await;
    let tables = own_outbox(&producer).await;
    let relay = producer
        .relay()
        .tables(tables.clone())
        .poll_interval(HOUR)
        .listen_notify()
        .start()
        .await;
    let inbox = producer.inbox().register(postgres::charge::handler());
    let service = inbox.tables(tables.clone()).listen_notify().start().await;
    let listeners = "pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'";
    eventually("both listen", || async {
        producer.sandbox.count(listeners).await == 2
    })
    .await;
    several_polls().await;
    producer.sandbox.publish(order("m-1"));
    producer.post.expect(&["charged"]).await;
    tokio::join!(relay.stop(), service.stop());
}

/// A relay in this process would wake without the notification, so the test listens instead.
#[tokio::test(flavor = "multi_thread")]
async fn an_application_notifies_the_channel_that_relays_listen_to() {
    let producer = Producer::<Postgres>::new().await;
    let relay = producer.relay().listen_notify().start().await;
    let listens = "pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'";
    eventually("it listens", || async {
        producer.sandbox.count(listens).await == 1
    })
    .await;
    let listen = format!("SELECT query FROM {listens}");
    let listen: String = sqlx::query_scalar(sqlx::AssertSqlSafe(listen))
        .fetch_one(&producer.sandbox.pool)
        .await
        .unwrap();
    let mut listener = sqlx::postgres::PgListener::connect_with(&producer.sandbox.pool)
        .await
        .unwrap();
    sqlx::raw_sql(sqlx::AssertSqlSafe(listen))
        .execute(&mut listener)
        .await
        .unwrap();

    let mut tx = producer.sandbox.pool.begin().await.unwrap();
    tx.publish("events", "placed").notify().await.unwrap();
    tx.commit().await.unwrap();
    tokio::time::timeout(120 * SECOND, listener.recv())
        .await
        .unwrap()
        .unwrap();
    relay.stop().await;
}
