//! Publishes the input and injects the faults: duplicates, lost acks and broken connections.

use std::collections::{BTreeMap, HashSet};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use inbox_runtime::Envelope;
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::memory::{Effect, LostAck, MemoryBroker};

use crate::QUEUE;
use crate::orders::{Ledger, Orders};
use crate::screen::Screen;

/// Limits the queue's length. The limit starts low so that the trace appears in a readable order.
const fn max_waiting(number: u64) -> usize {
    if number < 50 { 3 } else { 200 }
}

/// The number of lines after which the broker's log is counted and cleared.
const LOG_EVERY: u64 = 10_000;

/// Limits the broken connections in one run, because reconnecting takes time.
const MAX_CUTS: u64 = 10;

/// Injects faults and counts them.
pub(crate) struct Faults {
    broker: MemoryBroker,
    screen: &'static Screen,
    crash_after: Option<NonZeroU64>,
    booked: AtomicU64,
    /// Ids for which the connection breaks between COMMIT and ack.
    cuts: Mutex<HashSet<String>>,
    cuts_planned: AtomicU64,
    delivered: AtomicU64,
    counts: Mutex<BTreeMap<&'static str, usize>>,
}

impl Faults {
    pub(crate) fn new(
        broker: MemoryBroker,
        crash_after: Option<NonZeroU64>,
        screen: &'static Screen,
    ) -> Self {
        Self {
            broker,
            screen,
            crash_after,
            booked: AtomicU64::new(0),
            cuts: Mutex::default(),
            cuts_planned: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            counts: Mutex::default(),
        }
    }

    /// Publishes the `number`th message, rotating through the kinds of fault.
    fn send(&self, number: u64, envelope: Envelope, before_last: Option<&Envelope>) {
        let name = envelope.id.clone();
        let name = name.as_deref();
        match (number % 5, name) {
            (1, _) => {
                self.screen.sent(name, "sent three times");
                self.broker.publish_copies(QUEUE, envelope, 3);
                self.count("messages delivered three times", 1);
            }
            (2, Some(id)) => {
                self.screen.sent(name, "sent; its first ack will be lost");
                self.broker.lose_ack(QUEUE, id, 1, LostAck::Gone);
                self.broker.publish(QUEUE, envelope);
            }
            (3, Some(id)) if self.cuts_planned.fetch_add(1, Ordering::Relaxed) < MAX_CUTS => {
                self.screen.sent(
                    name,
                    "sent; the connection will break between COMMIT and ack",
                );
                self.lock_cuts().insert(id.to_owned());
                self.broker.publish(QUEUE, envelope);
            }
            (4, _) => {
                self.screen.sent(name, "sent");
                self.broker.publish(QUEUE, envelope);
                if let Some(again) = before_last {
                    self.screen
                        .sent(again.id.as_deref(), "sent again by its producer");
                    self.broker.publish(QUEUE, again.clone());
                    self.count("messages sent again by the producer", 1);
                }
            }
            _ => {
                self.screen.sent(name, "sent");
                self.broker.publish(QUEUE, envelope);
            }
        }
    }

    /// Runs after an order is committed and before its delivery is acked.
    pub(crate) fn between_commit_and_ack(&self, id: &str) {
        let booked = self.booked.fetch_add(1, Ordering::Relaxed) + 1;
        if self.crash_after.is_some_and(|after| after.get() == booked) {
            self.screen.line(&format!(
                "Crashing after committing order number {booked}, before its ack. Run again without --crash-after."
            ));
            std::process::abort();
        }
        if self.lock_cuts().remove(id) {
            self.screen
                .happened(id, "committed; the connection breaks before the ack");
            self.broker.disconnect(QUEUE);
            self.count("connections broken between COMMIT and ack", 1);
        }
    }

    /// Returns the number of deliveries, including redeliveries.
    pub(crate) fn delivered(&self) -> u64 {
        self.count_log();
        self.delivered.load(Ordering::Relaxed)
    }

    /// Counts and clears the broker's log. The broker must be idle.
    fn count_log(&self) {
        let settled = self.broker.settled();
        let lost = settled.iter().filter(|settled| {
            settled.disposition == Disposition::Ack && settled.effect != Effect::Done
        });
        self.count("acks lost", lost.count());
        let deliveries = settled
            .iter()
            .filter(|settled| {
                settled.disposition == Disposition::Ack && settled.effect == Effect::Done
            })
            // The delivery that is finally acked carries the number of deliveries of that copy.
            .map(|settled| u64::from(settled.delivery))
            .sum();
        self.delivered.fetch_add(deliveries, Ordering::Relaxed);
        self.broker.clear_log();
    }

    fn count(&self, fault: &'static str, times: usize) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        *counts.entry(fault).or_default() += times;
    }

    /// Returns how often each kind of fault happened. The broker must be idle.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, usize> {
        self.count_log();
        self.counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn lock_cuts(&self) -> std::sync::MutexGuard<'_, HashSet<String>> {
        self.cuts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Publishes all lines, no faster than they are processed.
pub(crate) async fn feed(
    orders: &mut Orders,
    before: &Ledger,
    broker: &MemoryBroker,
    faults: &Faults,
    screen: &'static Screen,
) -> Result<(), String> {
    let mut number = 0;
    let mut last_two: [Option<Envelope>; 2] = [None, None];
    while let Some(line) = orders.next(before)? {
        if let Some(conflict) = &line.conflict {
            // The first message to claim an id wins, so let the earlier line finish first.
            broker.until_idle().await;
            screen.noted(conflict);
            faults.count("ids reused with a different payload", 1);
        }
        let mut envelope = Envelope::new(line.payload)
            .message_type("OrderPlaced")
            .header("line", orders.lines().to_string());
        if let Some(id) = line.id {
            envelope = envelope.id(id);
        }
        let [before_last, last] = last_two;
        faults.send(number, envelope.clone(), before_last.as_ref());
        last_two = [last, Some(envelope)];
        number += 1;
        if number % LOG_EVERY == 0 {
            broker.until_idle().await;
            faults.count_log();
        }
        while broker.queue_state(QUEUE).ready > max_waiting(number) {
            screen.progress(orders.lines());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    Ok(())
}
