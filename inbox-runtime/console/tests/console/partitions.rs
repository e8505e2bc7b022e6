//! Partitions and late messages. These tests are not in `cli`, which also runs on PostgreSQL 13.

use std::time::Duration;

use inbox_guarantees::http::Client;
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, order};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::{Inbox, Outcome, ProcessRequest, Tx, inbox_handler};
use serde_json::json;
use sqlx::Postgres;

use crate::cli::{asked, inbox};
use crate::dashboard::serve;
use crate::pooler::with_neighbor;

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn charge(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
    Ok(())
}

async fn build(sandbox: &Sandbox<Postgres>, retention: Retention) -> Inbox<Postgres> {
    let builder = sandbox.builder().register(charge::handler());
    let builder = builder.retention(retention.processed(Duration::from_hours(72)));
    builder.build().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_is_moved_to_partitions_after_a_confirmation() {
    let sandbox = Postgres::fresh(8).await;
    let url = &sandbox.url;
    build(&sandbox, Retention::default()).await;
    build(
        &sandbox,
        Retention::default().partitioned(Partitions::Daily),
    )
    .await;
    assert!(
        inbox(url, "partitions start billing", 1)
            .await
            .contains("permanently")
    );
    assert_eq!(asked(url, "size", 0).await["partitions"], json!([]));

    let started = inbox(url, "partitions start billing --yes", 0).await;
    inbox(url, "partitions create", 0).await;
    assert_eq!(
        asked(url, "partitions create --ahead 36h", 0).await["changed"],
        0
    );
    assert_ne!(
        asked(url, "partitions create --ahead 9d", 0).await["changed"],
        0
    );
    inbox(url, "partitions create --ahead 9", 2).await;

    let size = asked(url, "size", 0).await;
    let first = &size["partitions"][0];
    assert!(started.contains(first["start"].as_str().unwrap()), "{size}");
    assert_eq!(size["next_drop"], first["expires_at"]);
    assert!(inbox(url, "size", 0).await.contains("Next drop: due in "));

    let admin = build(&sandbox, Retention::default()).await.admin();
    let name = &admin.partitions().await.unwrap()[0].name;
    sandbox.run(&format!("DROP TABLE {name}")).await;
    let accept = "partitions accept-loss billing";
    assert!(inbox(url, accept, 1).await.contains("permanently"));
    assert_eq!(
        asked(url, &format!("{accept} --yes"), 0).await["changed"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_drops_partitions_and_older_messages_need_a_forced_replay() {
    const OLD: &str = "2020-01-01T00:00:00Z";
    let sandbox = Postgres::fresh(8).await;
    let (url, pool) = (&sandbox.url, &sandbox.pool);
    let service = build(
        &sandbox,
        Retention::default().partitioned(Partitions::Daily),
    )
    .await;
    Postgres::run(
        pool,
        "UPDATE inbox_consumers SET processed_retention_secs = 3600",
    )
    .await;
    assert!(
        inbox(url, "purge --all-consumers", 1)
            .await
            .contains("expired partitions")
    );
    inbox(url, "purge --all-consumers --yes", 0).await;
    assert!(inbox(url, "size", 0).await.contains("Next drop: due in "));
    assert!(asked(url, "consumers list", 0).await["consumers"][0]["watermark"].is_string());

    let dashboard = serve(pool).await;
    for (id, time, is_late) in [(1, OLD, true), (2, "yesterday", false)] {
        let request = ProcessRequest::new(order(&format!("m-{id}")).header("created-at", time));
        match service.process(request).await.unwrap() {
            Outcome::DeadLettered if is_late => {}
            outcome => assert!(!is_late && matches!(outcome, Outcome::Unroutable(_))),
        }
        let show = format!("dead-letters show {id}");
        assert_eq!(
            inbox(url, &show, 0)
                .await
                .contains(&format!("replay {id} --force")),
            is_late
        );
        assert_eq!(
            asked(url, &show, 0).await["dead_letter"]["created_at"],
            json!(is_late.then_some(OLD))
        );
        let page = Client::default()
            .get(&format!("{dashboard}?view=dead-letters&id={id}"))
            .await;
        assert!(page.text().contains("Force replay…"));
        assert_eq!(page.text().contains(">Replay<"), !is_late);
        let replay = format!("dead-letters replay {id} --force --yes");
        assert_eq!(asked(url, &replay, 0).await["changed"], 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_are_created_and_dropped_behind_a_pooler() {
    let sandbox = Postgres::fresh(8).await;
    let retention = Retention::default().partitioned(Partitions::Daily);
    let admin = build(&sandbox, retention).await.admin();
    let before = admin.partitions().await.unwrap();
    sandbox
        .run("UPDATE inbox_consumers SET processed_retention_secs = 3600")
        .await;
    with_neighbor(&sandbox, async |url| {
        inbox(url, "partitions create --ahead 5d", 0).await;
        inbox(url, "purge --all-consumers --yes", 0).await;
    })
    .await;
    let after = admin.partitions().await.unwrap();
    assert!(after[0].start > before[0].start);
    assert!(after.last().unwrap().end > before.last().unwrap().end);
}
