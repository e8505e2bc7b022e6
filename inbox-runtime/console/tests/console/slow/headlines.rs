//! In each of these incidents, the first line of `inbox status` and of the overview names the cause or the handler.
//!
//! They shorten the settings. With `INBOX_DEFAULT_SETTINGS=1` they do not, and take about five minutes.

use std::time::Duration;

use inbox_guarantees::http::Client;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _, environment, order,
};
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::browser::Browser;
use crate::cli::{command, inbox};
use crate::dashboard::{look_at, serve};

fn has_defaults() -> bool {
    std::env::var_os("INBOX_DEFAULT_SETTINGS").is_some()
}

async fn start(inbox: InboxBuilder<Postgres>) -> Running {
    if has_defaults() {
        return inbox.start().await;
    }
    let inbox = inbox
        .fast_polls()
        .report_interval(Duration::from_millis(200));
    inbox.behind_threshold(Duration::from_secs(1)).start().await
}

/// Waits until the headline of `status` contains all `parts`, checks the overview, and returns that headline.
async fn until_headline(sandbox: &Sandbox<Postgres>, parts: &[&str]) -> String {
    let (began, url) = (Instant::now(), serve(&sandbox.pool).await);
    let (limit, pause) = match has_defaults() {
        true => (Duration::from_mins(6), Duration::from_secs(5)),
        false => (Duration::from_mins(2), Duration::from_millis(200)),
    };
    loop {
        let output = command(&sandbox.url, "status").output().await.unwrap();
        let status = String::from_utf8(output.stdout).unwrap();
        let (first, _) = status.split_once("\nInstallation:").unwrap_or_default();
        let page = Client::default().get(&url).await;
        let (_, banner) = page.text().split_once("<h1").unwrap();
        let (banner, _) = banner.split_once("</div>").unwrap();
        if parts
            .iter()
            .all(|it| first.contains(it) && banner.contains(it))
        {
            // Only a cause, which may quote a handler's error, keeps its backticks.
            let (symptom, _) = banner.split_once("</h1>").unwrap();
            assert!(!symptom.contains('`'), "{banner}");
            println!("after {:.0?}: {status}", began.elapsed());
            return first.to_owned();
        }
        assert!(began.elapsed() < limit, "{parts:?}: {status}");
        sleep(pause).await;
    }
}

#[inbox_handler(consumer = "billing", mode = "stored", order_by = "key")]
async fn book(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    if id.as_str() == "stuck" {
        return Err(HandlerError::new("the bank does not know `acc-1`"));
    }
    Ok(Postgres::bill(tx, &order, id.as_str()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_stuck_behind_a_retry() {
    let sandbox = Postgres::fresh(10).await;
    let running = start(sandbox.inbox().register(book::handler())).await;
    for id in ["stuck", "m-1", "m-2"] {
        sandbox.publish(order(id).key("ada"));
    }
    let other_keys = async {
        for n in 0..u64::MAX {
            sandbox.publish(order(&format!("other-{n}")).key("bob"));
            sleep(Duration::from_millis(500)).await;
        }
    };
    let parts = ["has been unfinished", "stuck", "the bank does not know"];
    let headline = tokio::select! {
        headline = until_headline(&sandbox, &parts) => headline,
        () = other_keys => unreachable!(),
    };
    let blocked = inbox(&sandbox.url, "waiting list --state blocked --key ada", 0).await;
    assert!(
        blocked.contains("m-2") && !blocked.contains("stuck"),
        "{blocked}"
    );
    let views = ["overview", "waiting", "consumer&name=billing"];
    look_at(&Browser::start().await, &serve(&sandbox.pool).await, &views).await;

    let mut commands = headline
        .split('`')
        .filter_map(|it| it.strip_prefix("inbox "));
    let without_head = format!("{} --yes", commands.next_back().unwrap());
    // The command fails while the head is running.
    while !command(&sandbox.url, &without_head)
        .output()
        .await
        .unwrap()
        .status
        .success()
    {
        assert_eq!(sandbox.count("inbox_dead_letters").await, 0);
    }
    sandbox
        .until_count(2, "ledger WHERE msg_id LIKE 'm-%'")
        .await;
    running.stop().await;
}

#[inbox_handler(consumer = "billing", on = "Placed")]
async fn place(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    sleep(Duration::from_millis(30)).await;
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "Refunded")]
async fn refund(_: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    sleep(Duration::from_secs(if has_defaults() { 6 } else { 1 })).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_handler_among_several_is_slow() {
    let sandbox = Postgres::fresh(10).await;
    for n in 0..5_000 {
        let kind = if n % 5 == 0 { "Refunded" } else { "Placed" };
        sandbox.publish(order(&format!("m-{n}")).message_type(kind));
    }
    let service = sandbox.inbox().register(place::handler());
    let running = start(service.register(refund::handler())).await;
    until_headline(&sandbox, &["is behind", "::refund (", " s per call"]).await;
    let page = inbox(&sandbox.url, "consumers show billing", 0).await;
    assert!(
        page.contains("::place") && page.contains("MEAN TIME"),
        "{page}"
    );
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_field_is_renamed_during_a_backlog() {
    let sandbox = Postgres::fresh(10).await;
    for n in 0..5_000 {
        let renamed = Envelope::new(r#"{"account":"acc-1","cents":100}"#);
        sandbox.publish(renamed.id(format!("m-{n}")).message_type("Placed"));
    }
    let running = start(sandbox.inbox().register(place::handler())).await;
    until_headline(&sandbox, &["::place (", "is failing", "amount"]).await;
    let causes = Client::default()
        .get(&format!("{}?view=causes", serve(&sandbox.pool).await))
        .await;
    let error = "missing field `amount`";
    assert!(causes.text().contains(error), "{}", causes.text());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_was_forgotten() {
    let sandbox = Postgres::fresh(10).await;
    sandbox
        .run("ALTER TABLE ledger RENAME amount TO cents")
        .await;
    let running = start(sandbox.inbox().register(book::handler())).await;
    for n in 0..30 {
        sandbox.publish(order(&format!("m-{n}")).key(n.to_string()));
    }
    until_headline(&sandbox, &["The schema", "book", "does not exist"]).await;
    running.stop().await;
}

/// Publishes through a relay to `url`, and expects `cause` in the headline.
async fn relay_fails(url: &str, destination: &str, cause: &str) {
    let (sandbox, mut publisher) = (Postgres::fresh(10).await, RabbitMq::new(url).publisher());
    if !has_defaults() {
        publisher = publisher.confirm_timeout(Duration::from_secs(2));
    }
    let running = start(sandbox.builder().relay(publisher)).await;
    let age = if has_defaults() { 0 } else { 60 };
    let insert = format!(
        "INSERT INTO inbox_outbox (message_id, destination, payload, created_at)
         VALUES ('m-1', '{destination}', '1', now() - interval '{age} seconds')"
    );
    sandbox.run(&insert).await;
    until_headline(&sandbox, &["The outbox is", cause]).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_has_the_wrong_password() {
    let url = environment("AMQP_URL");
    let (_, address) = url.split_once('@').unwrap();
    relay_fails(
        &format!("amqp://inbox:wrong@{address}"),
        "receipts",
        "ACCESS",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_blocks_publishers() {
    let no_memory = "vm_memory_high_watermark.absolute = 1000";
    let server =
        block_in_place(|| OwnServer::start_with("rabbitmq", "RABBITMQ_EXTRA_CONF", no_memory));
    let url = block_in_place(|| server.url("AMQP_URL"));
    let queue = TestQueue::on(&url, QueueKind::Classic, &[]).await;
    relay_fails(&url, &queue.name, "memory or disk alarm").await;
}
