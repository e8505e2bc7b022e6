//! Decides where a message waits for its next try. Nothing here reads a clock or has an effect.

use std::time::Duration;

use inbox_core::adapter::{Capabilities, Peer};

use crate::process::{Cause, DEFAULT_MAX_ATTEMPTS, Fault};

/// Where a message waits if it is not parked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The delivery stays unsettled. If some of its delay remains after this time, the decision is made again.
    Memory(Duration),
    /// The delivery is nacked with this delay. The source of a leased row is the database.
    Source(Option<Duration>),
}

/// The facts about one consumer's part of a delivery.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeliveryFacts {
    /// The time since it arrived.
    pub(super) age: Duration,
    pub(super) earlier_deliveries: u32,
    /// Whether its source is short of room for other deliveries.
    pub(super) is_in_the_way: bool,
    /// Whether this process has state that a nack would lose.
    pub(super) has_pending_writes: bool,
    /// Whether it was leased from the database.
    pub(super) is_row: bool,
    /// Whether it lacks an id or a handler.
    pub(super) is_invalid: bool,
    /// Whether it has an id and a handler that its row does not record yet.
    pub(super) is_newly_identified: bool,
}

/// Returns `true` if a message spends the `delay` before a retry in the database, and its delivery is acked.
///
/// This is asked only when its pass has just ended, while its copies still wait for it.
pub(super) fn must_park(
    cause: Cause,
    delay: Duration,
    source: &Capabilities,
    delivery: DeliveryFacts,
    max_in_memory: Duration,
) -> bool {
    let is_preferred = !delivery.is_row && prefers_database(cause, source.peer, delivery);
    let fits_memory = delay <= max_in_memory && delay < delivery.time_left(source);
    let fits_elsewhere = fits_memory || fits_source(cause, delay, source, delivery);
    // Once a row's message has a handler and an id, it must wait under them, or it would be routed again.
    allows_parking(cause) && (is_preferred || delivery.is_newly_identified || !fits_elsewhere)
}

/// Decides where a message that is not parked spends the `delay` before a retry.
pub(super) fn wait_for(
    cause: Cause,
    delay: Duration,
    source: &Capabilities,
    delivery: DeliveryFacts,
    max_in_memory: Duration,
) -> Wait {
    if cause == Cause::Aborted {
        return Wait::Source(None);
    }
    if fits_source(cause, delay, source, delivery) && !delivery.has_pending_writes {
        return Wait::Source(Some(delay));
    }
    // A long delay is split up, to notice when the delivery is revoked.
    in_memory(delay.min(max_in_memory), source, delivery)
}

/// Waits in memory for as much of `delay` as the ack deadline allows.
pub(super) fn in_memory(delay: Duration, source: &Capabilities, delivery: DeliveryFacts) -> Wait {
    match delivery.time_left(source) {
        Duration::ZERO => Wait::Source(None),
        left => Wait::Memory(delay.min(left)),
    }
}

/// The other causes pass quickly, or would make parking fail too.
const fn allows_parking(cause: Cause) -> bool {
    matches!(cause, Cause::Failed { .. } | Cause::Postponed(_))
}

/// Returns `true` if a message should be parked even though it could wait elsewhere.
fn prefers_database(cause: Cause, peer: Peer, delivery: DeliveryFacts) -> bool {
    match cause {
        // These last for a while, and operators must be able to see the message.
        Cause::Postponed(Fault::Connection | Fault::Schema | Fault::NotReady | Fault::Deploy) => {
            true
        }
        // The message has already failed, so an operator must be able to find it and dead-letter it without the hook.
        Cause::Postponed(Fault::Hook) => true,
        // The next message would fail in the same way, and so would parking.
        Cause::Postponed(Fault::Outage) => false,
        // A sender waits for its response, and may never retry.
        _ => peer == Peer::Sender || delivery.is_in_the_way,
    }
}

/// Returns `true` if a row can wait in its table.
///
/// No other message waits at its source. Later messages would overtake it there, operators could not see it, and it may
/// count against a limit, such as JetStream's `max_ack_pending`.
fn fits_source(
    cause: Cause,
    delay: Duration,
    source: &Capabilities,
    delivery: DeliveryFacts,
) -> bool {
    // Only this process counts these, to notice when they persist.
    let is_counted_here = matches!(cause, Cause::Fault(Fault::Conflict | Fault::Connection));
    delivery.is_row && !is_counted_here && source.max_delay >= Some(delay)
}

impl DeliveryFacts {
    /// Returns `true` if the ack deadline is near and no redeliveries remain.
    pub(super) fn must_be_acked(self, source: &Capabilities) -> bool {
        self.is_out_of_time(source) && !self.has_deliveries_left(source)
    }

    /// Returns `true` if the ack deadline is too near for a wait in memory.
    pub(super) fn is_out_of_time(self, source: &Capabilities) -> bool {
        self.time_left(source).is_zero()
    }

    /// Returns `true` if it may be nacked once more. A broker that counts nacks is assumed to allow a few.
    const fn has_deliveries_left(self, source: &Capabilities) -> bool {
        !source.counts_nacks || self.earlier_deliveries < DEFAULT_MAX_ATTEMPTS - 1
    }

    /// Returns how much longer it may wait unsettled. Half of the broker's window is left for the next pass.
    fn time_left(self, source: &Capabilities) -> Duration {
        match source.settle_window {
            Some(window) => (window / 2).saturating_sub(self.age),
            None => Duration::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use Cause::{Aborted, InProgressElsewhere, Postponed, UnknownCommit};
    use Fault::{Conflict, Connection, Deploy, Hook, NotReady, Outage, OwnStatement};

    use super::*;

    #[test]
    #[rustfmt::skip]
    fn a_message_waits_where_it_is_neither_lost_nor_in_the_way() {
        let secs = Duration::from_secs;
        let max_in_memory = secs(5);
        let memory = |delay| Some(Wait::Memory(secs(delay)));
        let source = |delay| Some(Wait::Source(Some(secs(delay))));
        let (nacked, parked) = (Some(Wait::Source(None)), None);

        let failed = |attempts| Cause::Failed { attempts, chose_delay: false };
        let retry_after = Cause::Failed { attempts: 1, chose_delay: true };
        let fault = Cause::Fault;

        let no_delays = &Capabilities::new().settle_window(secs(60));
        let counting = &Capabilities::new().max_delay(secs(100));
        let free = &Capabilities::new().max_delay(Duration::MAX).counts_nacks(false);
        let sender = &free.clone().peer(Peer::Sender);

        let first = DeliveryFacts::default();
        let aged = |age| DeliveryFacts { age: secs(age), ..first };
        let crowding = DeliveryFacts { is_in_the_way: true, ..first };
        let unwritten = DeliveryFacts { has_pending_writes: true, ..first };
        let row = DeliveryFacts { is_row: true, ..first };
        let identified = DeliveryFacts { is_newly_identified: true, ..row };

        let table = [
            (failed(1),             5,   no_delays, first,      memory(5)),
            (failed(1),             6,   no_delays, first,      parked),
            (failed(1),             3,   no_delays, aged(28),   parked),
            (failed(1),             5,   counting,  first,      memory(5)),
            (failed(1),             6,   counting,  first,      parked),
            (failed(1),             1,   free,      first,      memory(1)),
            (failed(1),             1,   free,      crowding,   parked),
            (failed(1),             9,   free,      row,        source(9)),
            (failed(1),             1,   free,      identified, parked),
            (retry_after,           5,   counting,  first,      memory(5)),
            (retry_after,           6,   free,      first,      parked),

            (fault(Conflict),       1,   free,      crowding,   memory(1)),
            (fault(Connection),     1,   free,      row,        memory(1)),
            (fault(OwnStatement),   30,  free,      row,        source(30)),
            (fault(OwnStatement),   30,  free,      first,      memory(5)),
            (UnknownCommit,         3,   no_delays, aged(28),   memory(2)),
            (UnknownCommit,         3,   no_delays, aged(30),   nacked),
            (Postponed(Conflict),   1,   counting,  crowding,   parked),
            (Postponed(Outage),     1,   counting,  crowding,   memory(1)),
            (Postponed(Outage),     30,  counting,  first,      parked),
            (Postponed(Connection), 1,   free,      first,      parked),
            (Postponed(Hook),       1,   free,      first,      parked),
            (Postponed(NotReady),   1,   free,      first,      parked),
            (Postponed(Deploy),     1,   free,      first,      parked),
            (Postponed(Deploy),     1,   free,      row,        source(1)),
            (Aborted,               1,   counting,  unwritten,  nacked),

            (failed(1),             1,   sender,    first,      parked),
            (retry_after,           1,   sender,    first,      parked),
            (Postponed(Conflict),   1,   sender,    first,      parked),
            (Postponed(Outage),     1,   sender,    first,      memory(1)),
            (fault(OwnStatement),   3,   sender,    first,      memory(3)),
            (InProgressElsewhere,   1,   sender,    first,      memory(1)),
        ];
        for (cause, delay, from, delivery, expected) in table {
            let is_parked = must_park(cause, secs(delay), from, delivery, max_in_memory);
            let wait = (!is_parked).then(|| wait_for(cause, secs(delay), from, delivery, max_in_memory));
            assert_eq!(wait, expected, "{cause:?} for {delay} s, {delivery:?}, {from:?}");
        }

        // A delay that could not be spent in the database is split up.
        assert_eq!(Some(wait_for(failed(1), secs(6), no_delays, first, max_in_memory)), memory(5));
    }
}
