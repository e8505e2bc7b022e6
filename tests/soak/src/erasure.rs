//! Erases the broker or the receiver's database of a [`Pair`] under load, and recovers with one resend.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{environment, kafka, nats, rabbitmq, sqs};
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;
use tokio::task::block_in_place;

use crate::broker::{Broker, PARTITIONS, Queue};
use crate::failover::start_logging;
use crate::options::{Loss, Options};
use crate::pair::Pair;
use crate::table::row;
use crate::verdict::Verdict;

/// The orders in each phase of a case. This is far more than a source delivers after it has lost its broker.
const PHASE: i64 = 200;

const QUEUE: &str = "orders";

struct Report {
    loss: Loss,
    /// The orders that had no charge just before the resend, although the broker had confirmed them.
    missing: i64,
    seconds: u64,
    verdict: Verdict,
}

/// Runs one case, or all of them, and prints the results.
pub(crate) async fn run(options: &Options, only: Option<Loss>) -> ExitCode {
    let log_file = start_logging(&options.log);
    let mut reports = Vec::new();
    for loss in Loss::all().filter(|loss| only.is_none_or(|only| only == *loss)) {
        eprintln!("erasing: {}", loss.name());
        let report = Box::pin(run_case(loss, options.rate)).await;
        report.verdict.print_violations(loss.name());
        reports.push(report);
    }
    let print =
        |label, cell: fn(&Report) -> String| print!("{}", row(label, reports.iter().map(cell)));
    println!();
    print("erased", |of| of.loss.name().to_owned());
    print("orders", |of| of.verdict.chained.to_string());
    print("missing before the resend", |of| of.missing.to_string());
    print("lost", |of| of.verdict.lost.len().to_string());
    print("duplicated", |of| of.verdict.doubled.len().to_string());
    print("other violations", |of| of.verdict.wrong.len().to_string());
    print("seconds", |of| of.seconds.to_string());
    if reports.iter().all(|report| report.verdict.is_good()) {
        let _ = std::fs::remove_file(log_file);
        return ExitCode::SUCCESS;
    }
    eprintln!("  help: the services' log is in {}", log_file.display());
    ExitCode::FAILURE
}

async fn run_case(loss: Loss, rate: u32) -> Report {
    let begin = Instant::now();
    let (server, queue) = start_broker(loss).await;
    let mut pair = Pair::on(&queue, rate).await;
    let mut missing = 0;
    let result = async {
        pair.until_charged(1..=PHASE).await?;
        missing = match loss {
            Loss::Broker(_) => erase_broker(&pair, &server, &queue).await?,
            Loss::Database => restore_database(&mut pair, &queue).await?,
        };
        if missing < PHASE / 2 {
            return Err(format!(
                "only {missing} orders were missing, so the run proves nothing"
            ));
        }
        // The load continues during the resend.
        pair.until_charged(1..=pair.placed().await + PHASE).await?;
        pair.drain().await?;
        // Every copy must have had its chance to double a charge.
        let backlog = || async { queue.backlog().await.cast_signed() };
        pair.until_none("messages are unacknowledged", backlog)
            .await
    };
    let result = Box::pin(result).await;
    let mut verdict = pair.judge().await;
    verdict.wrong.extend(result.err());
    block_in_place(|| server.erase());
    Report {
        loss,
        missing,
        seconds: begin.elapsed().as_secs(),
        verdict,
    }
}

/// Returns a path that `tests/soak/run` deletes.
fn scratch(name: &str) -> PathBuf {
    Path::new(&environment("INBOX_SOAK_SERVERS")).join(name)
}

async fn start_broker(loss: Loss) -> (OwnServer, Queue) {
    let broker = match loss {
        Loss::Broker(broker) => broker,
        Loss::Database => Broker::RabbitMq,
    };
    let server = OwnServer::lent(broker.name(), scratch("broker"));
    block_in_place(|| server.again());
    let url = server.url(broker.variable());
    let name = match broker {
        Broker::Sqs => format!("{url}/000000000000/{QUEUE}"),
        _ => QUEUE.to_owned(),
    };
    let queue = Queue { broker, url, name };
    create(&queue).await;
    if broker == Broker::Kafka {
        // This raises the leader epochs above those of a new topic, as in any cluster that has run for a while.
        block_in_place(|| {
            server.stop();
            server.again();
        });
    }
    (server, queue)
}

async fn create(queue: &Queue) {
    let Queue { broker, url, name } = queue.clone();
    match broker {
        Broker::RabbitMq => {
            let durable = QueueDeclareOptions {
                durable: true,
                ..QueueDeclareOptions::default()
            };
            let mut quorum = FieldTable::default();
            quorum.insert(
                "x-queue-type".into(),
                AMQPValue::LongString("quorum".into()),
            );
            let queue = rabbitmq::TestQueue::attach(&url, name).await;
            queue
                .channel
                .queue_declare(QUEUE.into(), durable, quorum)
                .await
                .expect("no queue");
        }
        Broker::Kafka => {
            kafka::TestTopic::attach(&url, name, PARTITIONS)
                .make(&[])
                .await
        }
        Broker::Nats => {
            let stream = nats::TestStream::attach(&url, name).await;
            stream.make(json!({})).await;
            stream.make_consumer(json!({})).await;
        }
        // The source creates its stream and its group.
        Broker::Redis => {}
        Broker::Sqs => {
            let request = sqs::TestQueue::at(&name).client.create_queue();
            request.queue_name(QUEUE).send().await.expect("no queue");
        }
    }
}

/// Replaces the broker with an empty one while both services run, and resends. Returns how many orders were missing.
async fn erase_broker(pair: &Pair, server: &OwnServer, queue: &Queue) -> Result<i64, String> {
    // The handlers in flight finish when the new broker is up, so their acks could hit other messages.
    let blocked = pair.block_billing().await;
    until_sent(pair, pair.placed().await + PHASE).await?;
    block_in_place(|| server.erase());
    let last_affected = pair.placed().await;
    block_in_place(|| server.again());
    create(queue).await;
    drop(blocked);

    // Later orders must arrive without the resend, which would hide that a source skipped them.
    pair.until_charged(last_affected + 1..=pair.placed().await + PHASE)
        .await?;
    until_sent(pair, last_affected).await?;
    let missing = pair.missing(1..=last_affected).await;
    resend(pair).await?;
    Ok(missing)
}

/// Takes a backup under load, and later follows the guide's runbook. Returns how many charges the restore undid.
async fn restore_database(pair: &mut Pair, queue: &Queue) -> Result<i64, String> {
    let options = pair.billing.pool.connect_options();
    let database = options.get_database().expect("no database name");
    let admin = environment("POSTGRES_ADMIN_URL");
    let backup = scratch("billing.dump").display().to_string();
    let billing = format!("{admin}?dbname={database}");
    execute("pg_dump", &["--format=custom", "--file", &backup, &billing])?;
    pair.until_charged(1..=pair.placed().await + PHASE).await?;

    pair.stop_billing().await;
    let charged = pair.billing.ledger_total().await;
    execute("dropdb", &["--force", "--maintenance-db", &admin, database])?;
    execute("pg_restore", &["--create", "--dbname", &admin, &backup])?;
    pair.billing.pool = pair.billing.lazy_pool(10);
    let missing = charged - pair.billing.ledger_total().await;
    resend(pair).await?;
    inbox_runtime::migrate(&pair.billing.pool)
        .await
        .expect("migrations");
    pair.start_billing(RabbitMq::new(&queue.url).queue(&queue.name))
        .await;
    Ok(missing)
}

async fn resend(pair: &Pair) -> Result<(), String> {
    let outbox = pair.orders.admin().await.outbox();
    let resent = outbox.resend(&Filter::new(), drop).await;
    resent
        .map(drop)
        .map_err(|error| format!("the resend failed: {error}"))
}

fn execute(program: &str, arguments: &[&str]) -> Result<(), String> {
    match block_in_place(|| Command::new(program).args(arguments).status()) {
        Ok(status) if status.success() => Ok(()),
        failure => Err(format!("{program} failed: {failure:?}")),
    }
}

/// Waits until the broker has confirmed all orders up to `last`.
async fn until_sent(pair: &Pair, last: i64) -> Result<(), String> {
    let sent = format!(
        "inbox_outbox WHERE status = 'sent' AND message_id IN (SELECT msg_id FROM ledger WHERE amount <= {last})"
    );
    let unsent = || async { last - pair.orders.count(&sent).await };
    pair.until_none("orders are unsent", unsent).await
}
