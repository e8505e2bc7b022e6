//! Who can see and change what: visitors of the dashboard, and database users that can only read.

use axum::body::Body;
use axum::http::Request;
use inbox_guarantees::http::Client;
use inbox_guarantees::{order, unique};
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, MySql, PgPool, Postgres, Sqlite};

use crate::cli::{asked, command, inbox, url_of};
use crate::dashboard::serve;
use crate::incident::{Incident, Served};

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

/// Runs the commands that need no particular row.
async fn list_everything(url: &str) {
    // The exit status of these two is 1 if there is an alert, or no such message.
    for arguments in ["status", "find ok-1"] {
        let output = command(url, arguments).output().await.unwrap();
        assert!(output.status.code() < Some(2), "{arguments}: {output:?}");
    }
    for subject in [
        "consumers",
        "dead-letters",
        "waiting",
        "blocked",
        "processed",
        "outbox",
    ] {
        inbox(url, &format!("{subject} list"), 0).await;
    }
    inbox(url, "dead-letters causes", 0).await;
    inbox(url, "size", 0).await;
}

/// Reads everything through `url`, while the service runs and after it has stopped, and fails to change anything.
async fn only_read<Db: Served>(incident: Incident<Db>, url: &str) {
    let letter = incident
        .id("inbox_dead_letters WHERE message_id = 'bad-2'")
        .await;
    let waiting = incident
        .id("inbox_messages WHERE message_id = 'slow-1'")
        .await;
    list_everything(url).await;
    incident.running.stop().await;
    assert_eq!(
        asked(url, "status", 1).await["unfinished"]["dead_letters"],
        4
    );
    inbox(url, "consumers show invoices", 0).await;
    inbox(url, &format!("dead-letters show {letter}"), 0).await;
    inbox(url, &format!("waiting show {waiting}"), 0).await;
    inbox(url, &format!("dead-letters discard {letter} --yes"), 2).await;
    let open = "inbox_dead_letters WHERE discarded_at IS NULL";
    assert_eq!(incident.sandbox.count(open).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn select_is_enough_to_read_on_postgres() {
    let incident = Incident::<Postgres>::new().await;
    let (sandbox, role) = (&incident.sandbox, incident.sandbox.role().await);
    let grant = format!("GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}");
    sandbox.run(&grant).await;
    let url = format!("{}&options[role]={role}", sandbox.url);
    assert!(inbox(&url, "check", 1).await.contains("grant INSERT"));

    let options: PgConnectOptions = url.parse().unwrap();
    let pages = serve(&PgPool::connect_lazy_with(options)).await;
    for view in [
        "overview",
        "consumers",
        "consumer&name=invoices",
        "dead-letters",
        "causes",
        "waiting",
        "outbox",
        "system",
        "audit",
        "find&message_id=bad-2",
    ] {
        let page = Client::default().get(&format!("{pages}?view={view}")).await;
        assert_eq!(page.status, 200, "{view}: {}", page.text());
    }
    only_read(incident, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn select_is_enough_to_read_on_mysql() {
    let (incident, user) = (Incident::<MySql>::new().await, unique("u"));
    let grant = format!("CREATE USER {user} IDENTIFIED BY 'u'; GRANT SELECT ON * TO {user}");
    incident.sandbox.run(&grant).await;
    let options: MySqlConnectOptions = incident.sandbox.url.parse().unwrap();
    let url = options.username(&user).password("u").to_url_lossy();
    only_read(incident, url.as_str()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_file_is_enough_to_read_on_sqlite() {
    let incident = Incident::<Sqlite>::new().await;
    let url = format!("{}?mode=ro", url_of(&incident.sandbox));
    only_read(incident, &url).await;
}

mod slow {
    use inbox_guarantees::replication::{Cluster, Replication};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standby_is_enough_to_read() {
        let cluster = Cluster::start(Replication::Asynchronous).await;
        let url = cluster.standby_url();
        list_everything(&url).await;
        assert!(
            inbox(&url, "check", 1)
                .await
                .contains("a standby in recovery")
        );
    }
}
