//! One in-memory queue, with its messages and subscriptions.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::num::NonZeroUsize;

use inbox_core::Envelope;
use inbox_core::adapter::{Capabilities, Delivery, Disposition, SettleToken};
use tokio::time::Instant;

use super::log::{Effect, Settled};

#[derive(Default)]
pub(super) struct Queue {
    pub(super) ready: VecDeque<Message>,
    /// Messages that were nacked with a delay, sorted by due time.
    delayed: Vec<(Instant, Message)>,
    subscriptions: BTreeMap<u32, Subscription>,
    pub(super) lost_acks: Vec<LostAckRule>,
    pub(super) failing_opens: u32,
    pub(super) delivery_limit: Option<u32>,
    pub(super) dropped: Vec<Envelope>,
    max_outstanding: usize,
    opened: u64,
}

/// One copy of a message in a queue.
pub(super) struct Message {
    pub(super) copy: u64,
    pub(super) envelope: Envelope,
    pub(super) deliveries: u32,
    /// How many more of its acks will be lost.
    pub(super) repeats: u32,
}

/// The broker's side of an assignment.
struct Subscription {
    prefetch: usize,
    capabilities: Capabilities,
    status: Status,
    issued: u32,
    outstanding: BTreeMap<u32, Outstanding>,
    /// Tokens that were revoked before they were settled.
    revoked: HashSet<u32>,
}

#[derive(Clone, PartialEq, Eq)]
enum Status {
    Open,
    Stopped,
    Lost(&'static str),
}

struct Outstanding {
    message: Message,
    due: Option<Instant>,
}

pub(super) struct LostAckRule {
    /// The message id and delivery number, or `None` to match the next ack.
    pub(super) of: Option<(String, u32)>,
    pub(super) how: LostAck,
}

/// The way in which a [`MemoryBroker`](crate::brokers::memory::MemoryBroker) loses an ack.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::memory::{LostAck, MemoryBroker};
/// # fn example(broker: MemoryBroker) {
/// broker.lose_next_acks("orders", 2, LostAck::Disconnect);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LostAck {
    /// The ack appears to succeed, but the message is redelivered.
    Silent,
    /// The ack fails with `SettleError::Gone`, and the message is redelivered.
    Gone,
    /// The ack fails with `SettleError::Gone`, and the source is disconnected. All its unacknowledged messages are
    /// redelivered.
    Disconnect,
}

/// The message counts of a queue in a [`MemoryBroker`](crate::brokers::memory::MemoryBroker).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::memory::MemoryBroker;
/// # fn example(broker: MemoryBroker) {
/// let state = broker.queue_state("orders");
/// println!("{} ready, {} unacknowledged", state.ready, state.outstanding);
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueState {
    /// The number of messages that are ready for delivery.
    pub ready: usize,
    /// The number of messages that are waiting for a delay to end.
    pub delayed: usize,
    /// The number of unacknowledged deliveries.
    pub outstanding: usize,
    /// The highest number of unacknowledged deliveries that one source has had. It never exceeds the prefetch.
    pub max_outstanding: usize,
    /// The number of times that a source has opened the queue.
    pub opened: u64,
}

pub(super) enum Next {
    Delivery(Box<Delivery>),
    /// Nothing can be delivered until the queue changes or this instant is reached.
    Nothing(Option<Instant>),
    End,
    Lost(&'static str),
}

impl Queue {
    pub(super) fn subscribe(
        &mut self,
        id: u32,
        prefetch: NonZeroUsize,
        capabilities: Capabilities,
    ) {
        self.opened += 1;
        let subscription = Subscription {
            prefetch: prefetch.get(),
            capabilities,
            status: Status::Open,
            issued: 0,
            outstanding: BTreeMap::new(),
            revoked: HashSet::new(),
        };
        self.subscriptions.insert(id, subscription);
    }

    pub(super) fn stop(&mut self, id: u32) {
        if let Some(subscription) = self.subscriptions.get_mut(&id)
            && subscription.status == Status::Open
        {
            subscription.status = Status::Stopped;
        }
    }

    pub(super) fn unsubscribe(&mut self, id: u32) {
        self.disconnect(id, "it was dropped");
        self.subscriptions.remove(&id);
    }

    pub(super) fn is_gone(&self, id: u32) -> bool {
        self.subscriptions
            .get(&id)
            .is_none_or(|subscription| matches!(subscription.status, Status::Lost(_)))
    }

    pub(super) fn state(&mut self) -> QueueState {
        self.advance(Instant::now());
        QueueState {
            ready: self.ready.len(),
            delayed: self.delayed.len(),
            outstanding: self.outstanding(),
            max_outstanding: self.max_outstanding,
            opened: self.opened,
        }
    }

    fn outstanding(&self) -> usize {
        self.subscriptions
            .values()
            .map(|subscription| subscription.outstanding.len())
            .sum()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.delayed.is_empty() && self.outstanding() == 0
    }

    /// Releases the delayed messages that are due, and requeues expired deliveries.
    fn advance(&mut self, now: Instant) {
        let due = self.delayed.partition_point(|(at, _)| *at <= now);
        self.ready
            .extend(self.delayed.drain(..due).map(|(_, message)| message));
        let mut expired = Vec::new();
        for subscription in self.subscriptions.values_mut() {
            if subscription.capabilities.settle_window.is_none() {
                continue;
            }
            let is_over = |_: &u32, one: &mut Outstanding| one.due.is_some_and(|due| due <= now);
            for (number, outstanding) in subscription.outstanding.extract_if(.., is_over) {
                subscription.revoked.insert(number);
                expired.push(outstanding.message);
            }
        }
        self.requeue(expired);
    }

    /// When the next delay or settle window ends.
    fn next_due(&self) -> Option<Instant> {
        let delayed = self.delayed.first().map(|(at, _)| *at);
        let expiring = self
            .subscriptions
            .values()
            .flat_map(|subscription| subscription.outstanding.values())
            .filter_map(|outstanding| outstanding.due);
        expiring.chain(delayed).min()
    }

    /// Returns messages to the front, in the order of their publication. Returns `true` if the delivery limit dropped any.
    fn requeue(&mut self, messages: Vec<Message>) -> bool {
        let mut dropped = false;
        for message in messages.into_iter().rev() {
            if self
                .delivery_limit
                .is_some_and(|limit| message.deliveries > limit)
            {
                dropped = true;
                self.dropped.push(message.envelope);
            } else {
                let is_earlier =
                    |other: &&Message| other.deliveries > 0 && other.copy < message.copy;
                let position = self.ready.iter().take_while(is_earlier).count();
                self.ready.insert(position, message);
            }
        }
        dropped
    }

    fn delay(&mut self, until: Instant, message: Message) {
        let index = self.delayed.partition_point(|(at, _)| *at <= until);
        self.delayed.insert(index, (until, message));
    }

    pub(super) fn disconnect_all(&mut self, why: &'static str) {
        let ids: Vec<u32> = self.subscriptions.keys().copied().collect();
        // Newest first, so that the oldest subscription's messages end up in front.
        for id in ids.into_iter().rev() {
            self.disconnect(id, why);
        }
    }

    fn disconnect(&mut self, id: u32, why: &'static str) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        subscription.status = Status::Lost(why);
        let outstanding = std::mem::take(&mut subscription.outstanding);
        subscription.revoked.extend(outstanding.keys());
        let lease = subscription.capabilities.lease;
        let messages = outstanding.into_values().map(|o| o.message);
        match lease {
            Some(lease) => {
                let until = Instant::now() + lease;
                messages.for_each(|message| self.delay(until, message));
            }
            None => {
                self.requeue(messages.collect());
            }
        }
    }

    pub(super) fn take(&mut self, id: u32) -> Next {
        let now = Instant::now();
        self.advance(now);
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return Next::End;
        };
        match subscription.status {
            Status::Stopped => return Next::End,
            Status::Lost(why) => return Next::Lost(why),
            Status::Open => {}
        }
        if subscription.outstanding.len() < subscription.prefetch
            && let Some(mut message) = self.ready.pop_front()
        {
            let earlier = message.deliveries;
            message.deliveries += 1;
            subscription.issued += 1;
            let token = SettleToken::new(token_number(id, subscription.issued));
            let mut envelope = message.envelope.clone();
            if !subscription.capabilities.has_broker_ids {
                envelope.broker_id = None;
            }
            let delivery = Delivery::new(envelope, token)
                .redelivered(earlier > 0)
                .earlier_deliveries(
                    subscription
                        .capabilities
                        .counts_deliveries
                        .then_some(earlier),
                );
            let due = subscription
                .capabilities
                .settle_window
                .map(|window| now + window);
            subscription
                .outstanding
                .insert(subscription.issued, Outstanding { message, due });
            self.max_outstanding = self.max_outstanding.max(subscription.outstanding.len());
            return Next::Delivery(Box::new(delivery));
        }
        Next::Nothing(self.next_due())
    }

    /// Removes and returns the rule that loses this ack, if there is one.
    fn lost_ack(&mut self, message: &Message) -> Option<LostAck> {
        let index = self.lost_acks.iter().position(|rule| match &rule.of {
            None => true,
            Some((id, delivery)) => {
                message.envelope.id.as_ref() == Some(id) && message.deliveries == *delivery
            }
        })?;
        Some(self.lost_acks.remove(index).how)
    }

    pub(super) fn settle(
        &mut self,
        id: u32,
        number: u64,
        disposition: Disposition,
        entry: &mut Settled,
    ) {
        let now = Instant::now();
        self.advance(now);
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            entry.effect = Effect::Gone;
            return;
        };
        // The upper half identifies the assignment, so a token cannot settle another one's delivery.
        let delivery = number as u32;
        if number != token_number(id, delivery) || delivery == 0 || delivery > subscription.issued {
            entry.effect = Effect::UnknownToken;
            return;
        }
        let Some(Outstanding { mut message, .. }) = subscription.outstanding.remove(&delivery)
        else {
            entry.effect = if subscription.revoked.remove(&delivery) {
                Effect::Gone
            } else {
                Effect::AlreadySettled
            };
            return;
        };
        let max_delay = subscription.capabilities.max_delay;
        entry.message_id.clone_from(&message.envelope.id);
        entry.copy = message.copy;
        entry.delivery = message.deliveries;
        entry.effect = match disposition {
            Disposition::Nack { delay } => match (delay, max_delay) {
                (Some(delay), Some(max)) if !delay.is_zero() => {
                    self.delay(now + delay.min(max), message);
                    Effect::Done
                }
                _ if self.requeue(vec![message]) => Effect::Dropped,
                _ => Effect::Done,
            },
            // An ack; `Disposition` is non-exhaustive.
            _ => match self.lost_ack(&message) {
                Some(LostAck::Silent) => {
                    self.requeue(vec![message]);
                    Effect::AckLost
                }
                Some(LostAck::Gone) => {
                    self.requeue(vec![message]);
                    Effect::Gone
                }
                Some(LostAck::Disconnect) => {
                    // Requeue it together with the others, to preserve their order.
                    if let Some(subscription) = self.subscriptions.get_mut(&id) {
                        subscription
                            .outstanding
                            .insert(delivery, Outstanding { message, due: None });
                    }
                    self.disconnect(id, "the connection broke during an ack");
                    if let Some(subscription) = self.subscriptions.get_mut(&id) {
                        subscription.revoked.remove(&delivery);
                    }
                    Effect::Gone
                }
                None if message.repeats > 0 => {
                    message.repeats -= 1;
                    self.requeue(vec![message]);
                    Effect::AckLost
                }
                None => Effect::Done,
            },
        };
    }
}

const fn token_number(assignment: u32, delivery: u32) -> u64 {
    (assignment as u64) << 32 | delivery as u64
}
