//! The producer.

use std::time::Duration;

use fastrand::Rng;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use tokio::sync::Mutex;

use crate::Result;
use crate::message::{Consumer, Hold, Message, Version};
use crate::site::{EXCHANGE, Site, address};

const INTERVAL: Duration = Duration::from_millis(25);
const KEYS: u32 = 8;

pub(super) struct Traffic {
    site: Site,
    channel: Channel,
    _connection: Connection,
    /// Locked during a publish, so that the broker gets the messages in the order of their numbers.
    state: Mutex<State>,
}

struct State {
    rng: Rng,
    sent: Vec<Message>,
    duplicates: usize,
    hold_until: Option<Version>,
    has_stopped: bool,
}

impl Traffic {
    pub(super) async fn connect(site: &Site, rng: Rng) -> Result<Self> {
        let url = address("AMQP_URL")?;
        let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        let confirms = ConfirmSelectOptions::default();
        channel.confirm_select(confirms).await?;
        Ok(Self {
            site: site.clone(),
            channel,
            _connection: connection,
            state: Mutex::new(State {
                rng,
                sent: Vec::new(),
                duplicates: 0,
                hold_until: None,
                has_stopped: false,
            }),
        })
    }

    /// Publishes random messages until [`stop`](Self::stop).
    pub(super) async fn flow(&self) -> Result {
        let consumers: Vec<Consumer> = fed_consumers().collect();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let state = &mut *self.state.lock().await;
            if state.has_stopped {
                return Ok(());
            }
            let rng = &mut state.rng;
            let (consumer, key) = (consumers[rng.usize(..consumers.len())], rng.u32(..KEYS));
            let failures = [1, 2, 3].get(rng.usize(..30)).copied().unwrap_or(0);
            let (is_held, rejects) = (rng.u32(..10) == 0, rng.u32(..4) == 0);
            let until = state.hold_until.filter(|_| is_held);
            let hold = until.map(|until| Hold { until, rejects });
            self.send(state, consumer, key, failures, hold).await?;

            // A recent copy races its original. An older one meets the rows and claims of the other version.
            let (rng, count) = (&mut state.rng, state.sent.len());
            let earliest = match rng.u32(..8) {
                0 => count.saturating_sub(3),
                1 => 0,
                _ => continue,
            };
            self.publish(state.sent[rng.usize(earliest..count)]).await?;
            state.duplicates += 1;
        }
    }

    /// Holds some of the next messages for a version. The first ones make sure of every kind of row.
    pub(super) async fn hold_until(&self, until: Version) -> Result {
        let state = &mut *self.state.lock().await;
        state.hold_until = Some(until);
        for consumer in fed_consumers() {
            for (key, rejects) in [(0, true), (1, false), (1, false)] {
                let hold = Some(Hold { until, rejects });
                self.send(state, consumer, key, 0, hold).await?;
            }
        }
        Ok(())
    }

    /// Stops holding messages, and lets the relay deliver the receipts that were held for `version`.
    pub(super) async fn release(&self, version: Version) -> Result {
        self.state.lock().await.hold_until = None;
        let queue = self.site.queue(Consumer::Receipts).into();
        let route = self.site.route_for(version).into();
        let (options, arguments) = Default::default();
        let binding = self
            .channel
            .queue_bind(queue, EXCHANGE.into(), route, options, arguments);
        Ok(binding.await?)
    }

    pub(super) async fn stop(&self) {
        self.state.lock().await.has_stopped = true;
    }

    /// Sends one more message for each key. A key that is stuck may have no row that shows it.
    pub(super) async fn probe_keys(&self) -> Result {
        let state = &mut *self.state.lock().await;
        for consumer in fed_consumers() {
            for key in 0..KEYS {
                self.send(state, consumer, key, 0, None).await?;
            }
        }
        Ok(())
    }

    /// Returns the messages so far, indexed by their numbers.
    pub(super) async fn sent(&self) -> Vec<Message> {
        self.state.lock().await.sent.clone()
    }

    pub(super) async fn duplicates(&self) -> usize {
        self.state.lock().await.duplicates
    }

    /// Describes each queue that has undelivered messages.
    pub(super) async fn backlog(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for consumer in Consumer::ALL {
            let name = self.site.queue(consumer);
            let passive = QueueDeclareOptions {
                passive: true,
                ..Default::default()
            };
            let queue =
                self.channel
                    .queue_declare(name.as_str().into(), passive, Default::default());
            match queue.await?.message_count() {
                0 => {}
                count => found.push(format!("{count} messages in the queue {name}")),
            }
        }
        Ok(found)
    }

    async fn send(
        &self,
        state: &mut State,
        consumer: Consumer,
        key: u32,
        failures: u32,
        hold: Option<Hold>,
    ) -> Result {
        let message = Message {
            number: state.sent.len().try_into()?,
            consumer,
            key,
            failures,
            hold,
        };
        state.sent.push(message);
        self.publish(message).await
    }

    async fn publish(&self, message: Message) -> Result {
        let queue = self.site.queue(message.consumer).into();
        let id = BasicProperties::default().with_message_id(message.number.to_string().into());
        let (options, body) = (
            BasicPublishOptions::default(),
            serde_json::to_vec(&message)?,
        );
        let publishing = self
            .channel
            .basic_publish("".into(), queue, options, &body, id);
        match publishing.await?.await?.is_ack() {
            true => Ok(()),
            false => Err(format!("RabbitMQ rejected {message:?}").into()),
        }
    }
}

/// Returns the consumers that get their messages from the producer.
fn fed_consumers() -> impl Iterator<Item = Consumer> {
    let all = Consumer::ALL.into_iter();
    all.filter(|consumer| *consumer != Consumer::Receipts)
}
