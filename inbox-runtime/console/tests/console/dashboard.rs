//! Tests the dashboard, nested in an application, with a real browser.

use std::time::Duration;

use base64::Engine as _;
use inbox_console::{Access, Dashboard};
use inbox_guarantees::http::Client;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually};
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::Admin;
use inbox_runtime::schema::Tables;
use serde_json::json;
use sqlx::{Pool, Postgres};
use tokio::net::TcpListener;

use crate::browser::Browser;
use crate::cli::inbox;
use crate::incident::{Incident, Served as _, World};

/// Serves the dashboard and returns its URL.
pub(crate) async fn serve<Db: InboxDatabase>(pool: &Pool<Db>) -> String {
    let admin = Admin::open(pool.clone(), &Tables::default()).await.unwrap();
    let page = Dashboard::new(admin, |request| {
        if request.headers.contains_key("x-stranger") {
            Access::Denied
        } else if request.headers.contains_key("x-guest") {
            Access::Read
        } else {
            Access::Change("ada".to_owned())
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/admin/inbox", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(
            listener,
            axum::Router::new().nest_service("/admin/inbox", page.router::<()>()),
        )
        .into_future(),
    );
    url
}

/// Asserts that no view is wider than the screen or renders HTML from a message. Set `INBOX_SCREENSHOTS=FOLDER` to save
/// a screenshot of each.
pub(crate) async fn look_at(browser: &Browser, url: &str, views: &[&str]) {
    for view in views {
        browser.go(&format!("{url}?view={view}")).await;
        assert_eq!(
            browser.evaluate("document.images.length").await,
            0,
            "{view}"
        );
        for (width, scheme) in [
            (390, "light"),
            (390, "dark"),
            (1280, "dark"),
            (1280, "light"),
        ] {
            let screen =
                json!({ "width": width, "height": 600, "deviceScaleFactor": 1, "mobile": false });
            browser
                .devtools("Emulation.setDeviceMetricsOverride", screen)
                .await;
            let colors =
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            browser.devtools("Emulation.setEmulatedMedia", colors).await;
            assert_eq!(
                browser
                    .evaluate("document.documentElement.scrollWidth > innerWidth")
                    .await,
                false,
                "{view}, {width}"
            );
            if let Ok(folder) = std::env::var("INBOX_SCREENSHOTS") {
                let picture = browser
                    .devtools(
                        "Page.captureScreenshot",
                        json!({ "captureBeyondViewport": true }),
                    )
                    .await;
                let picture = base64::prelude::BASE64_STANDARD
                    .decode(picture["data"].as_str().unwrap())
                    .unwrap();
                let name = view.replace(['&', '='], "-");
                std::fs::write(format!("{folder}/{name}-{width}-{scheme}.png"), picture).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_changed_by_another_site_a_link_or_a_guest() {
    let (incident, client) = (Incident::<Postgres>::new().await, Client::default());
    let url = serve(&incident.sandbox.pool).await;
    let page = client.get(&url).await;
    assert!(
        page.header("content-security-policy")
            .unwrap()
            .starts_with("default-src 'none'")
    );
    let cookie = (
        "cookie",
        page.header("set-cookie")
            .unwrap()
            .split(';')
            .next()
            .unwrap(),
    );
    let form = |token: &str| format!("token={token}&action=discard-all&sure=all-consumers");
    let token = cookie.1.strip_prefix("inbox_token=").unwrap();
    for (headers, token) in [
        (&[][..], token),
        (&[cookie], "guessed"),
        (&[cookie, ("sec-fetch-site", "same-site")], token),
        (&[cookie, ("origin", "http://127.0.0.1:1")], token),
        (&[cookie, ("x-guest", "")], token),
    ] {
        assert_eq!(
            client.post(&url, headers, form(token)).await.status,
            403,
            "{headers:?}"
        );
    }
    let link = format!("{url}?{}", form(token));
    client.get(&link).await;
    assert!(
        client
            .post(
                &link,
                &[cookie],
                format!("token={token}&action=discard-all")
            )
            .await
            .text()
            .contains("Are you sure?")
    );
    let unscoped = format!("token={token}&action=discard-all&sure=yes");
    assert_eq!(client.post(&url, &[cookie], unscoped).await.status, 400);
    incident.sandbox.until_count(4, "inbox_dead_letters").await;
    let done = client.post(&url, &[cookie], form(token)).await;
    assert_eq!(done.status, 303);
    let result = format!("{url}{}", done.header("location").unwrap());
    eventually("the page shows the result", || async {
        let page = client.get(&result).await;
        [
            "Asked to discard dead letters (no filter), namely ",
            ": 4 changed",
        ]
        .iter()
        .all(|text| page.text().contains(text))
    })
    .await;
    incident
        .sandbox
        .until_count(0, "inbox_dead_letters WHERE discarded_at IS NULL")
        .await;
    incident.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_and_prompts_name_the_installation_without_its_credentials() {
    let (sandbox, client) = (Postgres::fresh(10).await, Client::default());
    let [charge, _] = Postgres::handlers();
    let service = sandbox
        .inbox()
        .register(charge)
        .state(World::default())
        .namespace("staging");
    let running = service
        .report_interval(Duration::from_millis(100))
        .start()
        .await;
    let pool = sandbox.another_pool(2).await;
    let (url, admin) = (serve(&pool).await, sandbox.admin().await);
    eventually("the process reports its namespace", || async {
        admin.installation().await.unwrap().starts_with("staging, ")
    })
    .await;
    let name = admin.installation().await.unwrap();
    assert!(
        name.contains(pool.connect_options().get_database().unwrap()),
        "{name}"
    );
    assert!(name.contains(", server ") && !name.contains('@'), "{name}");
    assert!(
        inbox(&sandbox.url, "clear-missed orders", 1)
            .await
            .contains(&name)
    );

    let (page, title) = (client.get(&url).await, format!("<title>{name}"));
    assert!(page.text().contains(&title));
    for unused in ["view=outbox", "view=waiting", "view=causes"] {
        assert!(!page.text().contains(unused), "{unused}");
    }
    pool.close().await;
    let page = client.get(&url).await;
    assert_eq!(page.status, 503);
    assert!(page.text().contains(&title));

    // The report remains, as it would in a restored copy.
    running.stop().await;
    assert!(!admin.installation().await.unwrap().contains("staging"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_action_changes_only_the_selected_rows_and_reports_those_that_are_gone() {
    let (incident, client) = (Incident::<Postgres>::new().await, Client::default());
    let (sandbox, token) = (&incident.sandbox, "0".repeat(32));
    let id = async |name| {
        incident
            .id(&format!("inbox_dead_letters WHERE message_id = '{name}'"))
            .await
    };
    let (first, second, other) = (id("bad-1").await, id("bad-2").await, id("bad-3").await);
    // A link cannot add to the selection.
    let url = format!("{}?target={other}", serve(&sandbox.pool).await);
    let cookie = format!("inbox_token={token}");
    let replay = async |targets: &str| {
        let form = format!("token={token}&action=replay{targets}");
        client
            .post(&url, &[("cookie", cookie.as_str())], form)
            .await
    };
    incident.world.fix();

    assert_eq!(replay("").await.status, 400);
    let page = replay(&format!("&target={first}&target=999999&target={second}")).await;
    // An action that takes several seconds continues in the background, and redirects to its audit entries.
    assert!(
        page.status == 303 || page.text().contains("2 changed, 0 skipped, 1 failed"),
        "{}",
        page.text()
    );
    sandbox
        .until_count(2, "ledger WHERE msg_id IN ('bad-1', 'bad-2')")
        .await;
    assert_eq!(
        sandbox
            .count("inbox_dead_letters WHERE status = 'open'")
            .await,
        2
    );
    incident.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_and_actions_work_while_the_status_hangs_or_fails() {
    let (incident, client) = (Incident::<Postgres>::new().await, Client::default());
    let url = serve(&incident.sandbox.pool).await;
    incident.running.stop().await;
    let shows = async |view: &str, text: &str| {
        let page = client.get(&format!("{url}?view={view}")).await;
        for text in [text, "Alerts and backlogs are unknown"] {
            assert!(page.text().contains(text), "{}", page.text());
        }
    };

    let mut lock = incident.sandbox.pool.begin().await.unwrap();
    let rename = sqlx::query("ALTER TABLE inbox_outbox RENAME TO moved");
    rename.execute(&mut *lock).await.unwrap();
    shows("dead-letters", "replay-all").await;

    lock.commit().await.unwrap();
    assert_eq!(client.get(&url).await.status, 503);
    shows("waiting", "retry-all").await;
    shows("consumers", "name=billing").await;
    shows("consumer&name=billing", "pause-consumer").await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_follows_alerts_and_resolves_several_rows_together() {
        let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
        let (sandbox, url) = (&incident.sandbox, serve(&incident.sandbox.pool).await);
        incident.world.fix();
        browser.go(&url).await;
        browser.click("blocked keys: invoices", "").await;
        browser.select("ordering key").await;

        // A refresh updates the header, and keeps the selection.
        browser
            .evaluate("document.querySelector('header').replaceChildren()")
            .await;
        browser.sees("Overview").await;
        browser.click("Skip selected", "").await;
        let name = sandbox.admin().await.installation().await.unwrap();
        browser.sees(&format!("Installation: {name}")).await;
        browser.click("Confirm", "").await;
        sandbox
            .until_count(2, "ledger WHERE msg_id IN ('ok-2', 'ok-3')")
            .await;

        browser.go(&url).await;
        browser.click("dead letters: billing", "").await;
        browser.click("Open", "the account * is closed").await;
        browser.select("bad-1").await;
        browser.click("Replay selected", "").await;
        sandbox
            .until_count(1, "ledger WHERE msg_id = 'bad-1'")
            .await;

        browser.go(&url).await;
        browser.click("outbox dead letters", "").await;
        browser.select("receipts").await;
        browser.click("Retry selected", "").await;
        sandbox
            .until_count(1, "inbox_outbox WHERE status = 'sent'")
            .await;

        let gap = json!({ "name": "reader", "source": "orders", "end": 3, "description": "3 messages were lost" });
        let columns = "kind, name, report, written_at, expires_at";
        sandbox.run(&format!("INSERT INTO inbox_reports ({columns}) VALUES ('gap', 'reader', '{gap}', now(), now())")).await;
        browser.go(&url).await;
        browser.click("messages missed: orders", "").await;
        browser.click("Clear", "").await;
        browser.click("Confirm", "").await;
        browser
            .sees("clear the missed messages of source `orders`: done")
            .await;
        assert_eq!(
            browser
                .evaluate("document.body.innerText.includes('were lost')")
                .await,
            false
        );
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_finds_reads_and_replays_a_failure_and_sees_it_processed() {
        let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
        let url = serve(&incident.sandbox.pool).await;
        let hostile = incident
            .id("inbox_dead_letters WHERE length(message_id) > 9")
            .await;
        let letter = format!("dead-letters&id={hostile}");
        let unsent = format!("outbox&id={}", incident.id("inbox_outbox").await);
        let views = [
            "overview",
            "dead-letters",
            &letter,
            "causes",
            "waiting",
            "outbox",
            &unsent,
            "system",
        ];
        look_at(&browser, &url, &views).await;

        browser.go(&url).await;
        browser.sees("open dead letter").await;
        browser.click("Dead letters", "").await;
        browser.sees("<img src=x onerror=alert(1)>").await;
        browser.enter("consumer", "billing").await;
        browser.sees("2 dead letters").await;
        browser.click("#", "bad-1").await;
        browser.sees("the account acc-1 is closed").await;
        browser.sees("\"amount\": 100").await;
        incident.world.fix();
        browser.click("Replay", "").await;
        browser.sees("replayed and processed").await;
        incident.sandbox.assert_stored_once("bad-1").await;

        // The page refreshes automatically.
        browser.click("Overview", "").await;
        browser.sees("replay dead letter").await;
        let admin = incident.sandbox.admin().await;
        admin
            .as_operator("grace")
            .close_breaker("billing")
            .await
            .unwrap();
        browser.sees("grace").await;
        look_at(&browser, &url, &["audit"]).await;

        // The remaining actions must work without JavaScript.
        browser
            .devtools(
                "Emulation.setScriptExecutionDisabled",
                json!({ "value": true }),
            )
            .await;
        browser.click("Waiting", "").await;
        for (button, row, booked) in [
            ("Retry now", "slow-1", "slow-1"),
            ("Resume", "bad-2", "ok-2"),
        ] {
            browser.click(button, row).await;
            incident
                .sandbox
                .until_count(1, &format!("ledger WHERE msg_id = '{booked}'"))
                .await;
        }
        browser.click("Skip", "bad-3").await;
        browser.click("Confirm", "").await;
        incident
            .sandbox
            .until_count(1, "ledger WHERE msg_id = 'ok-3'")
            .await;
        browser.click("Outbox", "").await;
        browser.click("Retry", "receipts").await;
        incident
            .sandbox
            .until_count(1, "inbox_outbox WHERE status = 'sent'")
            .await;
        browser.enter("destination", "refunds").await;
        browser.sees("resend 0 messages (destination").await;
        browser.sees("Nothing to do").await;
        browser.click("Go back", "").await;
        browser.enter("destination", "receipts").await;
        browser.sees("resend 1 message (destination").await;
        browser.click("Confirm", "").await;
        browser.sees("1 queued").await;

        // A dead letter that appears between the prompt and the confirmation is not discarded.
        browser.click("Dead letters", "").await;
        browser.click("Discard all", "").await;
        browser
            .sees("permanently delete 2 dead letters (no filter), affecting all consumers (")
            .await;
        browser
            .sees("The audit log will show ada as the operator")
            .await;
        let fails_again = "UPDATE inbox_dead_letters SET status = 'open', \
            replayed_at = NULL, last_failed_at = now() WHERE message_id = 'bad-1'";
        incident.sandbox.run(fails_again).await;
        browser.click("Confirm", "").await;
        browser.sees("2 changed").await;
        incident
            .sandbox
            .until_count(
                1,
                "inbox_dead_letters WHERE status = 'open' AND message_id = 'bad-1'",
            )
            .await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_dashboard_reads_and_counts_only_part_of_200_000_dead_letters() {
        let sandbox = Postgres::fresh(2).await;
        let fill = "INSERT INTO inbox_dead_letters (entry_key, source, consumer_name, message_id, reason, failure, attempts, headers, payload) \
                    SELECT int4send(n), 'orders', 'billing', 'm-' || n, 'rejected', 'no', 1, '{}', '' FROM generate_series(1, 200000) n";
        sandbox.run(fill).await;
        let (url, client) = (serve(&sandbox.pool).await, Client::default());
        for (view, says, rows) in [
            ("dead-letters", "10,000+ dead letters", 50),
            ("overview", "100,000+", 0),
        ] {
            let begun = std::time::Instant::now();
            let page = client.get(&format!("{url}?view={view}")).await;
            println!("{view}: {:?}", begun.elapsed());
            assert!(page.text().contains(says), "{}", page.text());
            assert_eq!(page.text().matches("&amp;id=").count(), rows);
        }
    }
}
