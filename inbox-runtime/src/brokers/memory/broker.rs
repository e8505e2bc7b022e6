//! The in-memory broker: publishing, injecting faults, and inspecting what happened.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use inbox_core::{Envelope, PublishError, Publisher};
use tokio::sync::watch;

use super::log::Settled;
use super::queue::{LostAck, LostAckRule, Message, Queue, QueueState};
use crate::brokers::common::{Unpublished, lock};

/// A broker inside the process, with named queues.
///
/// It promises what real brokers promise and no more: each message is delivered until one of its deliveries
/// is acked. Deliveries that an assignment left unsettled come back, marked as redelivered, in front of the
/// queue. Everything lives in memory and ends with the process.
///
/// On request it does what real brokers do at bad moments: it loses acks ([`lose_ack`](Self::lose_ack)),
/// delivers copies ([`publish_copies`](Self::publish_copies)) and repetitions
/// ([`publish_repeated`](Self::publish_repeated)), changes the order ([`shuffle`](Self::shuffle)),
/// breaks connections ([`disconnect`](Self::disconnect),
/// [`crash`](Self::crash)), refuses them ([`fail_open`](Self::fail_open)), and drops what was delivered too
/// often ([`limit_deliveries`](Self::limit_deliveries)). Every settle is written to a log
/// ([`settled`](Self::settled)).
///
/// Clones are handles to the same broker.
///
/// ```
/// use std::num::NonZeroUsize;
/// use inbox_runtime::brokers::{LostAck, MemoryBroker};
/// use inbox_runtime::adapter::{Source, Disposition};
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
    /// Signalled after every change.
    changed: watch::Sender<()>,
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
    /// An empty broker. Queues are created on first use.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Puts a message into a queue.
    pub fn publish(&self, queue: &str, envelope: Envelope) {
        self.put(queue, envelope, 1, 0);
    }

    /// Puts `copies` copies of one message into a queue, one behind the other, as a producer does that repeats
    /// its send: none is marked as redelivered, and with enough prefetch they are in flight at the same time.
    pub fn publish_copies(&self, queue: &str, envelope: Envelope, copies: u32) {
        self.put(queue, envelope, copies, 0);
    }

    /// Puts a message into a queue that is delivered until it was acked `times` times: a broker that forgets
    /// acks.
    pub fn publish_repeated(&self, queue: &str, envelope: Envelope, times: u32) {
        self.put(queue, envelope, 1, times.saturating_sub(1));
    }

    /// Loses the ack of one delivery: of the message with this [`Envelope::id`], and of its `delivery`th
    /// delivery (from 1).
    pub fn lose_ack(&self, queue: &str, message_id: &str, delivery: u32, how: LostAck) {
        self.change(queue, |queue| {
            queue.lost_acks.push(LostAckRule {
                of: Some((message_id.to_owned(), delivery)),
                how,
            });
        });
    }

    /// Loses the next `count` acks of a queue, whichever they are.
    pub fn lose_next_acks(&self, queue: &str, count: usize, how: LostAck) {
        self.change(queue, |queue| {
            queue
                .lost_acks
                .extend((0..count).map(|_| LostAckRule { of: None, how }));
        });
    }

    /// Shuffles the messages that can be delivered now; the same seed gives the same order.
    pub fn shuffle(&self, queue: &str, seed: u64) {
        self.change(queue, |queue| {
            fastrand::Rng::with_seed(seed).shuffle(queue.ready.make_contiguous());
        });
    }

    /// Breaks the connection of every open assignment of a queue: its next delivery is an error, its tokens
    /// are revoked, and what it had not settled comes again.
    pub fn disconnect(&self, queue: &str) {
        self.change(queue, |queue| queue.disconnect_all("the connection broke"));
    }

    /// Breaks every connection, like a crash that loses no message.
    pub fn crash(&self) {
        let mut state = self.lock();
        for queue in state.queues.values_mut() {
            queue.disconnect_all("the broker crashed");
        }
        drop(state);
        self.notify();
    }

    /// Lets the next `times` attempts to open a queue fail.
    pub fn fail_open(&self, queue: &str, times: u32) {
        self.change(queue, |queue| queue.failing_opens = times);
    }

    /// Drops a message when it comes back after more than `limit` redeliveries, as a quorum queue of RabbitMQ
    /// with a delivery limit and without a dead letter exchange does. See [`dropped`](Self::dropped).
    pub fn limit_deliveries(&self, queue: &str, limit: u32) {
        self.change(queue, |queue| queue.delivery_limit = Some(limit));
    }

    /// The messages that a queue dropped because of its limit.
    #[must_use]
    pub fn dropped(&self, queue: &str) -> Vec<Envelope> {
        self.lock()
            .queues
            .get(queue)
            .map(|queue| queue.dropped.clone())
            .unwrap_or_default()
    }

    /// What a queue holds now.
    #[must_use]
    pub fn queue_state(&self, queue: &str) -> QueueState {
        let mut state = self.lock();
        state
            .queues
            .get_mut(queue)
            .map(Queue::state)
            .unwrap_or_default()
    }

    /// Every settle so far, in order.
    #[must_use]
    pub fn settled(&self) -> Vec<Settled> {
        self.lock().log.clone()
    }

    /// Empties the log of settles, which otherwise grows for as long as the broker lives. The numbering goes
    /// on.
    pub fn clear_log(&self) {
        self.lock().log.clear();
    }

    /// Waits until the broker has answered `count` settles in all.
    pub async fn until_settled(&self, count: u64) {
        self.until(|state| state.settles >= count).await;
    }

    /// Waits until no queue holds anything: no message ready, delayed or unsettled.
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

    fn put(&self, queue: &str, envelope: Envelope, copies: u32, repeats: u32) {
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
                deliveries: 0,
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
        lock(&self.shared.state)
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

/// Publishes to the queue that `destination` names.
#[async_trait]
impl Publisher for MemoryBroker {
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        if destination.is_empty() {
            return Err(Unpublished::Unroutable.at(destination));
        }
        self.put(destination, envelope.clone(), 1, 0);
        Ok(())
    }
}

impl State {
    pub(super) fn queue(&mut self, name: &str) -> &mut Queue {
        self.queues.entry(name.to_owned()).or_default()
    }
}
