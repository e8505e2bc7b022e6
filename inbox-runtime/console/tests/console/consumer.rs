//! Tests the dashboard's page for one consumer.

use inbox_console::{Access, Dashboard};
use inbox_guarantees::eventually;
use inbox_guarantees::http::Client;
use inbox_runtime::admin::Admin;
use inbox_runtime::schema::Tables;
use sqlx::Postgres;
use tokio::net::TcpListener;

use crate::dashboard::serve;
use crate::incident::Incident;

#[tokio::test(flavor = "multi_thread")]
async fn a_consumers_page_has_only_its_own_rows_and_the_actions_that_apply() {
    let (incident, client) = (Incident::<Postgres>::new().await, Client::default());
    let pool = &incident.sandbox.pool;
    let url = serve(pool).await;
    let page = async |url: &str, name: &str| {
        client
            .get(&format!("{url}?view=consumer&name={name}"))
            .await
    };
    eventually("the page shows the last error", || async {
        page(&url, "invoices")
            .await
            .text()
            .contains("is closed</pre>")
    })
    .await;
    let (billing, invoices) = (page(&url, "billing").await, page(&url, "invoices").await);
    for (text, expected) in [
        (">2 dead letters<", [true, true]),
        (">2 blocked keys<", [false, true]),
        (">blocked keys</span>", [false, true]),
        (">orders</td>", [true, false]),
        ("pause-consumer", [true, true]),
        ("resume-consumer", [false, false]),
        ("close-breaker", [false, false]),
    ] {
        let found = [&billing, &invoices].map(|page| page.text().contains(text));
        assert_eq!(found, expected, "{text}");
    }
    assert_eq!(page(&url, "shipping").await.status, 404);

    let admin = Admin::open(pool.clone(), &Tables::default()).await.unwrap();
    let read_only = Dashboard::new(admin, |_| Access::Read);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(read_only.serve(listener, std::future::pending()));
    let billing = page(&url, "billing").await;
    assert_eq!(billing.status, 200);
    assert!(!billing.text().contains("<button"));
    incident.running.stop().await;
}

mod slow {
    use serde_json::json;

    use super::*;
    use crate::browser::Browser;
    use crate::dashboard::look_at;

    /// Scrolls to the first chart's mark for a started process, and returns its position.
    const START: &str = "(mark => {
        mark.scrollIntoView({ block: 'center' });
        const box = mark.getBoundingClientRect();
        return { x: box.x + box.width / 2, y: box.y + box.height / 2 };
    })(document.querySelector('.started'))";

    const READOUTS: &str =
        "[...document.querySelectorAll('.steps .keys')].filter(it => it.checkVisibility()).length";

    #[tokio::test(flavor = "multi_thread")]
    async fn charts_show_values_under_a_mouse_or_finger_while_the_page_refreshes() {
        let (incident, browser) = tokio::join!(Incident::<Postgres>::new(), Browser::start());
        let url = serve(&incident.sandbox.pool).await;
        look_at(&browser, &url, &["consumer&name=billing"]).await;
        browser.click("Last day", "").await;
        browser.sees("Processes started").await;
        let until = async |condition: &str| {
            eventually(condition, || async {
                browser.evaluate(condition).await == true
            })
            .await;
        };

        let mut mouse = browser.evaluate(START).await;
        mouse["type"] = "mouseMoved".into();
        browser.devtools("Input.dispatchMouseEvent", mouse).await;
        until(&format!("{READOUTS} == 4")).await;
        let away = json!({ "type": "mouseMoved", "x": 1, "y": 1 });
        browser.devtools("Input.dispatchMouseEvent", away).await;
        until(&format!("{READOUTS} == 0")).await;

        let finger = browser.evaluate(START).await;
        for (event, points) in [("touchStart", vec![finger]), ("touchEnd", vec![])] {
            let touch = json!({ "type": event, "touchPoints": points });
            browser.devtools("Input.dispatchTouchEvent", touch).await;
        }
        browser
            .evaluate("document.querySelector('.plots').id = 'old'")
            .await;
        until(&format!(
            "!document.getElementById('old') && {READOUTS} == 4"
        ))
        .await;
        incident.running.stop().await;
    }
}
