//! A client that repeats its request gets the first response. A failed request stores nothing.

use std::sync::Arc;
use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::dispatch::Shared;
use inbox_guarantees::http::{Client, Response as HttpResponse};
use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::round_trips::RoundTrips;
use inbox_guarantees::script::ScriptDatabase as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::brokers::webhooks::{Webhook, serve};
use inbox_runtime::extract::Headers;
use inbox_runtime::handler::Response;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Inbox, InboxDatabase, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Pool, Postgres, Sqlite};
use tokio::net::TcpListener;
use tokio::sync::Barrier;

const ORDER: &str = r#"{"account":"acc-1","amount":100}"#;

/// One instance of an application.
struct Api {
    url: String,
    /// A handler that is told to `wait` waits at this barrier twice.
    meeting: Arc<Barrier>,
    running: Running,
}

fn endpoint() -> Webhook {
    Webhook::idempotent("/payments", |_| Some("ada".to_owned()))
        .keep_header("then")
        .deadline(Duration::from_mins(5))
}

impl Api {
    async fn start<H: Handler<Db: InboxDatabase>>(pool: &Pool<H::Db>, handler: H) -> Self {
        Self::at(endpoint(), pool, handler).await
    }

    async fn at<H: Handler<Db: InboxDatabase>>(
        endpoint: Webhook,
        pool: &Pool<H::Db>,
        handler: H,
    ) -> Self {
        let meeting = Arc::new(Barrier::new(2));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/payments", listener.local_addr().unwrap());
        tokio::spawn(serve(listener, endpoint.router(), std::future::pending()));
        let inbox = Inbox::builder(pool.clone())
            .source("api", endpoint)
            .register(Shared(handler))
            .state(Arc::clone(&meeting))
            // Neither shared transactions nor the claim timeout may apply to a client's request.
            .claim_timeout(Duration::from_secs(120));
        let running = inbox.start().await;
        running.until_ready().await;
        Self {
            url,
            meeting,
            running,
        }
    }

    /// Retries after a 409, as a client would, because a closed session may hold its claim a little longer.
    async fn post(&self, key: &str, then: &str, body: &'static str) -> HttpResponse {
        for _ in 0..300 {
            let response = self.post_once(key, then, body).await;
            if response.status != 409 {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("{key} is still in flight");
    }

    /// The handler does `then` after it has billed.
    async fn post_once(&self, key: &str, then: &str, body: &'static str) -> HttpResponse {
        let headers = [("idempotency-key", key), ("then", then)];
        Client::default().post(&self.url, &headers, body).await
    }
}

/// Returns a unique response that contains the separator bytes of the stored format.
fn receipt() -> Response {
    let number = fastrand::u64(..).to_string();
    Response::new(201)
        .header("location", format!("urn:payment:{number}"))
        .body([b"\n\n\0\xff'", number.as_bytes()].concat())
}

fn whole(response: &HttpResponse) -> (u16, Option<&str>, &[u8]) {
    (response.status, response.header("location"), &response.body)
}

async fn rows<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> i64 {
    let tables = ["processed_messages", "messages", "attempts", "dead_letters"];
    let counts = tables.map(|table| format!("(SELECT count(*) FROM inbox_{table})"));
    sandbox
        .number(&format!("SELECT {}", counts.join(" + ")))
        .await
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "payments", max_attempts = 1, timeout = "2m")]
    pub(super) async fn pay(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        headers: Headers,
        State(meeting): State<Arc<Barrier>>,
    ) -> Result<Response, HandlerError> {
        bill!(Db, order, id, tx);
        match headers.get_str("then").unwrap_or_default() {
            "" => {}
            "fail" => return Err("no".into()),
            "panic" => panic!("no"),
            "reject" => return Err(HandlerError::reject("no")),
            "later" => {
                return Err(HandlerError::retry_after(
                    Duration::from_secs(600),
                    "not yet",
                ));
            }
            "bad status" => return Ok(Response::new(20)),
            "bad header" => return Ok(receipt().header("note", "a\n\nb")),
            "wait" => _ = (meeting.wait().await, meeting.wait().await),
            sql => _ = Db::ask(tx, sql).await,
        }
        Ok(receipt())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_instance_repeats_the_first_response_and_rejects_a_different_body() {
        let sandbox = Db::fresh(20).await;
        let one = Api::start(&sandbox.pool, pay::handler()).await;
        let keys: Vec<_> = (0..20).map(|number| format!("k-{number}")).collect();
        let firsts =
            futures_util::future::join_all(keys.iter().map(|key| one.post(key, "", ORDER))).await;

        let other = Api::start(&sandbox.pool, pay::handler()).await;
        assert_eq!(
            other
                .post("k-0", "", r#"{"account":"acc-1","amount":7}"#)
                .await
                .status,
            422
        );
        for (key, first) in keys.iter().zip(&firsts) {
            assert!(
                first.status == 201 && first.body.starts_with(b"\n\n\0\xff'"),
                "{first:?}"
            );
            assert_eq!(whole(&other.post(key, "", ORDER).await), whole(first));
        }
        assert_eq!(
            (sandbox.balance("acc-1").await, rows(&sandbox).await),
            (2000, 20)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_fails_leaves_nothing_and_its_key_stays_free() {
        let sandbox = Db::fresh(10).await;
        let api = Api::start(&sandbox.pool, pay::handler()).await;
        assert_eq!(api.post("k", "", "{}").await.status, 400);
        let failures = [
            ("fail", 500),
            ("panic", 500),
            ("reject", 400),
            ("later", 503),
            ("bad status", 500),
            ("bad header", 500),
        ];
        for (then, status) in failures {
            assert_eq!(api.post("k", then, ORDER).await.status, status, "{then}");
            assert_eq!(
                (sandbox.ledger_total().await, rows(&sandbox).await),
                (0, 0),
                "{then}"
            );
        }
        assert_eq!(api.post("k", "", ORDER).await.status, 201);
        assert_eq!(sandbox.balance("acc-1").await, 100);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_of_an_in_flight_request_is_a_conflict() {
        let sandbox = Db::fresh(20).await;
        let mut instances = vec![Api::start(&sandbox.pool, pay::handler()).await];
        if inbox_guarantees::workers::<Db>(2) > 1 {
            instances.push(Api::start(&sandbox.pool, pay::handler()).await);
        }
        let busy = &instances[0];
        let (first, ()) = tokio::join!(busy.post("k", "wait", ORDER), async {
            busy.meeting.wait().await;
            for instance in &instances {
                assert_eq!(instance.post_once("k", "", ORDER).await.status, 409);
            }
            busy.meeting.wait().await;
        });
        assert_eq!((first.status, sandbox.balance("acc-1").await), (201, 100));
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_key_pays_once_however_the_url_is_spelled() {
    let sandbox = Postgres::fresh(10).await;
    let api = Api::start(&sandbox.pool, postgres::pay::handler()).await;
    for (query, status) in [
        ("?a=1&b=2", 201),
        ("?b=2&a=1", 422),
        ("?a=%31&b=2", 422),
        ("", 422),
        ("?a=1&b=2", 201),
    ] {
        let url = format!("{}{query}", api.url);
        let response = Client::default()
            .post(&url, &[("idempotency-key", "k")], ORDER)
            .await;
        assert_eq!(response.status, status, "{query}");
    }
    assert_eq!(sandbox.balance("acc-1").await, 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_is_sent_only_if_its_commit_succeeded() {
    let sandbox = Postgres::fresh(10).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let pool = Pool::connect_with(options).await.unwrap();
    let api = Api::start(&pool, postgres::pay::handler()).await;
    proxy.at_commits(&[AtCommit::CutBefore]);
    assert_eq!(api.post("k", "", ORDER).await.status, 503);
    assert_eq!(sandbox.ledger_total().await, 0);

    proxy.at_commits(&[AtCommit::CutAfter]);
    let first = api.post("k", "", ORDER).await;
    assert_eq!(whole(&api.post("k", "", ORDER).await), whole(&first));
    assert_eq!(
        (first.status, proxy.struck(), sandbox.ledger_total().await),
        (201, 2, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_commits_on_its_own_never_gets_a_success_response() {
    let sandbox = Postgres::fresh(10).await;
    let api = Api::start(&sandbox.pool, postgres::pay::handler()).await;
    assert_eq!(api.post("k", "COMMIT", ORDER).await.status, 500);
    assert_eq!(api.post("k", "", ORDER).await.status, 500);
    assert_eq!(
        (
            sandbox.ledger_total().await,
            sandbox.dead_letters().await.len()
        ),
        (1, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_rejected_during_an_outage_does_not_run_afterward() {
    let sandbox = Postgres::fresh(10).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let (endpoint, pool) = (
        endpoint().deadline(Duration::from_secs(2)),
        Pool::connect_lazy_with(options),
    );
    let api = Api::at(endpoint, &pool, postgres::pay::handler()).await;
    proxy.refuse();
    assert_eq!(api.post("k", "", ORDER).await.status, 503);
    proxy.accept();
    eventually("its key is free", || async {
        api.post("k", "reject", ORDER).await.status == 400
    })
    .await;
    assert_eq!(sandbox.ledger_total().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_table_shows_in_the_health() {
    let sandbox = Postgres::fresh(10).await;
    let api = Api::start(&sandbox.pool, postgres::pay::handler()).await;
    sandbox.run("DROP TABLE ledger").await;
    assert_eq!(api.post("k", "", ORDER).await.status, 503);
    assert!(
        api.running
            .monitor()
            .health()
            .alerts
            .has(AlertKind::SchemaMismatch)
    );
    assert_eq!(rows(&sandbox).await, 0);
}

#[inbox_handler(consumer = "payments")]
async fn silent(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_without_a_response_returns_no_content() {
    let sandbox = Sqlite::fresh(10).await;
    let api = Api::start(&sandbox.pool, silent::handler()).await;
    for _ in 0..2 {
        assert_eq!(api.post("k", "", ORDER).await.status, 204);
    }
}

#[inbox_handler(consumer = "audit", mode = "stored", id = "payload:/id")]
async fn audit(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_that_do_not_fit_their_peers_are_rejected_at_the_start() {
    let sandbox = Sqlite::fresh(10).await;
    let inbox = sandbox
        .builder()
        .source("api", endpoint())
        .source("orders", sandbox.broker.queue("orders"))
        .register(sqlite::pay::handler())
        .register(audit::handler());
    let problems = inbox.build().await.unwrap_err().to_string();
    for problem in [
        "source `orders` has no client to receive it",
        "is stored, but",
        "sets the `id` option",
        "several consumers",
    ] {
        assert!(problems.contains(problem), "{problem}: {problems}");
    }
}

/// The server logs the text of a statement that fails, and the driver that of a slow one.
#[tokio::test(flavor = "multi_thread")]
async fn a_response_is_not_in_the_text_of_any_statement() {
    let (sandbox, trips) = (Postgres::fresh(2).await, RoundTrips::default());
    let direct: PgConnectOptions = sandbox.url.parse().unwrap();
    let server = format!("{}:{}", direct.get_host(), direct.get_port());
    let tap = trips.tap(server.parse().unwrap()).await;
    let pool = Pool::connect_lazy_with(direct.port(tap.address().port()));
    let api = Api::start(&pool, postgres::pay::handler()).await;
    let first = api.post("k", "", ORDER).await;
    assert_eq!(whole(&api.post("k", "", ORDER).await), whole(&first));
    assert_eq!((first.status, sandbox.balance("acc-1").await), (201, 100));
    let trips = trips.seen();
    assert!(trips.iter().any(|trip| trip.says("SET response")));
    for secret in ["urn:payment", "75726e3a7061796d656e74"] {
        assert!(!trips.iter().any(|trip| trip.says(secret)), "{trips:?}");
    }
}
