//! Who can see and change what: visitors of the dashboard, and database users that can only read.

use axum::body::Body;
use axum::http::Request;
use inbox_guarantees::http::Client;
use inbox_guarantees::order;
use sqlx::Postgres;

use crate::cli::{asked, inbox};
use crate::dashboard::serve;
use crate::incident::Incident;

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_sees_nothing_and_an_operator_sees_no_credentials() {
    let (incident, client) = (Incident::<Postgres>::new().await, Client::default());
    let sandbox = &incident.sandbox;
    let secrets = ["Authorization", "cookie", "X-API-Key", "x_auth"];
    let message = secrets.iter().fold(order("bad-9"), |message, name| {
        message.header(*name, "hunter2")
    });
    sandbox.publish(message.header("author", "grace"));
    let row = "inbox_dead_letters WHERE message_id = 'bad-9'";
    sandbox.until_count(1, row).await;
    let (id, url) = (incident.id(row).await, serve(&sandbox.pool).await);
    let page = format!("{url}?view=dead-letters&id={id}");

    let token = "0".repeat(32);
    for (method, url) in [("GET", &url), ("GET", &page), ("POST", &page)] {
        let form = format!("token={token}&action=discard&sure=yes&target={id}");
        let request = Request::builder().method(method).uri(url);
        let request = request
            .header("x-stranger", "")
            .header("cookie", format!("inbox_token={token}"));
        let response = client.send(request.body(Body::from(form)).unwrap());
        let response = response.await.unwrap();
        assert_eq!((response.status, response.text()), (403, "access denied"));
    }
    assert_eq!(sandbox.count("inbox_audit").await, 0);

    let show = format!("dead-letters show {id}");
    let shown = [
        client.get(&page).await.text().to_owned(),
        inbox(&sandbox.url, &show, 0).await,
    ];
    for text in shown {
        assert_eq!(text.matches("(hidden)").count(), secrets.len(), "{text}");
        assert!(
            text.contains("grace") && !text.contains("hunter2"),
            "{text}"
        );
    }
    let json = asked(&sandbox.url, &show, 0).await;
    assert!(json["headers"].to_string().contains("hunter2"), "{json}");
    incident.running.stop().await;
}
