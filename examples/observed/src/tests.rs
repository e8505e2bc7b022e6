//! Checks the metrics, alert rules and dashboard queries in a real Prometheus, and that a trace follows its message.

use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use inbox_guarantees::http::Client;
use inbox_guarantees::{Running, all_acked, eventually};
use inbox_runtime::Batch;
use inbox_runtime::admin::{Admin, ReplayOutcome};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::schema::Tables;
use opentelemetry::KeyValue;
use opentelemetry::trace::{SpanId, Status};
use opentelemetry_sdk::trace::SpanData;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::*;

const GUIDE: &str = include_str!("../../../inbox-runtime/docs/reference/metrics.md");
const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/alerts.yml");

async fn promtool(arguments: &[&str], input: Stdio) {
    let output = Command::new("promtool")
        .args(arguments)
        .stdin(input)
        .output()
        .await;
    let output = output.expect("there is no promtool: `tests/run --extended` installs it");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}

/// Returns the process, and the address of its API.
async fn prometheus(folder: &Path, target: &str) -> (Child, String) {
    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: ['{ALERTS}']\n\
         scrape_configs: [{{ job_name: shop, static_configs: [{{ targets: ['{target}'] }}] }}]"
    );
    std::fs::write(folder.join("prometheus.yml"), config).unwrap();
    let mut server = Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:0",
        ])
        .current_dir(folder)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut log = BufReader::new(server.stderr.take().unwrap()).lines();
    let address = loop {
        let line = log.next_line().await.unwrap().expect("Prometheus ended");
        if let Some((_, address)) = line.split_once(r#"msg="Listening on" address="#) {
            break address.to_owned();
        }
    };
    tokio::spawn(async move { while let Ok(Some(_)) = log.next_line().await {} });
    (server, format!("http://{address}/api/v1/query"))
}

static SPANS: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

/// The subscriber is global, because SQLite's threads also enter the spans. Another test may have installed it.
fn record_spans() {
    let subscriber = traces::subscriber(|span| SPANS.lock().unwrap().push(span));
    let _ = tracing::subscriber::set_global_default(subscriber);
}

/// Waits for at least `count` matching spans, and returns them in the order in which they started.
async fn spans(count: usize, matches: impl Fn(&&SpanData) -> bool) -> Vec<SpanData> {
    let found = || Vec::from_iter(SPANS.lock().unwrap().iter().filter(&matches).cloned());
    eventually("the spans", || async { found().len() >= count }).await;
    let mut spans = found();
    spans.sort_by_key(|span| span.start_time);
    spans
}

async fn trace(order: u64, count: usize) -> Vec<SpanData> {
    let id = format!("{order:032}");
    spans(count, |span| span.span_context.trace_id().to_string() == id).await
}

fn attribute(span: &SpanData, name: &str) -> Option<String> {
    let found = span.attributes.iter().find(|it| it.key.as_str() == name);
    found.map(|it| it.value.to_string())
}

fn summary(span: &SpanData) -> String {
    let error = attribute(span, "error.type").map(|error| format!(": {error}"));
    assert_eq!(matches!(span.status, Status::Error { .. }), error.is_some());
    format!(
        "{:?} {}{}",
        span.span_kind,
        span.name,
        error.unwrap_or_default()
    )
}

#[inbox_handler(consumer = "stubborn", from = "orders")]
async fn third_time(order: u64, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    match RUNS.fetch_add(1, SeqCst) {
        0 => Err(HandlerError::retry_after(Duration::from_secs(2), "parked")),
        1 => Err(HandlerError::reject("a dead letter")),
        _ => Ok(tx.publish("charges", &order).await.map(drop)?),
    }
}

#[tokio::test]
async fn a_trace_continues_through_parking_replay_and_the_outbox() {
    record_spans();
    let (folder, broker) = (tempfile::tempdir().unwrap(), MemoryBroker::new());
    let pool = open(folder.path()).await.unwrap();
    // Its tables must not show in the other test's metrics.
    let inbox = configure(pool.clone(), &broker).report_interval(None);
    let running = Running::start(
        inbox
            .register(third_time::handler())
            .register(write_receipt::handler())
            .build()
            .await
            .unwrap(),
    );
    send_order(&broker, 42);
    let dead_letters = Admin::open(pool, &Tables::default())
        .await
        .unwrap()
        .as_operator("ada")
        .dead_letters();
    eventually("a dead letter", || async {
        // Its parked row may not be gone yet.
        matches!(dead_letters.replay(1).await, Ok(ReplayOutcome::Queued))
    })
    .await;
    let spans = trace(42, 5).await;
    running.stop().await;

    assert_eq!(
        Vec::from_iter(spans.iter().map(summary)),
        [
            "Consumer process orders: handler",
            "Consumer process orders: rejected",
            "Consumer process orders",
            "Producer send charges",
            "Consumer process charges",
        ]
    );
    let parents = Vec::from_iter(spans.iter().map(|span| span.parent_span_id));
    let (producer, id) = (SpanId::from(0x42), |at: usize| {
        spans[at].span_context.span_id()
    });
    assert_eq!(parents, [producer, producer, producer, id(2), id(3)]);
    for (span, operation) in [(&spans[3], "send"), (&spans[4], "process")] {
        let names = [
            "system",
            "destination.name",
            "operation.name",
            "operation.type",
        ];
        let values = names.map(|name| attribute(span, &format!("messaging.{name}")).unwrap());
        assert_eq!(values, ["memory", "charges", operation, operation]);
    }
}

#[inbox_handler(consumer = "spans", from = "orders", messages_per_transaction = 2)]
async fn one_by_one(order: u64, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    if order == 52 {
        return Err(HandlerError::reject("the account is closed"));
    }
    Ok(tx.publish("nowhere", &order).await.map(drop)?)
}

#[inbox_handler(consumer = "spans", from = "orders", batch(max = 2, linger = "10s"))]
async fn all_at_once(_orders: Batch<u64>, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Err(HandlerError::reject("the accounts are closed"))
}

#[tokio::test]
async fn failures_mark_the_spans_of_shared_transactions_batches_and_the_relay() {
    record_spans();
    let (folder, broker) = (tempfile::tempdir().unwrap(), MemoryBroker::new());
    let pool = open(folder.path()).await.unwrap();
    let start = async |handler, orders: [u64; 2]| {
        let inbox = Inbox::builder(pool.clone())
            .source("orders", broker.queue("orders"))
            .register(handler)
            .relay(RabbitMq::new("amqp://127.0.0.1:1").publisher())
            .propagator(traces::propagator())
            .report_interval(None)
            .migrate_on_start();
        orders.iter().for_each(|order| send_order(&broker, *order));
        Running::start(inbox.build().await.unwrap())
    };

    let running = start(all_at_once::handler(), [61, 62]).await;
    let batch = spans(1, |span| span.links.len() == 2).await.remove(0);
    assert_eq!(summary(&batch), "Consumer process orders: rejected");
    assert_eq!(batch.links[0].span_context.span_id(), SpanId::from(0x61));
    assert!(
        batch
            .attributes
            .contains(&KeyValue::new("messaging.batch.message_count", 2))
    );
    all_acked(&broker).await;
    running.stop().await;

    let running = start(one_by_one::handler(), [51, 52]).await;
    // It fails in the shared transaction, and then alone.
    for span in trace(52, 2).await {
        assert_eq!(summary(&span), "Consumer process orders: rejected");
    }
    let innocent = trace(51, 3).await;
    assert_eq!(summary(&innocent[0]), "Consumer process orders");
    assert_eq!(summary(&innocent[2]), "Producer send nowhere: failed");
    running.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn prometheus_scrapes_the_metrics_fires_an_alert_and_serves_the_dashboard_queries() {
        let (folder, broker, client) = (
            tempfile::tempdir().unwrap(),
            MemoryBroker::new(),
            Client::default(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, export_metrics().unwrap()).into_future());
        let pool = open(folder.path()).await.unwrap();
        let inbox = configure(pool.clone(), &broker).report_interval(Duration::from_millis(100));
        let running = Running::start(
            inbox
                .register(charge::handler())
                .register(write_receipt::handler())
                .build()
                .await
                .unwrap(),
        );
        (1..=10).for_each(|number| send_order(&broker, number));
        let (_server, api) = prometheus(folder.path(), &target).await;
        let answers = async |query: &str| {
            let what = format!("an answer to {query}");
            let url = format!(
                "{api}?{}",
                serde_urlencoded::to_string([("query", query)]).unwrap()
            );
            eventually(&what, || async {
                let answer = serde_json::from_slice::<Value>(&client.get(&url).await.body)
                    .unwrap_or_default();
                assert_ne!(answer["status"], "error", "{query}: {answer}");
                answer["data"]["result"][0].is_object()
            })
            .await;
        };

        let billing = r#"messaging_consumer_group_name="billing""#;
        for (outcome, count) in [
            ("processed", 9),
            ("duplicate", 2),
            ("retried", 1),
            ("parked", 1),
            ("dead", 1),
        ] {
            answers(&format!(
                r#"inbox_outcomes_total{{{billing}, outcome="{outcome}"}} == {count}"#
            ))
            .await;
        }
        answers(&format!(
            r#"messaging_process_duration_seconds_count{{{billing}, messaging_system!=""}} == 9"#
        ))
        .await;
        answers(&format!(
            "inbox_handler_duration_seconds_count{{{billing}}} == 11"
        ))
        .await;
        let autoscaler = GUIDE.lines().find(|line| line.starts_with("max(")).unwrap();
        assert!(include_str!("../alerts.test.yml").contains(autoscaler));
        answers(&format!("{autoscaler} == 0")).await;
        answers("inbox_dead_letters == 1").await;
        answers("inbox_needs_attention == 1").await;
        answers(&format!("inbox_consumer_oldest_seconds{{{billing}}} == 0")).await;
        answers(r#"ALERTS{alertname="InboxDeadLetters", alertstate="firing"}"#).await;

        // Simulate a duplicate that arrives on day 14 of a 15-day retention.
        let age = "UPDATE inbox_processed_messages SET received_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-14 days')";
        sqlx::query(age).execute(&pool).await.unwrap();
        send_order(&broker, 1);
        answers(r#"ALERTS{alertname="InboxDuplicatesNearRetention", alertstate="firing"}"#).await;

        let dashboard: Value = serde_json::from_str(include_str!("../grafana.json")).unwrap();
        let panels = dashboard["panels"].as_array().unwrap().iter();
        for target in panels.flat_map(|panel| panel["targets"].as_array().unwrap()) {
            let query = target["expr"].as_str().unwrap();
            answers(
                &query
                    .replace("$job", "shop")
                    .replace("$__rate_interval", "5m"),
            )
            .await;
        }
        let exported = client.get(&format!("http://{target}/metrics")).await;
        let listed = GUIDE
            .lines()
            .filter(|line| line.starts_with("| `"))
            .filter_map(|line| line.split('`').nth(1));
        let in_rules = include_str!("../alerts.yml")
            .split(['(', ')', '{', '[', ' '])
            .filter(|word| word.starts_with("inbox_"));
        // This service has no webhook.
        for name in listed
            .chain(in_rules)
            .filter(|name| !name.contains("rejected"))
        {
            assert!(
                exported
                    .text()
                    .contains(&format!("\n{}", name.replace('.', "_"))),
                "{name} is not exported"
            );
        }
        let file = folder.path().join("exported");
        std::fs::write(&file, exported.text()).unwrap();
        promtool(
            &["check", "metrics"],
            std::fs::File::open(file).unwrap().into(),
        )
        .await;
        promtool(&["check", "rules", ALERTS], Stdio::null()).await;
        promtool(&["test", "rules", "alerts.test.yml"], Stdio::null()).await;
        running.stop().await;
    }
}
