//! Every row can be reached, and the rows that need attention come first.

use std::collections::BTreeSet;

use inbox_guarantees::http::Client;
use inbox_guarantees::{TestDatabase as _, eventually, on_each_database_tiered};
use sqlx::Postgres;

use crate::cli::{asked, inbox, url_of};
use crate::dashboard::serve;
use crate::incident::Incident;

/// More than two pages.
const ROWS: usize = 120;

/// Follows a list's links to its last page, and returns the numbers after each `row-` on the way.
async fn reached(url: &str, first: &str) -> BTreeSet<usize> {
    let (mut next, mut rows) = (Some(format!("?view={first}")), BTreeSet::new());
    while let Some(link) = next {
        let page = Client::default().get(&format!("{url}{link}")).await;
        assert_eq!(page.status, 200, "{}", page.text());
        rows.extend(
            page.text()
                .split("row-")
                .skip(1)
                .map(|rest| rest[..3].parse::<usize>().unwrap()),
        );
        let before = [">Next page<", ">All, by id<", ">More "]
            .iter()
            .find_map(|it| page.text().split_once(it));
        next = before.map(|(before, _)| before.rsplit('"').nth(1).unwrap().replace("&amp;", "&"));
    }
    rows
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn every_list_has_pages_and_filters() {
        let sandbox = &Db::fresh(10).await;
        let insert = async |into: &str, row: &dyn Fn(usize, &str) -> String| {
            let rows =
                (0..ROWS).map(|n| format!("('row-{n:03}', {})", row(n, ["even", "odd"][n % 2])));
            sandbox
                .run(&format!(
                    "INSERT INTO {into} VALUES {}",
                    Vec::from_iter(rows).join(", ")
                ))
                .await;
        };
        // Later rows are due first, and several audit entries have each time.
        let time = |n: usize| Db::in_seconds(600 - i64::try_from(n / 7).unwrap());
        insert(
            "inbox_messages (message_id, consumer_name, source, headers, payload, next_attempt_at)",
            &|n, half| format!("'billing', '{half}', '{{}}', '', {}", time(n)),
        )
        .await;
        insert(
            "inbox_outbox (message_id, destination, payload, status, next_attempt_at)",
            &|n, half| format!("'{half}', '', 'scheduled', {}", time(n)),
        )
        .await;
        insert(
            "inbox_audit (action, audit_id, actor, started_at)",
            &|n, half| format!("'{n}', '{half}', {}", time(n)),
        )
        .await;

        let url = &serve(&sandbox.pool).await;
        for (view, filter) in [
            ("waiting", "source"),
            ("outbox", "destination"),
            ("audit", "containing"),
        ] {
            assert_eq!(
                reached(url, view).await,
                BTreeSet::from_iter(0..ROWS),
                "{view}"
            );
            let odd = reached(url, &format!("{view}&{filter}=odd")).await;
            assert_eq!(odd, BTreeSet::from_iter((1..ROWS).step_by(2)), "{view}");
        }
        let url = &url_of(sandbox);
        assert_eq!(asked(url, "waiting list", 0).await["next"], 0);
        let last = asked(url, "waiting list --after 100", 0).await;
        assert_eq!(last["waiting"][19]["message_id"], "row-119");
        assert_eq!(asked(url, "outbox list", 0).await["next"]["scheduled"], 50);
        let last = asked(
            url,
            "outbox list --state scheduled --after 100 --destination odd",
            0,
        )
        .await;
        assert_eq!(last["outbox"][9]["message_id"], "row-119");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outbox_message_has_a_page_and_the_audit_log_names_messages() {
        let incident = Incident::<Db>::new().await;
        let (sandbox, client) = (&incident.sandbox, Client::default());
        let unsent = incident.id("inbox_outbox").await;
        let letter = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-1'")
            .await;
        let slow = incident
            .id("inbox_messages WHERE message_id = 'slow-1'")
            .await;
        let head = incident
            .id("inbox_messages WHERE message_id = 'bad-2'")
            .await;
        incident.running.stop().await;
        let (url, cli) = (serve(&sandbox.pool).await, &url_of(sandbox));
        let failure = "long ".repeat(100) + "end";
        let due = Db::in_seconds(86_400);
        sandbox.run(&format!("UPDATE inbox_outbox SET failure = '{failure}', status = 'waiting', next_attempt_at = {due}")).await;

        let page = client
            .get(&format!("{url}?view=find&message_id=loud-1"))
            .await;
        assert!(
            page.text()
                .contains(&format!("?view=outbox&amp;id={unsent}"))
        );
        let page = client.get(&format!("{url}?view=outbox&id={unsent}")).await;
        let show = format!("outbox show {unsent}");
        let message = asked(cli, &show, 0).await["message"].take();
        let [id, due] = ["message_id", "next_attempt_at"].map(|it| message[it].as_str().unwrap());
        for shown in [page.text(), &inbox(cli, &show, 0).await] {
            assert!(
                [id, &due[..19], &failure, "acc-1"]
                    .iter()
                    .all(|it| shown.contains(it)),
                "{shown}"
            );
        }

        for (command, named) in [
            (format!("outbox discard {unsent}"), id),
            (format!("dead-letters replay {letter}"), "bad-1"),
            (format!("waiting dead-letter {slow}"), "slow-1"),
            (format!("blocked skip {head}"), "bad-2"),
            (
                "dead-letters discard --all --consumer invoices".to_owned(),
                "bad-3",
            ),
        ] {
            inbox(cli, &format!("{command} --yes"), 0).await;
            let entry = asked(cli, "status", 1).await["audit_log"][0].take();
            assert!(
                entry["action"].as_str().unwrap().contains(named),
                "{command}: {entry}"
            );
        }
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_needs_attention_comes_first() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, url) = (&incident.sandbox, &incident.sandbox.url);
    incident.world.fix();
    for command in ["dead-letters replay", "waiting retry"] {
        inbox(url, &format!("{command} --all --all-consumers --yes"), 0).await;
    }
    inbox(url, "consumers pause invoices", 0).await;
    let dashboard = serve(&sandbox.pool).await;
    for view in ["overview", "consumers"] {
        eventually("the paused consumer is first", || async {
            let page = Client::default()
                .get(&format!("{dashboard}?view={view}"))
                .await;
            let (_, rows) = page.text().split_once("<tbody>").unwrap();
            rows.find(">invoices<").unwrap() < rows.find(">billing<").unwrap()
        })
        .await;
    }
    incident.running.stop().await;
}
