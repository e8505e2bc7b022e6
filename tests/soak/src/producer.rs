//! Publishes messages, many of them more than once.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_runtime::Envelope;
use inbox_runtime::brokers::Publisher;
use inbox_runtime::testing::TimeLimit;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::broker::Queue;
use crate::counts::Counts;
use crate::message::Message;

/// The run fails if a message is still unconfirmed after this time.
const LIMIT: Duration = Duration::from_secs(120);

/// The maximum number of new messages in one burst for one queue.
const BURST: usize = 8;

/// The producer waits while it is this many messages ahead, so that it does not swamp a slow machine.
const MAX_LEAD: u64 = 200;

pub(crate) struct Producer {
    /// The publisher and the destination for each of the [`PLACES`](crate::message::PLACES).
    queues: Vec<(Box<dyn Publisher>, String)>,
    counts: Arc<Counts>,
}

impl Producer {
    pub(crate) fn new(queues: &[Queue], counts: Arc<Counts>) -> Self {
        let connect = |queue: &Queue| (queue.publisher(), queue.destination());
        let queues = queues.iter().map(connect).collect();
        Self { queues, counts }
    }

    /// Publishes `rate` new messages per second until `end`. A broker that is down does not hold up the others.
    pub(crate) async fn produce(
        &self,
        mut rng: Rng,
        rate: u32,
        killers: bool,
        end: watch::Receiver<bool>,
    ) -> Vec<Message> {
        let first = self.counts.now().produced;
        let rate = f64::from(rate) / self.queues.len() as f64;
        let fill = |place| self.fill(place, rng.fork(), rate, killers, first, end.clone());
        join_all((0..self.queues.len()).map(fill)).await.concat()
    }

    /// Publishes to one queue in random bursts, and numbers its messages from `first`.
    async fn fill(
        &self,
        place: usize,
        mut rng: Rng,
        rate: f64,
        killers: bool,
        first: usize,
        mut end: watch::Receiver<bool>,
    ) -> Vec<Message> {
        let mut due = Instant::now();
        let mut messages: Vec<Message> = Vec::new();
        // The due time and index of each delayed duplicate.
        let mut later: Vec<(Instant, usize)> = Vec::new();
        while tokio::time::timeout_at(due, end.changed()).await.is_err() {
            if self.lead() > MAX_LEAD {
                // A random wait gives each queue the same chance. It must not use up the seeded numbers.
                due = Instant::now() + Duration::from_millis(fastrand::u64(..1_000));
                continue;
            }
            let burst = rng.usize(1..=BURST);
            due = Instant::now() + Duration::from_secs_f64(burst as f64 / rate);
            let mut numbers = Vec::new();
            for _ in 0..burst {
                let number = messages.len();
                messages.push(Message::random(&mut rng, place, first + number, killers));
                let copies = match rng.u32(..100) {
                    0..70 => 1,
                    70..85 => 2,
                    85..90 => rng.usize(3..=5),
                    _ => {
                        later.push((due + Duration::from_millis(rng.u64(200..8_000)), number));
                        1
                    }
                };
                numbers.extend(std::iter::repeat_n(number, copies));
            }
            let now = Instant::now();
            numbers.extend(
                later
                    .extract_if(.., |(due, _)| *due <= now)
                    .map(|(_, number)| number),
            );
            self.counts.now().produced += burst;
            self.publish(numbers.into_iter().map(|number| &messages[number]))
                .await;
        }
        self.publish(later.into_iter().map(|(_, number)| &messages[number]))
            .await;
        messages
    }

    /// Estimates the number of unfinished messages. The estimate is low, so idle consumers always get more.
    fn lead(&self) -> u64 {
        let counts = self.counts.now();
        (counts.produced as u64).saturating_sub(counts.tally.processed * 3 / 2)
    }

    /// Publishes messages concurrently, and retries each until the broker confirms it.
    pub(crate) async fn publish(&self, messages: impl Iterator<Item = &Message>) {
        join_all(messages.map(|message| self.publish_one(message))).await;
    }

    async fn publish_one(&self, message: &Message) {
        let (publisher, queue) = &self.queues[message.place];
        publish_until_confirmed(&**publisher, queue, message.envelope()).await;
        self.counts.now().published += 1;
    }
}

pub(crate) async fn publish_until_confirmed(
    publisher: &dyn Publisher,
    queue: &str,
    envelope: Envelope,
) {
    let mut time_limit = TimeLimit::new(LIMIT);
    // An unconfirmed message may have arrived, so these retries also create duplicates.
    while let Err(error) = publisher.publish(queue, &envelope).await {
        assert!(
            time_limit.has_time_left(),
            "not published within {LIMIT:?}: {error:?}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
