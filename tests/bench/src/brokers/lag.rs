//! Measures a Kafka consumer group's lag at a steady rate that one worker can sustain.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_runtime::brokers::Publisher as _;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Broker as _, Counted, Kafka};
use crate::database::{Database, Path};
use crate::messages::in_time;
use crate::preloaded::Acks;
use crate::results::Spread;
use crate::workload::Work;
use crate::{Result, framework};

/// The numbers of workers to try. The topic always has four partitions.
const CONCURRENCY: [usize; 3] = [1, 4, 16];

/// The time between two messages.
const PAUSE: Duration = Duration::from_millis(4);

const MESSAGES: usize = 750;

/// How often the lag is sampled.
const LOOK: Duration = Duration::from_millis(10);

/// Samples of the number of records that were published but not yet committed.
#[derive(Debug)]
pub(crate) struct Lag(Vec<(usize, Vec<f64>)>);

pub(crate) async fn lag(database: &mut Database, rounds: usize) -> Result<Lag> {
    let mut kafka = Kafka::connect().await?;
    let mut seen: Vec<_> = CONCURRENCY
        .map(|workers| (workers, Vec::new()))
        .into_iter()
        .collect();
    for _ in 0..rounds {
        for (workers, lags) in &mut seen {
            lags.extend(in_time(run(&mut kafka, database, *workers)).await?);
        }
    }
    Ok(Lag(seen))
}

async fn run(kafka: &mut Kafka, database: &mut Database, workers: usize) -> Result<Vec<f64>> {
    let work = Work::of(MESSAGES)?;
    kafka.make_topic().await?;
    database.empty().await?;
    let pool = database
        .pool(Path::Direct, u32::try_from(workers)? + 1)
        .await?;
    let acks = Arc::new(Acks::of(MESSAGES));
    let source = Counted {
        source: kafka.source(),
        acks: Arc::clone(&acks),
    };
    let inbox = framework::inbox(&pool, source, workers, 1).build().await?;
    let (stop, done) = oneshot::channel::<()>();
    let running = tokio::spawn(inbox.run_until(async {
        let _ = done.await;
    }));

    let published = Arc::new(AtomicUsize::new(0));
    let mut done = kafka.done()?;
    let publisher = Arc::new(kafka.publisher());
    let publishing = async {
        // The first message shows that the group has formed.
        let (first, others) = work.messages().split_first().ok_or("no messages")?;
        publisher.publish(kafka.topic(), first).await?;
        acks.first().await;
        published.store(1, Ordering::Relaxed);
        let mut pace = tokio::time::interval(PAUSE);
        let mut sending = JoinSet::new();
        for message in others {
            pace.tick().await;
            let message = message.clone().key(message.id.clone().unwrap_or_default());
            let (publisher, published) = (Arc::clone(&publisher), Arc::clone(&published));
            let topic = kafka.topic().to_owned();
            sending.spawn(async move {
                publisher.publish(&topic, &message).await?;
                published.fetch_add(1, Ordering::Relaxed);
                Result::Ok(())
            });
        }
        while let Some(sent) = sending.join_next().await {
            sent??;
        }
        Result::Ok(())
    };
    let looking = {
        let published = Arc::clone(&published);
        tokio::task::spawn_blocking(move || {
            let mut lags = Vec::new();
            loop {
                let sent = published.load(Ordering::Relaxed);
                let done = done()?;
                if sent > 0 {
                    lags.push(f64::from(u32::try_from(sent.saturating_sub(done))?));
                }
                if done >= MESSAGES {
                    return Result::Ok(lags);
                }
                std::thread::sleep(LOOK);
            }
        })
    };
    publishing.await?;
    let lags = looking.await??;
    drop(stop);
    running.await?;
    pool.close().await;
    database.check(MESSAGES).await?;
    kafka.check_empty().await?;
    Ok(lags)
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pace = 1.0 / PAUSE.as_secs_f64();
        writeln!(
            f,
            "### Consumer lag in records, four Kafka partitions, {pace:.0} messages/s\n"
        )?;
        writeln!(f, "| workers | min / median / max |")?;
        writeln!(f, "|---|---|")?;
        for (workers, lags) in &self.0 {
            writeln!(f, "| {workers} | {} |", Spread::of(lags.iter().copied()))?;
        }
        Ok(())
    }
}
