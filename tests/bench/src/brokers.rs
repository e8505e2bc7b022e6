//! Measures how fast a durable backlog is consumed from a broker into PostgreSQL.

mod kafka;
mod lag;
mod nats;
mod rabbitmq;
mod redis;
mod sqs;

use std::borrow::Cow;
use std::num::NonZeroUsize;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use inbox_runtime::Envelope;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Disposition, Reply, Settle, SettleError,
    SettleToken, Source, SourceError,
};
use inbox_runtime::brokers::Publisher;
use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

pub(crate) use self::kafka::Kafka;
pub(crate) use self::lag::lag;
pub(crate) use self::nats::Nats;
pub(crate) use self::rabbitmq::RabbitMq;
pub(crate) use self::redis::Redis;
pub(crate) use self::sqs::Sqs;
use crate::database::{Database, Path};
use crate::messages::in_time;
use crate::options::Options;
use crate::preloaded::Acks;
use crate::results::Table;
use crate::stopwatch::{Stopwatch, Taken};
use crate::workload::{OrderPlaced, Work};
use crate::{Result, by_hand, framework};

const WORKERS: usize = 4;

/// Twice the number of messages that shared transactions can have in flight. All variants use it.
const PREFETCH: usize = 2 * WORKERS * framework::SHARED;

/// The maximum number of unconfirmed publishes.
const PUBLISHED_AT_ONCE: usize = 32;

/// A broker, and the queue, topic or stream of one run.
pub(crate) trait Broker: Sized {
    /// Describes the source in the table's title.
    const PLACE: &'static str;
    /// The name of the hand-written consumer.
    const BY_HAND: &'static str;

    /// The framework's source for this queue.
    type Source: Source;

    /// Connects to the server that `tests/bench/run` started.
    async fn connect() -> Result<Self>;

    /// Creates a new queue, publishes the messages and waits for their confirms.
    async fn fill(&mut self, work: &Work) -> Result<()>;

    fn source(&self) -> Self::Source;

    /// Runs the hand-written consumer until the run ends. Each worker takes a delivery, processes it in a transaction
    /// from the pool, and acks it.
    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        done: oneshot::Receiver<()>,
    ) -> Result<()>;

    /// Checks that no message is left, including messages requeued when the consumer disconnected.
    async fn check_empty(&mut self) -> Result<()>;
}

#[derive(Debug, Clone, Copy)]
enum Variant {
    ByHand,
    /// The number of workers, and of messages per transaction.
    Framework(usize, usize),
}

pub(crate) async fn table<B: Broker>(database: &mut Database, options: &Options) -> Result<Table> {
    let mut broker = B::connect().await?;
    let mut messages = 500;
    for _ in 0..2 {
        let taken = run(&mut broker, database, Variant::ByHand, messages).await?;
        messages = taken.messages_in(options.seconds);
    }
    let variants = [
        (Variant::ByHand, B::BY_HAND),
        (
            Variant::Framework(WORKERS, 1),
            "framework, one message per transaction",
        ),
        (
            Variant::Framework(4 * WORKERS, 1),
            "framework, one message per transaction, 16 workers",
        ),
        (
            Variant::Framework(WORKERS, framework::SHARED),
            "framework, shared transactions",
        ),
    ];
    Table::of(
        format!(
            "From {}, concurrency {WORKERS}, prefetch {PREFETCH}",
            B::PLACE
        ),
        options.rounds,
        &variants,
        async |variant| run(&mut broker, database, variant, messages).await,
    )
    .await
}

/// Runs one variant on a new queue and empty tables, then checks both.
async fn run<B: Broker>(
    broker: &mut B,
    database: &mut Database,
    variant: Variant,
    messages: usize,
) -> Result<Taken> {
    let work = Work::of(messages)?;
    broker.fill(&work).await?;
    database.empty().await?;
    let pool = database
        .pool(Path::Direct, u32::try_from(4 * WORKERS)? + 1)
        .await?;
    let server = database.server();
    let acks = Arc::new(Acks::of(messages));
    let (stop, done) = oneshot::channel();
    // Start at the first ack, because the time to join a group depends only on the broker.
    let timing = async {
        acks.first().await;
        let stopwatch = Stopwatch::start(Some(server))?;
        acks.all().await;
        let taken = stopwatch.stop(messages - 1)?;
        drop(stop);
        Result::Ok(taken)
    };
    let consuming = async {
        match variant {
            Variant::ByHand => broker.consume(&pool, &acks, done).await,
            Variant::Framework(workers, together) => {
                let source = Counted {
                    source: broker.source(),
                    acks: Arc::clone(&acks),
                };
                let inbox = framework::inbox(&pool, source, workers, together)
                    .prefetch(PREFETCH)
                    .build()
                    .await?;
                let stopped = async {
                    let _ = done.await;
                };
                // Run on the runtime's worker threads, as an application would.
                tokio::spawn(inbox.run_until(stopped)).await?;
                Ok(())
            }
        }
    };
    let taken = in_time(async {
        let (taken, ()) = tokio::try_join!(timing, consuming)?;
        Ok(taken)
    })
    .await?;
    pool.close().await;
    database.check(messages).await?;
    broker.check_empty().await?;
    Ok(taken)
}

/// Processes one message by hand.
async fn process(pool: &PgPool, id: &str, payload: &[u8]) -> Result<()> {
    let order: OrderPlaced = serde_json::from_slice(payload)?;
    by_hand::process(pool, id, &order).await
}

/// Publishes all messages and waits for their confirms.
async fn publish(
    publisher: &impl Publisher,
    destination: &str,
    messages: impl Iterator<Item = Cow<'_, Envelope>>,
) -> Result<()> {
    stream::iter(messages)
        .map(|message| async move { publisher.publish(destination, &message).await })
        .buffer_unordered(PUBLISHED_AT_ONCE)
        .try_collect::<()>()
        .await?;
    Ok(())
}

/// Waits until the run is done or a worker exits early.
async fn until(done: oneshot::Receiver<()>, workers: &mut JoinSet<Result<()>>) -> Result<()> {
    tokio::select! {
        _ = done => Ok(()),
        Some(ended) = workers.join_next() => ended?,
    }
}

fn address(variable: &str) -> Result<String> {
    let address = std::env::var(variable);
    address.map_err(|_| {
        format!("{variable} is not set: run `tests/bench/run`, which starts a server").into()
    })
}

/// Returns a name that no process has used.
fn unique() -> String {
    format!("inbox-bench-{}-{}", std::process::id(), fastrand::u32(..))
}

/// Counts the acks of a source.
struct Counted<S> {
    source: S,
    acks: Arc<Acks>,
}

#[async_trait]
impl<S: Source> Source for Counted<S> {
    fn system(&self) -> &'static str {
        self.source.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.source.capabilities()
    }

    fn id_places(&self) -> Vec<Place> {
        self.source.id_places()
    }

    fn problems(&self) -> Vec<String> {
        self.source.problems()
    }

    async fn inspect(
        &self,
        needs: &ConsumerLimits,
    ) -> std::result::Result<BrokerInfo, SourceError> {
        self.source.inspect(needs).await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> std::result::Result<Assignment, SourceError> {
        let assignment = self.source.open(prefetch).await?;
        Ok(Assignment {
            settle: Arc::new(CountedSettle {
                settle: assignment.settle,
                acks: Arc::clone(&self.acks),
            }),
            ..assignment
        })
    }
}

struct CountedSettle {
    settle: Arc<dyn Settle>,
    acks: Arc<Acks>,
}

#[async_trait]
impl Settle for CountedSettle {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<std::result::Result<(), SettleError>> {
        let acks: Vec<bool> = verdicts
            .iter()
            .map(|(_, verdict)| *verdict == Disposition::Ack)
            .collect();
        let answers = self.settle.settle(verdicts).await;
        for (ack, answer) in acks.into_iter().zip(&answers) {
            if ack && answer.is_ok() {
                self.acks.one();
            }
        }
        answers
    }

    fn reply(&self, token: &SettleToken, reply: Reply) {
        self.settle.reply(token, reply);
    }

    fn is_gone(&self) -> bool {
        self.settle.is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        self.settle.is_revoked(token)
    }
}
