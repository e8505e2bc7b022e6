//! The in-memory broker: publishing, fault injection and inspection.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{PublishError, Publisher};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::log::Settled;
use super::queue::{LostAck, LostAckRule, Message, Queue, QueueState};
use crate::brokers::common::Unpublished;

/// An in-process broker with named queues, for tests and examples.
///
/// Like a real broker, it delivers each message until one of its deliveries is acked. When a source disconnects, its
/// unacknowledged messages return to the front of the queue and are marked as redelivered. Messages are kept only in
/// memory, and are lost when the process exits. Clones share the same queues.
///
/// The broker can also simulate faults:
///
/// - lost acks, with [`lose_ack`](Self::lose_ack) and [`publish_repeated`](Self::publish_repeated);
/// - duplicates, with [`publish_copies`](Self::publish_copies) and [`publish_redelivered`](Self::publish_redelivered);
/// - reordering, with [`shuffle`](Self::shuffle);
/// - connection failures, with [`disconnect`](Self::disconnect), [`crash`](Self::crash) and
///   [`fail_open`](Self::fail_open);
/// - a delivery limit, with [`limit_deliveries`](Self::limit_deliveries).
///
/// It logs every ack and nack. Use [`settled`](Self::settled) to read the log.
///
/// # Examples
///
/// Use a queue as the source of an inbox:
///
/// ```
/// # use inbox_runtime::brokers::memory::MemoryBroker;
/// # use inbox_runtime::{Envelope, Inbox};
/// # fn example(pool: sqlx::PgPool) {
/// let broker = MemoryBroker::new();
/// broker.publish("orders", Envelope::new(r#"{"cents": 995}"#).id("order-1"));
/// let builder = Inbox::builder(pool).source("orders", broker.queue("orders"));
/// # }
/// ```
///
/// Lose an ack, and receive the message again:
///
/// ```
/// use std::num::NonZeroUsize;
/// use inbox_runtime::adapter::{Disposition, Source};
/// use inbox_runtime::brokers::memory::{LostAck, MemoryBroker};
/// use inbox_runtime::Envelope;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let broker = MemoryBroker::new();
/// broker.publish("orders", Envelope::new(r#"{"cents": 995}"#).id("order-1"));
/// broker.lose_ack("orders", "order-1", 1, LostAck::Silent);
///
/// let mut assignment = broker.queue("orders").open(NonZeroUsize::MIN).await?;
/// for redelivered in [false, true] {
///     let delivery = assignment.deliveries.next().await?.expect("a delivery");
///     assert_eq!(delivery.redelivered, redelivered);
///     assignment.settle.settle(vec![(delivery.token, Disposition::Ack)]).await;
/// }
/// broker.until_idle().await;
/// assert_eq!(broker.settled().len(), 2);
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct MemoryBroker {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Signaled after every change.
    changed: watch::Sender<()>,
    number: Number,
}

/// Tells the brokers of one process apart. A program's first broker has the same number in every run.
struct Number(usize);

impl Default for Number {
    fn default() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

#[derive(Default)]
pub(super) struct State {
    queues: HashMap<String, Queue>,
    pub(super) log: Vec<Settled>,
    pub(super) settles: u64,
    messages: u64,
    pub(super) assignments: u32,
}

impl MemoryBroker {
    /// Creates an empty broker. Queues are created on first use.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a message to the end of a queue.
    ///
    /// The envelope is delivered unchanged, so set its [broker id](Envelope::broker_id()) if a handler needs one.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::Envelope;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.publish("orders", Envelope::new(r#"{"cents": 995}"#).id("order-1"));
    /// assert_eq!(broker.queue_state("orders").ready, 1);
    /// ```
    pub fn publish(&self, queue: &str, envelope: Envelope) {
        self.put(queue, envelope, 1, 0, 0);
    }

    /// Adds `copies` consecutive copies of a message to a queue, like a producer that retries.
    ///
    /// No copy is marked as redelivered. With enough prefetch, the copies are in flight at the same time.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::Envelope;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.publish_copies("orders", Envelope::new("{}").id("order-1"), 3);
    /// assert_eq!(broker.queue_state("orders").ready, 3);
    /// ```
    pub fn publish_copies(&self, queue: &str, envelope: Envelope, copies: u32) {
        self.put(queue, envelope, copies, 0, 0);
    }

    /// Adds a message that is redelivered until it has been acked `times` times, as if the earlier acks were lost.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::Envelope;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.publish_repeated("orders", Envelope::new("{}").id("order-1"), 3);
    /// ```
    pub fn publish_repeated(&self, queue: &str, envelope: Envelope, times: u32) {
        self.put(queue, envelope, 1, 0, times.saturating_sub(1));
    }

    /// Adds a message that is marked as redelivered, as if another process had received it and crashed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::Envelope;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.publish_redelivered("orders", Envelope::new("{}").id("order-1"));
    /// ```
    pub fn publish_redelivered(&self, queue: &str, envelope: Envelope) {
        self.put(queue, envelope, 1, 1, 0);
    }

    /// Loses the ack for one delivery of the message whose [`Envelope::id`] is `message_id`.
    ///
    /// `delivery` selects which delivery of the message is affected, counting from 1.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::memory::LostAck;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.lose_ack("orders", "order-1", 1, LostAck::Silent);
    /// ```
    pub fn lose_ack(&self, queue: &str, message_id: &str, delivery: u32, how: LostAck) {
        self.change(queue, |queue| {
            queue.lost_acks.push(LostAckRule {
                of: Some((message_id.to_owned(), delivery)),
                how,
            });
        });
    }

    /// Loses the next `count` acks on a queue, regardless of the message.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::memory::LostAck;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// broker.lose_next_acks("orders", 2, LostAck::Disconnect);
    /// ```
    pub fn lose_next_acks(&self, queue: &str, count: usize, how: LostAck) {
        self.change(queue, |queue| {
            queue
                .lost_acks
                .extend((0..count).map(|_| LostAckRule { of: None, how }));
        });
    }

    /// Shuffles the messages that are ready for delivery. The same seed produces the same order.
    pub fn shuffle(&self, queue: &str, seed: u64) {
        self.change(queue, |queue| {
            fastrand::Rng::with_seed(seed).shuffle(queue.ready.make_contiguous());
        });
    }

    /// Disconnects every source that is consuming a queue.
    ///
    /// Each source gets an error instead of its next delivery. Its unacknowledged deliveries are revoked, and their
    /// messages are redelivered.
    pub fn disconnect(&self, queue: &str) {
        self.change(queue, |queue| queue.disconnect_all("the connection broke"));
    }

    /// Disconnects the sources of all queues, like a broker crash that loses no messages.
    pub fn crash(&self) {
        let mut state = self.lock();
        for queue in state.queues.values_mut() {
            queue.disconnect_all("the broker crashed");
        }
        drop(state);
        self.notify();
    }

    /// Makes the next `times` attempts to open a queue fail.
    pub fn fail_open(&self, queue: &str, times: u32) {
        self.change(queue, |queue| queue.failing_opens = times);
    }

    /// Makes a queue drop a message instead of redelivering it more than `limit` times.
    ///
    /// This imitates a RabbitMQ quorum queue with a delivery limit and no dead letter exchange. By default, there is no
    /// limit. See also [`dropped`](Self::dropped).
    pub fn limit_deliveries(&self, queue: &str, limit: u32) {
        self.change(queue, |queue| queue.delivery_limit = Some(limit));
    }

    /// Returns the messages that a queue dropped because of its [delivery limit](Self::limit_deliveries).
    #[must_use]
    pub fn dropped(&self, queue: &str) -> Vec<Envelope> {
        self.lock()
            .queues
            .get(queue)
            .map(|queue| queue.dropped.clone())
            .unwrap_or_default()
    }

    /// Returns a queue's current message counts.
    #[must_use]
    pub fn queue_state(&self, queue: &str) -> QueueState {
        let mut state = self.lock();
        state
            .queues
            .get_mut(queue)
            .map(Queue::state)
            .unwrap_or_default()
    }

    /// Returns the log of all acks and nacks, oldest first.
    #[must_use]
    pub fn settled(&self) -> Vec<Settled> {
        self.lock().log.clone()
    }

    /// Names this broker among those of all processes, which share no queues.
    pub(super) fn address(&self) -> String {
        format!("memory:{}-{}", std::process::id(), self.shared.number.0)
    }

    /// Clears the log of acks and nacks, which otherwise grows without limit. Sequence numbers are not reset.
    pub fn clear_log(&self) {
        self.lock().log.clear();
    }

    /// Waits until the broker has received a total of `count` acks and nacks.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn until_settled(&self, count: u64) {
        self.until(|state| state.settles >= count).await;
    }

    /// Waits until no queue has a ready, delayed or unacknowledged message.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn until_idle(&self) {
        self.until(|state| state.queues.values().all(Queue::is_idle))
            .await;
    }

    async fn until(&self, reached: impl Fn(&State) -> bool) {
        let mut changed = self.changes();
        while !reached(&self.lock()) {
            // The sender lives in `self`, so this cannot fail.
            let _ = changed.changed().await;
        }
    }

    fn put(&self, queue: &str, envelope: Envelope, copies: u32, deliveries: u32, repeats: u32) {
        let mut state = self.lock();
        let first = state.messages + 1;
        state.messages += u64::from(copies);
        let envelopes = std::iter::repeat_n(envelope, copies as usize);
        state
            .queue(queue)
            .ready
            .extend((first..).zip(envelopes).map(|(copy, envelope)| Message {
                copy,
                envelope,
                deliveries,
                repeats,
            }));
        drop(state);
        self.notify();
    }

    pub(super) fn change<T>(&self, queue: &str, change: impl FnOnce(&mut Queue) -> T) -> T {
        let result = change(self.lock().queue(queue));
        self.notify();
        result
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    pub(super) fn notify(&self) {
        self.shared.changed.send_replace(());
    }
}

impl fmt::Debug for MemoryBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<String> = self.lock().queues.keys().cloned().collect();
        names.sort();
        f.debug_struct("MemoryBroker")
            .field("queues", &names)
            .finish_non_exhaustive()
    }
}

/// Publishes to the queue named `destination`.
#[async_trait]
impl Publisher for MemoryBroker {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn broker_name(&self) -> String {
        format!("memory:{}", self.shared.number.0)
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        if destination.is_empty() {
            return Err(Unpublished::Unroutable(
                "the queue does not exist; create it, or correct the name",
            )
            .at(destination));
        }
        let mut envelope = envelope.clone();
        envelope.broker_id = None;
        self.put(destination, envelope, 1, 0, 0);
        Ok(())
    }
}

impl State {
    pub(super) fn queue(&mut self, name: &str) -> &mut Queue {
        self.queues.entry(name.to_owned()).or_default()
    }
}
