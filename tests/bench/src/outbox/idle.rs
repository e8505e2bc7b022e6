//! Measures the latency from a message's commit to the broker's confirm.

use std::time::{Duration, Instant};

use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Inbox, Publish as _};
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::oneshot;

use super::handlers::charge;
use crate::brokers::{Broker as _, RabbitMq};
use crate::database::{Database, Path};
use crate::latencies::{Latencies, Table};
use crate::line::{Line, OneByOne};
use crate::messages::in_time;
use crate::options::Options;
use crate::workload::Work;
use crate::{Result, progress};

const PAUSE: Duration = Duration::from_millis(20);
/// The first messages prepare the statements and are not measured.
const WARM_UP: usize = 20;

pub(crate) async fn table(
    database: &mut Database,
    options: &Options,
    path: Path,
) -> Result<Table<3>> {
    let title = format!("From commit to confirm when idle, {}", path.name());
    progress::tell(format_args!("{title}"));
    let (mut broker, mut rounds) = (RabbitMq::connect().await?, Vec::new());
    let messages = if options.quick { 100 } else { 300 };
    for _ in 0..options.rounds {
        rounds.push(in_time(round(&mut broker, database, path, messages)).await?);
    }
    Ok(Table {
        title,
        base: "bare",
        names: [
            "bare publisher",
            "relay, from a handler",
            "relay, from an application transaction",
        ],
        rounds,
    })
}

async fn round(
    broker: &mut RabbitMq,
    database: &mut Database,
    path: Path,
    messages: usize,
) -> Result<[Latencies; 3]> {
    database.empty().await?;
    let ((publisher, queue), work) = (broker.publisher(path).await?, Work::of(messages + WARM_UP)?);
    let (pool, (mut line, end)) = (database.pool(path, 8).await?, Line::new());
    let (reached, mut moments) = unbounded_channel();
    let inbox = Inbox::builder(pool.clone())
        .source("orders", OneByOne::of(end))
        .register(charge::handler())
        .state(queue.clone())
        .relay(publisher.clone())
        .on_fail_point(move |point, _| {
            if matches!(point, FailPoint::AfterCommit | FailPoint::AfterPublish) {
                let _ = reached.send(Instant::now());
            }
        });
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(
        inbox
            .build()
            .await?
            .run_until(async { drop(stopped.await) }),
    );
    let mut next = async || moments.recv().await.ok_or("the inbox ended");

    let mut times = Vec::new();
    for message in work.messages() {
        tokio::time::sleep(PAUSE).await;
        let called = Instant::now();
        publisher.publish(&queue, message).await?;
        let bare = called.elapsed();

        tokio::time::sleep(PAUSE).await;
        line.send(message.clone()).await?;
        let committed = next().await?;
        let from_handler = next().await? - committed;

        tokio::time::sleep(PAUSE).await;
        let mut tx = pool.begin().await?;
        tx.publish_bytes(&queue, message.payload.clone()).await?;
        tx.commit().await?;
        let committed = Instant::now();
        times.push([bare, from_handler, next().await? - committed]);
    }
    drop(stop);
    running.await?;
    pool.close().await;
    broker.check_holds(3 * work.count()).await?;
    Ok(std::array::from_fn(|variant| {
        Latencies::of(
            times[WARM_UP..]
                .iter()
                .map(|all| all[variant].as_secs_f64() * 1e6)
                .collect(),
        )
    }))
}
