//! Measures how fast a durable backlog is consumed from a broker into PostgreSQL.

mod batches;
mod kafka;
mod nats;
mod rabbitmq;
mod redis;
mod sqs;

use std::borrow::Cow;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use inbox_runtime::Envelope;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Disposition, QueueDepth, Settle,
    SettleError, SettleToken, Source, SourceError,
};
use inbox_runtime::brokers::Publisher;
use sqlx::{PgPool, Postgres};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

pub(crate) use self::kafka::Kafka;
use self::nats::Nats;
use self::rabbitmq::RabbitMq;
use self::redis::Redis;
use self::sqs::Sqs;
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::framework::{self, POOL, SOURCE};
use crate::ledger::{self, Ledger as _, postgres};
use crate::network::DelayProxy;
use crate::options::{Options, variable};
use crate::preloaded::Acks;
use crate::results::{Comparison, Side, with_spread};
use crate::stopwatch::{Stopwatch, Taken};
use crate::workload::{OrderPlaced, WORKERS, Work};
use crate::{Result, progress};

const ABOUT: &str = "\
The default handler consumes a durable backlog into PostgreSQL on loopback, timed from the first ack to the last. The
ratios compare it with the hand-written loop on the broker's own client. In the columns \"≥ 5 ms\" and \"≥ 20 ms\", a
proxy delays each round trip to the broker by that much. Its overhead and the broker's own time add to that, and a row
fails if its measured round trip is shorter. These columns have at most three rounds.

Both sides have 4 workers and a prefetch of 128, and no hand-written worker waits for the confirmation of an ack. On
Redis and SQS, that side reads ahead, and acks each batch with one request. On Kafka, each of its workers reads one
partition, with only librdkafka's limit on reading ahead, and offsets are committed in the background.";

/// The minimum time that is added to each round trip to the broker, for each column.
const DISTANCES: [(Path, Duration); 3] = [
    (Path::Direct, Duration::ZERO),
    (Path::Delayed, Duration::from_millis(5)),
    (Path::Delayed, Duration::from_millis(20)),
];

/// Limits the rounds with a distant broker, where preparing a turn takes longer than the turn itself.
const MAX_DISTANT_ROUNDS: usize = 3;

const PREFETCH: usize = 128;

/// The maximum number of unconfirmed publishes.
const PUBLISHED_AT_ONCE: usize = 256;

/// A broker, and the queue, topic or stream of one run.
pub(crate) trait Broker: Sized {
    /// The framework's source for this queue.
    type Source: Source;

    /// The environment variable with the address of the server that `tests/bench/run` started.
    const VARIABLE: &str;

    const PROXY_FLAGS: &[&str] = &[];

    /// Connects to the server. Both sides' consumers will use the same address.
    async fn connect(address: String) -> Result<Self>;

    /// Measures a request that takes the same route as the consumers' requests.
    async fn round_trip(&self) -> Result<Duration>;

    /// Creates a new queue, publishes the messages and waits for their confirms.
    async fn fill(&mut self, work: &Work) -> Result<()>;

    fn source(&self) -> Self::Source;

    /// Runs the hand-written consumer until the run ends. Each worker takes a delivery, processes it in a transaction
    /// from the pool, and acks it without waiting for the broker.
    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        done: oneshot::Receiver<()>,
    ) -> Result<()>;

    /// Checks that no message is left, including messages requeued when the consumer disconnected.
    async fn check_empty(&mut self) -> Result<()>;
}

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    Part {
        name: "brokers",
        title: "From a broker",
        about: ABOUT,
        columns:
            "source | speed, loopback | speed, ≥ 5 ms | speed, ≥ 20 ms | database CPU, loopback"
                .to_owned(),
        rows: vec![
            Row::new(
                "rabbitmq",
                "A quorum queue",
                compare::<RabbitMq>(database, options),
            ),
            Row::new(
                "kafka",
                "Four partitions",
                compare::<Kafka>(database, options),
            ),
            Row::new(
                "nats",
                "A JetStream stream",
                compare::<Nats>(database, options),
            ),
            Row::new("redis", "A stream", compare::<Redis>(database, options)),
            Row::new(
                "sqs",
                "An emulated queue",
                compare::<Sqs>(database, options),
            ),
        ],
    }
}

async fn compare<B: Broker>(database: &Database, options: &Options) -> Result<String> {
    let mut speeds = [None; DISTANCES.len()];
    let mut server_cpu = None;
    for (speed, (path, distance)) in speeds.iter_mut().zip(DISTANCES) {
        if !options.paths.contains(&path) {
            continue;
        }
        let comparison = compare_at::<B>(database, options, distance).await;
        let comparison = comparison.map_err(|error| format!("delayed by {distance:?}: {error}"))?;
        *speed = comparison.speed();
        if path == Path::Direct {
            server_cpu = comparison.server_cpu();
        }
    }
    let speeds = speeds.map(with_spread).join(" | ");
    Ok(format!("{speeds} | {}", with_spread(server_cpu)))
}

async fn compare_at<B: Broker>(
    database: &Database,
    options: &Options,
    distance: Duration,
) -> Result<Comparison> {
    let address = variable(B::VARIABLE)?;
    let (_proxy, address, rounds) = if distance.is_zero() {
        (None, address, options.rounds)
    } else {
        let (proxy, address) = DelayProxy::to_broker(&address, distance, B::PROXY_FLAGS).await?;
        (Some(proxy), address, options.rounds.min(MAX_DISTANT_ROUNDS))
    };
    let mut broker = B::connect(address).await?;
    let turn = async |side, messages| run(&mut broker, database, side, messages).await;
    let comparison = Comparison::of(rounds, options.long_seconds(), turn).await?;
    comparison.print_details(&format!("≥ {} ms", distance.as_millis()));

    let round_trip = broker.round_trip().await?;
    progress::tell(format_args!("    a round trip takes {round_trip:.1?}"));
    if round_trip < distance {
        return Err("the client bypasses the proxy".into());
    }
    Ok(comparison)
}

/// Returns the shortest time of several requests, which leaves out the time to connect.
async fn fastest<T>(mut request: impl AsyncFnMut() -> Result<T>) -> Result<Duration> {
    let mut fastest = Duration::MAX;
    for _ in 0..10 {
        let started = Instant::now();
        request().await?;
        fastest = fastest.min(started.elapsed());
    }
    Ok(fastest)
}

/// Runs one side on a new queue and empty tables, then checks both.
async fn run<B: Broker>(
    broker: &mut B,
    database: &Database,
    side: Side,
    messages: usize,
) -> Result<Taken> {
    // Acks arrive in groups, so a backlog that fits in the prefetch could seem to take no time.
    let messages = messages.max(4 * PREFETCH);
    let work = Work::of(messages)?;
    broker.fill(&work).await?;
    database.empty().await?;
    let pool = database.pool(Path::Direct, POOL).await?;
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
    let taken = match side {
        Side::ByHand => tokio::try_join!(timing, broker.consume(&pool, &acks, done))?.0,
        Side::Contender => {
            let source = Counted {
                source: broker.source(),
                acks: Arc::clone(&acks),
            };
            let builder = framework::builder(&pool)
                .source(SOURCE, source)
                .register(postgres::charge::handler());
            framework::run(builder.prefetch(PREFETCH).build().await?, &pool, timing).await?
        }
    };
    ledger::check(&pool, messages, messages).await?;
    broker.check_empty().await?;
    Ok(taken)
}

/// Processes one message by hand.
async fn process(pool: &PgPool, id: &str, payload: &[u8]) -> Result<()> {
    let order: OrderPlaced = serde_json::from_slice(payload)?;
    Postgres::by_hand(pool, id, &order).await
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

    async fn queue_depth(&self) -> std::result::Result<QueueDepth, SourceError> {
        self.source.queue_depth().await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> std::result::Result<Assignment, SourceError> {
        let assignment = self.source.open(prefetch).await?;
        let settle = Arc::new(CountedSettle {
            settle: assignment.settle,
            acks: Arc::clone(&self.acks),
        });
        Ok(Assignment::new(assignment.deliveries, settle))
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
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<std::result::Result<(), SettleError>> {
        let acks: Vec<bool> = dispositions
            .iter()
            .map(|(_, disposition)| *disposition == Disposition::Ack)
            .collect();
        let answers = self.settle.settle(dispositions).await;
        for (ack, answer) in acks.into_iter().zip(&answers) {
            if ack && answer.is_ok() {
                self.acks.one();
            }
        }
        answers
    }

    fn is_gone(&self) -> bool {
        self.settle.is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        self.settle.is_revoked(token)
    }
}
