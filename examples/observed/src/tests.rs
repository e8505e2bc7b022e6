//! Checks the metrics, alert rules and dashboard queries in a real Prometheus, and that a trace follows its message.

use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use inbox_guarantees::http::Client;
use inbox_guarantees::{Running, eventually};
use inbox_runtime::Tables;
use inbox_runtime::admin::{Admin, ReplayOutcome};
use opentelemetry_sdk::trace::SpanData;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::*;

const GUIDE: &str = include_str!("../../../inbox-runtime/docs/guide/monitoring.md");
const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/alerts.yml");

async fn promtool(arguments: &[&str], input: Stdio) {
    let output = Command::new("promtool")
        .args(arguments)
        .stdin(input)
        .output()
        .await;
    let output = output.expect("there is no promtool: `tests/run --all` installs it");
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
    static SPANS: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());
    // Collect only this order's spans. The subscriber is global, because SQLite's threads also enter the spans.
    let subscriber = traces::subscriber(|span| {
        let is_ours = span.span_context.trace_id().to_string() == format!("{:032}", 42);
        SPANS.lock().unwrap().extend(is_ours.then_some(span));
    });
    tracing::subscriber::set_global_default(subscriber).unwrap();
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
        .dead_letters();
    eventually("a dead letter", || async {
        // Its parked row may not be gone yet.
        matches!(
            dead_letters.replay(1, "ada").await,
            Ok(ReplayOutcome::Queued)
        )
    })
    .await;
    eventually("four spans", || async { SPANS.lock().unwrap().len() >= 4 }).await;
    running.stop().await;

    let mut spans = SPANS.lock().unwrap();
    spans.sort_by_key(|span| span.start_time);
    let parents = Vec::from_iter(spans.iter().map(|span| span.parent_span_id.to_string()));
    let (producer, publisher) = (
        format!("{:016}", 42),
        spans[2].span_context.span_id().to_string(),
    );
    assert_eq!(parents, [&*producer, &producer, &producer, &publisher]);
}

#[test]
fn the_guide_shows_the_propagator_of_this_example() {
    let shown = GUIDE
        .split("```text\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    assert!(include_str!("traces.rs").contains(shown));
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
        answers("inbox_dead_letters == 1").await;
        answers(r#"ALERTS{alertname="InboxDeadLetters", alertstate="firing"}"#).await;

        // Simulate a duplicate that arrives on day 14 of a 15-day retention.
        let age = "UPDATE inbox_processed_messages SET received_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-14 days')";
        sqlx::query(age).execute(&pool).await.unwrap();
        send_order(&broker, 1);
        answers(r#"ALERTS{alertname="InboxDuplicatesNearRetention", alertstate="firing"}"#).await;

        let dashboard: Value = serde_json::from_str(include_str!("../grafana.json")).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            let query = panel["targets"][0]["expr"].as_str().unwrap();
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
        for name in listed.chain(in_rules) {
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
        running.stop().await;
    }
}
