//! A relay or process with a weaker setting still waits for the standbys that another one has required. One without
//! a setting is told about a standby that nobody waits for.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_raised};
use inbox_guarantees::replication::{Cluster, Replication};
use inbox_guarantees::{OrderPlaced, Running, TestDatabase as _, eventually, from_orders, order};
use inbox_runtime::admin::Admin;
use inbox_runtime::config::Durability;
use inbox_runtime::monitor::{AlertKind, Monitor};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Inbox, MessageId, Outcome, Tx, inbox_handler};
use sqlx::Postgres;

const POLL: Duration = Duration::from_millis(50);

/// No standby has this name, so nothing is ever replicated.
fn unreachable() -> Durability {
    Durability::named_standbys(["elsewhere"])
}

fn suggests(monitor: &Monitor, command: &str) -> bool {
    monitor.health().alerts.text().contains(command)
}

#[inbox_handler(consumer = "billing")]
async fn book(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_relay_waits_for_the_standbys_of_consumers_and_other_relays() {
    let cluster = Cluster::start(Replication::Asynchronous).await;
    let sandbox = &cluster.sandbox;
    let builder = || {
        let builder = Inbox::builder(cluster.pool("billing", 8)).poll_interval(POLL);
        builder.durability(Durability::primary())
    };
    let relay = builder()
        .relay(sandbox.broker.clone())
        .build()
        .await
        .unwrap();
    let (admin, monitor, running) = (
        relay.admin().as_operator("ada"),
        relay.monitor(),
        Running::start(relay),
    );
    let warns = async |text: &str| {
        let report = Admin::check(&cluster.pool("check", 4), &Tables::default()).await;
        report.unwrap().warnings.concat().contains(text)
    };
    eventually("a warning about the standby", || warns("a failover loses")).await;
    let grant = "GRANT pg_read_all_stats TO inbox";
    Postgres::run(&cluster.admin, "REVOKE pg_read_all_stats FROM inbox").await;
    assert!(warns(grant).await, "a hidden standby is not checked");
    Postgres::run(&cluster.admin, grant).await;
    for owner in [
        builder().register(book::handler()),
        builder().relay(sandbox.broker.clone()),
    ] {
        owner.durability(unreachable()).build().await.unwrap();
    }
    assert!(
        !warns("a failover").await,
        "the only consumer waits for standbys"
    );
    let mut tx = sandbox.pool.begin().await.unwrap();
    tx.publish("events", &1).await.unwrap();
    tx.commit().await.unwrap();

    let sent = || sandbox.broker.queue_state("events").ready;
    eventually("the relay waits for both", || async {
        assert_eq!(sent(), 0, "the message is not replicated");
        suggests(&monitor, "inbox consumers reset-durability billing")
            && suggests(&monitor, "inbox outbox reset-durability")
    })
    .await;
    admin.reset_durability("billing").await.unwrap();
    admin.outbox().reset_durability().await.unwrap();
    eventually("the message is sent", || async { sent() == 1 }).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_process_of_a_consumer_waits_for_its_standbys() {
    let cluster = Cluster::start(Replication::Asynchronous).await;
    let sandbox = &cluster.sandbox;
    let builder = || {
        let builder = Inbox::builder(cluster.pool("billing", 8)).poll_interval(POLL);
        builder
            .source("orders", sandbox.broker.queue("orders"))
            .register(book::handler())
            .durability(Durability::primary())
            .commit_timeout(Duration::from_secs(2))
    };
    let earlier = builder().build().await.unwrap();
    let (admin, monitor, running) = (
        earlier.admin().as_operator("ada"),
        earlier.monitor(),
        Running::start(earlier),
    );
    builder().durability(unreachable()).build().await.unwrap();

    let later = builder().build().await.unwrap();
    let outcome = later.process(from_orders(order("m-1"))).await.unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    eventually("the running process follows the record", || async {
        suggests(&monitor, "inbox consumers reset-durability billing")
    })
    .await;
    sandbox.publish(order("m-1"));
    sandbox.publish(order("m-2"));
    sandbox.until_count(2, "ledger").await;
    let outcome = later.process(from_orders(order("m-2"))).await.unwrap();
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
    assert!(sandbox.broker.settled().is_empty());

    admin.reset_durability("billing").await.unwrap();
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_asynchronous_standby_stops_a_new_installation_and_raises_an_alert_in_others() {
    let cluster = Cluster::start(Replication::Asynchronous).await;
    let builder = || {
        let inbox = cluster.sandbox.inbox_on(cluster.pool("billing", 8));
        inbox.register(book::handler())
    };
    // While the states are hidden, the client may be no standby, and waiting for it would never end.
    let (grant, wait) = ("GRANT pg_read_all_stats TO inbox", "standbys(1)");
    for (privileges, remedy, not) in [
        ("REVOKE pg_read_all_stats FROM inbox", grant, wait),
        (grant, wait, grant),
    ] {
        Postgres::run(&cluster.admin, privileges).await;
        let error = builder().build().await.unwrap_err().to_string();
        assert!(error.contains(remedy) && !error.contains(not), "{error}");
        assert!(error.contains("Durability::primary()"), "{error}");
    }
    for (builder, has_alert) in [
        (builder().durability(Durability::primary()), false),
        (builder(), true),
    ] {
        let alerts = builder.build().await.unwrap().monitor().health().alerts;
        assert_eq!(alerts.has(AlertKind::UnsafeSetup), has_alert);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_added_later_raises_an_alert_until_commits_wait_for_one() {
    let cluster = Cluster::start(Replication::Asynchronous).await;
    let streams = async |count| {
        let select = "SELECT count(*) FROM pg_stat_replication";
        Postgres::number(&cluster.admin, select).await == count
    };
    cluster.cut_link();
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    Postgres::run(&cluster.admin, end).await;
    eventually("the standby has gone", || streams(0)).await;
    let inbox = cluster.sandbox.inbox_on(cluster.pool("billing", 8));
    let inbox = inbox.register(book::handler()).poll_interval(POLL / 5);
    let running = Running::start(inbox.build().await.unwrap());
    cluster.link_with_delay(Duration::ZERO);
    until_raised(&running.monitor(), AlertKind::UnsafeSetup).await;

    for statement in [
        "ALTER SYSTEM SET synchronous_standby_names = '*'",
        "SELECT pg_reload_conf()",
    ] {
        Postgres::run(&cluster.admin, statement).await;
    }
    until_cleared(&running.monitor(), AlertKind::UnsafeSetup).await;
    running.stop().await;
}
