//! What a page does in a browser while it is open: it ages, recovers, and ignores slips of the hand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Redirect};
use inbox_console::{Access, Dashboard};
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually, order};
use inbox_runtime::admin::Admin;
use inbox_runtime::schema::Tables;
use serde_json::json;
use sqlx::Postgres;
use tokio::net::TcpListener;

use crate::browser::Browser;
use crate::dashboard::serve;
use crate::incident::{Incident, Served as _, World};

const IS_MARKED: &str = "(notice => notice.checkVisibility() && notice.getBoundingClientRect().top >= 0 \
    && notice.getBoundingClientRect().top < innerHeight)(document.getElementById('stale'))";
const HEADLINE_COLOR: &str = "getComputedStyle(document.querySelector('h1')).color";

async fn until(browser: &Browser, condition: &str) {
    eventually(condition, || async {
        browser.evaluate(condition).await == true
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_that_a_selection_or_the_focus_holds_is_no_longer_green() {
    let (sandbox, browser) = tokio::join!(Postgres::fresh(10), Browser::start());
    let [charge, _] = Postgres::handlers();
    let service = sandbox.inbox().register(charge).state(World::default());
    let running = service
        .report_interval(std::time::Duration::from_millis(200))
        .start()
        .await;
    browser.go(&serve(&sandbox.pool).await).await;
    browser.sees("Nothing needs attention").await;
    let green = browser.evaluate(HEADLINE_COLOR).await;

    browser
        .evaluate("getSelection().selectAllChildren(document.querySelector('h1'))")
        .await;
    sandbox.publish(order("bad-1"));
    browser.sees("It waits while you use it").await;
    assert_ne!(browser.evaluate(HEADLINE_COLOR).await, green);
    browser.evaluate("getSelection().empty()").await;
    browser.sees("open dead letter").await;
    until(&browser, &format!("!{IS_MARKED}")).await;

    browser
        .evaluate("document.querySelector('main a').focus({ focusVisible: true })")
        .await;
    sandbox.publish(order("bad-2"));
    browser.sees("It waits while you use it").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_page_names_the_cause_and_recovers() {
    let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
    let (sandbox, is_expired) = (&incident.sandbox, Arc::new(AtomicBool::new(false)));
    let admin = Admin::open(sandbox.pool.clone(), &Tables::default())
        .await
        .unwrap();
    incident.running.stop().await;
    let login = {
        let is_expired = Arc::clone(&is_expired);
        move |request: Request, next: Next| {
            let is_expired = is_expired.load(SeqCst);
            async move {
                match is_expired {
                    true => Redirect::to("/login").into_response(),
                    false => next.run(request).await,
                }
            }
        }
    };
    let app: axum::Router = Dashboard::new(admin, |_| Access::Read).router();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, app.layer(from_fn(login))).into_future());
    let phone = json!({ "width": 390, "height": 600, "deviceScaleFactor": 1, "mobile": false });
    browser
        .devtools("Emulation.setDeviceMetricsOverride", phone)
        .await;
    browser.go(&url).await;
    browser.evaluate("scrollTo(0, 500)").await;

    is_expired.store(true, SeqCst);
    browser.sees("log in again").await;
    assert_eq!(browser.evaluate(IS_MARKED).await, true);
    is_expired.store(false, SeqCst);
    until(&browser, &format!("!{IS_MARKED}")).await;

    sandbox
        .run("ALTER TABLE inbox_reports RENAME TO moved")
        .await;
    browser.sees("inbox_reports\" does not exist").await;
    browser.sees("Not updated since").await;
    browser.go(&url).await;
    browser.sees("Request failed").await;
    sandbox
        .run("ALTER TABLE moved RENAME TO inbox_reports")
        .await;
    browser.sees("open dead letter").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enter_and_a_double_click_do_nothing_unintended() {
    let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
    let (sandbox, url) = (&incident.sandbox, serve(&incident.sandbox.pool).await);
    let count_actions = "window.actions = 0, addEventListener('submit', (event) => { \
        if (event.submitter?.name === 'action') actions++, event.preventDefault(); })";

    browser
        .go(&format!("{url}?view=dead-letters&consumer=billing"))
        .await;
    browser.evaluate(count_actions).await;
    browser.select("bad-1").await;
    browser.enter("target", "").await;
    assert_eq!(browser.evaluate("window.actions").await, 0);

    // The page of a dead letter leads back to the filtered list.
    browser.click("#", "bad-1").await;
    browser.click("Forget", "").await;
    browser.click("Confirm", "").await;
    browser.sees("Asked to").await;
    assert_eq!(
        browser
            .evaluate("location.search.includes('consumer=billing')")
            .await,
        true
    );

    sandbox.admin().await.pause("invoices").await.unwrap();
    browser
        .go(&format!("{url}?view=consumer&name=invoices"))
        .await;
    let click = async |count: u8| {
        let center = "(box => ({ x: box.x + box.width / 2, y: box.y + box.height / 2 }))\
            (document.querySelector('[value$=-consumer]').getBoundingClientRect())";
        let mut mouse = browser.evaluate(center).await;
        (mouse["button"], mouse["clickCount"]) = ("left".into(), count.into());
        for event in ["mousePressed", "mouseReleased"] {
            mouse["type"] = event.into();
            browser
                .devtools("Input.dispatchMouseEvent", mouse.clone())
                .await;
        }
    };
    click(1).await;
    browser.sees("Asked to").await;
    until(&browser, "document.readyState === 'complete'").await;
    browser.evaluate(count_actions).await;
    click(2).await;
    assert_eq!(browser.evaluate("window.actions").await, 0);
    assert_eq!(
        sandbox
            .count("inbox_consumers WHERE paused_at IS NOT NULL")
            .await,
        0
    );
    incident.running.stop().await;
}
