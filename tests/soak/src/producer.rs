//! Publishes messages, many of them more than once.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_runtime::brokers::{Publisher as _, RabbitMq, RabbitMqPublisher};
use inbox_runtime::testing::TimeLimit;
use tokio::time::Instant;

use crate::counts::Counts;
use crate::message::Message;

/// How long the producer waits for a confirmation before it resends a message.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);

/// The run fails if a message is still unconfirmed after this time.
const LIMIT: Duration = Duration::from_secs(120);

/// The maximum number of new messages in one burst.
const BURST: usize = 40;

pub(crate) struct Producer {
    publisher: RabbitMqPublisher,
    /// The queue names for [`PLACES`](crate::message::PLACES), in order.
    queues: Vec<String>,
    counts: Arc<Counts>,
}

impl Producer {
    pub(crate) fn new(amqp: &str, queues: Vec<String>, counts: Arc<Counts>) -> Self {
        Self {
            publisher: RabbitMq::new(amqp)
                .publisher()
                .confirm_timeout(CONFIRM_LIMIT),
            queues,
            counts,
        }
    }

    /// Publishes `rate` new messages per second in random bursts until `end`, numbered from `first`.
    pub(crate) async fn produce(
        &self,
        mut rng: Rng,
        rate: u32,
        killers: bool,
        first: usize,
        end: Instant,
    ) -> Vec<Message> {
        let begin = Instant::now();
        let mut messages: Vec<Message> = Vec::new();
        // The due time and index of each delayed duplicate.
        let mut later: Vec<(Instant, usize)> = Vec::new();
        loop {
            let burst = rng.usize(1..=BURST);
            let after = f64::from(u32::try_from(messages.len() + burst).unwrap_or(u32::MAX));
            let due = begin + Duration::from_secs_f64(after / f64::from(rate));
            if due > end {
                break;
            }
            tokio::time::sleep_until(due).await;
            let mut numbers = Vec::new();
            for _ in 0..burst {
                let number = messages.len();
                messages.push(Message::random(&mut rng, first + number, killers));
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
            self.counts.now().produced = first + messages.len();
            self.publish(numbers.into_iter().map(|number| &messages[number]))
                .await;
        }
        tokio::time::sleep_until(end).await;
        self.publish(later.into_iter().map(|(_, number)| &messages[number]))
            .await;
        messages
    }

    /// Publishes messages concurrently, and retries each until the broker confirms it.
    pub(crate) async fn publish(&self, messages: impl Iterator<Item = &Message>) {
        join_all(messages.map(|message| self.publish_one(message))).await;
    }

    async fn publish_one(&self, message: &Message) {
        let queue = &self.queues[message.place];
        let envelope = message.envelope();
        let mut time_limit = TimeLimit::new(LIMIT);
        // An unconfirmed message may have arrived, so these retries also create duplicates.
        while let Err(error) = self.publisher.publish(queue, &envelope).await {
            assert!(
                time_limit.has_time_left(),
                "not published within {LIMIT:?}: {error:?}"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.counts.now().published += 1;
    }
}
