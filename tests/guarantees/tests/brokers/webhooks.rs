//! Webhooks over a real connection, down to the business rows.

use std::future::ready;
use std::iter::once;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures_util::future::join_all;
use inbox_guarantees::alerts::until_raised;
use inbox_guarantees::http::{Client, Response};
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::webhooks::{GitHub, Webhook};
use inbox_runtime::config::CircuitBreaker;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

const SECRET: &str = "hush-hush";

/// A body and its signature.
type Signed = (&'static str, &'static str);

const ORDER: Signed = (
    r#"{"account":"acc-1","amount":100}"#,
    "e0545b40c66c2721dcfda7c9cc3bdc9923dc3644339c45afe2421909deb102bd",
);
const OTHER_ORDER: Signed = (
    r#"{"account":"acc-1","amount":7}"#,
    "5f94ee2404f7e73af420d9f77d4863b79166490e2984c8b31933bd5b997b7d8a",
);
const NO_ORDER: Signed = (
    r#"{"account":"acc-1"}"#,
    "7ab0a9d9cd1bf9c5228b53c4190e460f591a20f38fed012726f4006c104f754c",
);
const BROKEN: Signed = (
    r#"{"account":"acc-1","#,
    "ef9cefe3302c815aaddaaeb8fa3e6568b8cd061e983daf7d0373c048c9816964",
);

#[derive(Default)]
struct Clerk {
    /// Counts the requests that the endpoints have received.
    requests: AtomicU32,
    runs: AtomicU32,
    /// No handler can finish while a test holds this lock.
    gate: Mutex<()>,
}

#[inbox_handler(consumer = "billing", on = "inline")]
async fn inline(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(clerk): State<Arc<Clerk>>,
) -> Result<(), HandlerError> {
    let run = clerk.runs.fetch_add(1, Ordering::SeqCst);
    if id.as_str() == "eu/updated" {
        let created = sqlx::query("SELECT 1 FROM ledger WHERE msg_id = 'eu/created'");
        if created.fetch_optional(&mut *tx).await?.is_none() {
            return Err(HandlerError::retry_after(
                Duration::from_secs(1),
                "not created yet",
            ));
        }
    }
    bill!(Postgres, order, id, tx);
    drop(clerk.gate.lock().await);
    if id.as_str() == "eu/unlucky" && run == 0 {
        return Err(HandlerError::new("bad luck"));
    }
    Ok(())
}

#[inbox_handler(consumer = "later", on = "stored", mode = "stored")]
async fn stored(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    clerk: State<Arc<Clerk>>,
) -> Result<(), HandlerError> {
    inline(order, tx, id, clerk).await
}

/// An inbox behind the endpoints `/eu` and `/us`. The second has a short deadline.
struct Site {
    address: SocketAddr,
    clerk: Arc<Clerk>,
    running: Running,
}

impl Site {
    async fn new() -> (Self, Sandbox<Postgres>) {
        let sandbox = Postgres::fresh(2).await;
        (Self::on(sandbox.another_pool(12).await).await, sandbox)
    }

    async fn on(pool: PgPool) -> Self {
        let eu = Webhook::new("/eu", GitHub::new(SECRET))
            .max_body(1 << 20)
            .body_timeout(Duration::MAX)
            .deadline(Duration::from_mins(5));
        let us = Webhook::new("/us", GitHub::new(SECRET)).deadline(Duration::from_secs(1));
        let clerk = Arc::<Clerk>::default();
        let counting = Arc::clone(&clerk);
        let count = axum::middleware::map_request(move |request: Request<Body>| {
            counting.requests.fetch_add(1, Ordering::SeqCst);
            ready(request)
        });
        let router = eu.router().merge(us.router()).layer(count);
        let inbox = Inbox::builder(pool)
            .source("eu", eu)
            .source("us", us)
            .register(inline::handler())
            .register(stored::handler())
            .state(Arc::clone(&clerk))
            .fast_polls()
            .circuit_breaker(CircuitBreaker::default())
            .retention(Duration::from_hours(31 * 24));
        let running = inbox.start().await;
        running.until_ready().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        Self {
            address,
            clerk,
            running,
        }
    }

    /// Builds a request. The id `eu/1` is sent to `/eu` as `1`, and an empty id is omitted.
    fn request(&self, id: &str, event: &str, (body, signature): Signed) -> Request<Body> {
        let (path, id) = id.split_once('/').unwrap();
        let mut request = Request::post(format!("http://{}/{path}", self.address))
            .header("authorization", SECRET)
            .header("content-type", "application/json")
            .header("x-github-event", event)
            .header("x-hub-signature-256", format!("sha256={signature}"));
        if !id.is_empty() {
            request = request.header("x-github-delivery", id);
        }
        request.body(body.into()).unwrap()
    }

    async fn post(&self, id: &str, event: &str, body: Signed) -> u16 {
        send(self.request(id, event, body)).await.status
    }

    async fn post_until_taken(&self, id: &str, event: &str, body: Signed) {
        eventually(id, || async { self.post(id, event, body).await == 200 }).await;
    }

    async fn write(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        // The server may already have closed the connection.
        let _ = stream.write_all(text.as_bytes()).await;
        stream
    }

    async fn ends_having_billed(self, sandbox: &Sandbox<Postgres>, ids: &[impl ToString]) {
        eventually("all are billed", || async {
            sandbox.ledger_total().await >= ids.len() as i64
        })
        .await;
        self.running.stop().await;
        sandbox
            .assert_stored_exactly(ids.iter().map(ToString::to_string))
            .await;
    }
}

async fn send(request: Request<Body>) -> Response {
    Client::default().send(request).await.unwrap()
}

async fn status_on(mut stream: TcpStream) -> String {
    let mut line = *b"HTTP/1.1 000";
    stream.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line[9..]).into_owned()
}

#[tokio::test]
async fn a_failed_request_is_parked_and_takes_effect_without_a_resend() {
    let (site, sandbox) = Site::new().await;
    assert_eq!(site.post("eu/unlucky", "inline", ORDER).await, 200);
    site.ends_having_billed(&sandbox, &["eu/unlucky"]).await;
}

#[tokio::test]
async fn requests_take_effect_after_their_sender_has_stopped_waiting() {
    let (site, sandbox) = Site::new().await;
    let gate = site.clerk.gate.lock().await;
    // The first of these fails once, and they do not all fit the prefetch.
    let others = (0..400).map(|n| format!("us/{n}"));
    let ids = Vec::from_iter(once("eu/unlucky".to_owned()).chain(others));
    let has_run = || ready(site.clerk.runs.load(Ordering::SeqCst) > 0);
    tokio::select! {
        status = site.post(&ids[0], "inline", ORDER) => panic!("{status}"),
        () = eventually("the handler runs", has_run) => {}
    }
    let statuses = join_all(ids[1..].iter().map(|id| site.post(id, "inline", ORDER))).await;
    assert_eq!(statuses, [503; 400]);
    drop(gate);
    site.ends_having_billed(&sandbox, &ids).await;
}

#[tokio::test]
async fn no_copy_gets_a_success_response_before_the_commit() {
    let (site, sandbox) = Site::new().await;
    let gate = site.clerk.gate.lock().await;
    let post = || site.post("us/1", "inline", ORDER);
    eventually("the handler runs", || async {
        assert_eq!(tokio::join!(post(), post()), (503, 503));
        site.clerk.runs.load(Ordering::SeqCst) > 0
    })
    .await;
    drop(gate);
    site.post_until_taken("us/1", "inline", ORDER).await;
    assert_eq!(sandbox.ledger_total().await, 1);
    site.ends_having_billed(&sandbox, &["us/1"]).await;
}

#[tokio::test]
async fn a_stored_request_gets_a_response_without_waiting_for_its_handler() {
    let (site, sandbox) = Site::new().await;
    let gate = site.clerk.gate.lock().await;
    for _ in 0..2 {
        assert_eq!(site.post("eu/1", "stored", ORDER).await, 200);
        let rows = sandbox.texts("SELECT m::text FROM inbox_messages m").await;
        assert!(
            rows.len() == 1 && !rows[0].contains(SECRET) && !rows[0].contains(ORDER.1),
            "{rows:?}"
        );
    }
    drop(gate);
    site.ends_having_billed(&sandbox, &["eu/1"]).await;
}

#[tokio::test]
async fn one_id_at_two_endpoints_is_two_messages() {
    let (site, sandbox) = Site::new().await;
    site.post_until_taken("eu/1", "inline", ORDER).await;
    site.post_until_taken("us/1", "inline", OTHER_ORDER).await;
    assert_eq!(sandbox.balance("acc-1").await, 107);
    site.ends_having_billed(&sandbox, &["eu/1", "us/1"]).await;
}

#[tokio::test]
async fn a_message_that_is_early_waits_without_its_sender_seeing_an_error() {
    let (site, sandbox) = Site::new().await;
    let ids = ["eu/updated", "eu/created"];
    for id in ids {
        assert_eq!(site.post(id, "inline", ORDER).await, 200);
    }
    site.ends_having_billed(&sandbox, &ids).await;
}

#[tokio::test]
async fn an_unprocessable_request_is_dead_lettered_and_gets_a_success_response() {
    let (site, sandbox) = Site::new().await;
    assert_eq!(site.post("eu/1", "fork", ORDER).await, 200);
    assert_eq!(site.post("eu/2", "inline", NO_ORDER).await, 200);
    assert_eq!(site.post("eu/3", "inline", BROKEN).await, 200);
    assert_eq!(site.post("eu/", "inline", ORDER).await, 200);
    assert_eq!(site.post("eu/", "stored", OTHER_ORDER).await, 200);
    assert_eq!(
        sandbox.dead_letters().await,
        [
            "unknown_type",
            "undecodable",
            "undecodable",
            "invalid_id",
            "invalid_id"
        ]
    );
    site.ends_having_billed(&sandbox, &[""; 0]).await;
}

#[tokio::test]
async fn a_rejected_request_writes_nothing_and_logs_no_secret() {
    let (log, _guard) = EventLog::of_thread();
    let (site, sandbox) = Site::new().await;
    for event in ["inline", "stored"] {
        assert_eq!(
            site.post("eu/1", event, (OTHER_ORDER.0, ORDER.1)).await,
            401
        );
    }
    for (head, status) in [
        ("PUT /eu HTTP/1.1", "405"),
        ("POST /eu HTTP/1.1\r\ncontent-length: 5242880", "413"),
    ] {
        let stream = site.write(&format!("{head}\r\n\r\n")).await;
        assert_eq!(status_on(stream).await, status);
    }
    site.ends_having_billed(&sandbox, &[""; 0]).await;
    for table in ["inbox_messages", "inbox_dead_letters", "inbox_attempts"] {
        let count = format!("SELECT count(*) FROM {table}");
        assert_eq!(sandbox.number(&count).await, 0, "{table}");
    }
    let log = log.text();
    for secret in [SECRET, ORDER.1, OTHER_ORDER.1, "acc-1"] {
        assert!(!log.contains(secret), "{secret} in {log}");
    }
    let warnings = log
        .lines()
        .filter(|line| line.contains("WARN") && line.contains("status=401"));
    assert_eq!(warnings.count(), 2, "{log}");
}

#[tokio::test]
async fn senders_are_told_to_retry_during_an_outage() {
    let sandbox = Postgres::fresh(2).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let site = Site::on(PgPool::connect_lazy_with(options)).await;
    let ids = Vec::from_iter((0..10).map(|n| format!("us/{n}")));
    let messages = || ids.iter().zip(["inline", "stored"].into_iter().cycle());
    proxy.refuse();
    for response in
        join_all(messages().map(|(id, event)| send(site.request(id, event, ORDER)))).await
    {
        assert!(
            response.status == 503 && response.header("retry-after").is_some(),
            "{response:?}"
        );
    }
    proxy.accept();
    eventually("the late message is billed without a resend", || async {
        sandbox.ledger_rows("us/9").await == 1
    })
    .await;
    join_all(messages().map(|(id, event)| site.post_until_taken(id, event, ORDER))).await;
    site.ends_having_billed(&sandbox, &ids).await;
}

#[tokio::test]
async fn a_paused_consumer_keeps_its_requests_until_it_is_resumed() {
    let (site, sandbox) = Site::new().await;
    let admin = sandbox.admin().await;
    admin.pause("billing").await.unwrap();
    let mut ids = Vec::new();
    // The first ones may run before the process has noticed the pause.
    while sandbox.count("inbox_messages").await == 0 {
        ids.push(format!("eu/{}", ids.len()));
        assert_eq!(site.post(&ids[ids.len() - 1], "inline", ORDER).await, 200);
    }
    let billed = sandbox.ledger_total().await;
    ids.extend((0..24).map(|n| format!("eu/paused-{n}")));
    let statuses = join_all(ids.iter().map(|id| site.post(id, "inline", ORDER))).await;
    assert!(statuses.iter().all(|it| *it == 200), "{statuses:?}");
    assert_eq!(sandbox.ledger_total().await, billed);
    admin.resume("billing").await.unwrap();
    site.ends_having_billed(&sandbox, &ids).await;
}

#[tokio::test]
async fn a_stop_during_a_burst_keeps_every_request_for_the_next_start() {
    let (site, sandbox) = Site::new().await;
    let gate = site.clerk.gate.lock().await;
    let ids = Vec::from_iter((0..24).map(|n| format!("eu/{n}")));
    let posts = ids.iter().map(|id| send(site.request(id, "inline", ORDER)));
    let responses = tokio::spawn(join_all(Vec::from_iter(posts)));
    let arrived = || site.clerk.requests.load(Ordering::SeqCst);
    eventually("all have arrived", || ready(arrived() == 24)).await;
    // The handlers that run are released only after the others have been parked.
    tokio::join!(site.running.stop(), async {
        eventually("requests are parked", || async {
            sandbox.count("inbox_messages").await > 0
        })
        .await;
        drop(gate);
    });
    let statuses = Vec::from_iter(responses.await.unwrap().iter().map(|it| it.status));
    assert_eq!(statuses, [200; 24]);
    let site = Site::on(sandbox.another_pool(12).await).await;
    site.ends_having_billed(&sandbox, &ids).await;
}

#[tokio::test]
async fn an_open_breaker_turns_no_request_away() {
    let (site, sandbox) = Site::new().await;
    for n in 0..10 {
        assert_eq!(
            site.post(&format!("eu/bad-{n}"), "inline", NO_ORDER).await,
            200
        );
    }
    // Only rows can open it, because a sender cannot be made to wait.
    let (letters, all) = (
        sandbox.admin().await.dead_letters(),
        Filter::new().all_consumers(),
    );
    letters.replay_all(&all, drop).await.unwrap();
    until_raised(&site.running.monitor(), AlertKind::BreakerOpen).await;
    assert_eq!(site.post("eu/bad", "inline", NO_ORDER).await, 200);
    assert_eq!(site.post("eu/", "inline", ORDER).await, 200);
    let ids = Vec::from_iter((0..24).map(|n| format!("eu/{n}")));
    let statuses = join_all(ids.iter().map(|id| site.post(id, "inline", ORDER))).await;
    assert_eq!(statuses, [200; 24]);
    site.ends_having_billed(&sandbox, &ids).await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn slow_broken_and_oversized_requests_do_not_stop_good_ones() {
        let (site, sandbox) = Site::new().await;
        let head = "POST /eu HTTP/1.1\r\n";
        let of_length = |bytes: usize| format!("{head}content-length: {bytes}\r\n\r\n");
        let mebibyte = "x".repeat(1 << 20);
        // Seventy of these exceed the endpoint's buffer limit.
        let almost_whole = of_length(1 << 20) + &mebibyte[1..];
        let endless = format!("{head}transfer-encoding: chunked\r\n\r\nffffff\r\n{mebibyte}x");

        let ids = Vec::from_iter((0..70).map(|n| format!("eu/{n}")));
        let mut stalled = Vec::new();
        for id in &ids {
            stalled.push([site.write(head).await, site.write(&almost_whole).await]);
            drop(site.write(&of_length(10)).await);
            let bad = async {
                assert_eq!(
                    status_on(site.write("\0no HTTP\r\n\r\n").await).await,
                    "400"
                );
                assert_eq!(
                    status_on(site.write(&of_length(5 << 20)).await).await,
                    "413"
                );
                let status = status_on(site.write(&endless).await).await;
                assert!(status == "413" || status == "503", "{status}");
            };
            let (good, ()) = tokio::join!(site.post(id, "stored", ORDER), bad);
            assert_eq!(good, 200);
        }
        site.ends_having_billed(&sandbox, &ids).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_requests_are_counted_by_status_and_raise_no_alert() {
    let (site, sandbox) = Site::new().await;
    for (id, body, status) in [
        ("eu/1", (ORDER.0, OTHER_ORDER.1), 401),
        ("eu/2", (ORDER.0, OTHER_ORDER.1), 401),
        ("us/3", (BROKEN.0, ORDER.1), 401),
        ("eu/4", ORDER, 200),
    ] {
        assert_eq!(site.post(id, "inline", body).await, status);
    }
    site.running.stop().await;
    let status = sandbox.admin().await.status().await.unwrap();
    let rejected = status
        .rejected
        .iter()
        .map(|it| (&*it.source, it.status, it.count));
    assert_eq!(Vec::from_iter(rejected), [("eu", 401, 2), ("us", 401, 1)]);
    assert_eq!(status.alerts, []);
}
