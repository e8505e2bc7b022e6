//! The input of a pass: one consumer's view of a message.

use std::time::{Duration, SystemTime};

use inbox_core::__internal::HandlerSpec;
use inbox_core::MessageId;

use super::outcome::{Cause, Fault, Finished, Outcome};
use super::progress::MessageProgress;
use crate::backoff::{self, PERSISTENT_AFTER};
use crate::db::{Content, Difference, LeasedRow, RowKind};
use crate::observe::{Counters, Event};
use crate::origin::Origin;

pub(crate) struct Message<'a> {
    pub(crate) content: Content<'a>,
    pub(crate) origin: &'a Origin,
    pub(crate) progress: &'a mut MessageProgress,
    /// The creation time under which the message is claimed.
    pub(crate) created_at: Option<SystemTime>,
    pub(crate) source: &'a str,
    /// Whether copies of one message can have different payloads.
    pub(crate) retries_vary: bool,
    /// The value of `messaging.system` in traces.
    pub(crate) system: &'static str,
    /// `None` if no handler takes the message.
    pub(crate) spec: Option<&'a HandlerSpec>,
    pub(crate) counters: &'a Counters,
}

impl Message<'_> {
    /// Returns the `difference` from the first message with this id, if that makes this one a dead letter.
    ///
    /// If retries vary, another payload is a copy all the same. It is counted here, because it gets no dead letter.
    pub(super) fn collides(&self, difference: Option<Difference>) -> Option<Difference> {
        if difference == Some(Difference::Payload) && self.retries_vary {
            self.counters.count(Event::Collision);
            return None;
        }
        difference
    }

    /// Returns the consumer that the message was routed to, even if its transform has failed since.
    pub(super) fn consumer(&self) -> Option<&str> {
        let routed = self
            .origin
            .row()
            .filter(|row| !matches!(row.kind, RowKind::Unrouted(..)));
        self.spec
            .map(|spec| spec.consumer)
            .or(routed.map(|row| row.consumer.as_str()))
    }

    /// Returns the leased row if it has the message's id. The purge keeps the claim of such a row.
    pub(super) fn own_row(&self) -> Option<&LeasedRow> {
        self.origin
            .row()
            .filter(|row| row.kind.identified().is_some())
    }

    /// Returns the row of a stored message. Every write about such a message is guarded by its lease.
    pub(super) fn stored_row(&self) -> Option<&LeasedRow> {
        self.origin
            .row()
            .filter(|row| matches!(row.kind, RowKind::Stored(_)))
    }

    /// Returns the leased row if the message is a rerun.
    pub(super) fn rerun_row(&self) -> Option<&LeasedRow> {
        self.origin.row().filter(|_| self.origin.rerun().is_some())
    }

    /// Estimates which uncounted try this is. Such tries are not recorded, so a parked message is assumed to have had
    /// several.
    pub(super) fn uncounted_try(&self) -> u32 {
        let before = self
            .origin
            .waited()
            .map_or(self.origin.earlier_deliveries(), |_| PERSISTENT_AFTER);
        before
            .saturating_add(self.progress.uncounted_tries)
            .saturating_add(1)
    }

    /// Returns the delay after a lasting fault.
    pub(super) fn postponement(&self) -> Duration {
        /// Short enough for the fault's alert to stay active.
        const MAX: Duration = Duration::from_secs(50);
        // Uncounted tries are not recorded, so the delay of a parked message grows from its previous one.
        let grown = backoff::grown(self.origin.waited().unwrap_or_default()).min(MAX);
        backoff::temporary(self.uncounted_try()).max(grown)
    }

    /// Counts and logs the outcome of a pass.
    pub(crate) fn report(&self, id: Option<&MessageId>, outcome: Outcome) {
        let (name, event) = match outcome.map_err(|retry| retry.cause) {
            Ok(Finished::Processed) => ("processed", Some(Event::Processed)),
            Ok(Finished::Duplicate) => ("duplicate", Some(Event::Duplicate)),
            Ok(Finished::DeadLetter(_)) => ("dead_letter", Some(Event::DeadLetter)),
            Ok(Finished::Discarded) => ("discarded", Some(Event::Duplicate)),
            Ok(Finished::Parked) => ("parked", Some(Event::Parked)),
            Ok(Finished::Stored) => ("stored", Some(Event::Stored)),
            // A failure is counted when it is written, because the message may then be parked or dead-lettered.
            Err(Cause::Failed { .. }) => ("retry", None),
            Err(Cause::Fault(Fault::Conflict)) => ("undecided", Some(Event::Conflict)),
            Err(Cause::Postponed(Fault::Conflict)) => {
                // A handler that never gets past its conflicts must still raise an alert.
                self.counters.record_setback();
                ("undecided", Some(Event::Conflict))
            }
            Err(Cause::Postponed(Fault::NotReady | Fault::Deploy)) => ("postponed", None),
            Err(Cause::Fault(_) | Cause::Postponed(_)) => {
                ("undecided", Some(Event::Infrastructure))
            }
            Err(Cause::InProgressElsewhere) => ("undecided", Some(Event::InProgressElsewhere)),
            Err(Cause::UnknownCommit) => ("undecided", Some(Event::UnknownCommit)),
            Err(Cause::Aborted | Cause::Requeue | Cause::Regroup(_)) => return,
            Err(Cause::Behind(_) | Cause::Draining) => return,
        };
        if let Some(event) = event {
            self.counters.count(event);
        }
        tracing::debug!(
            consumer = self.spec.map(|spec| spec.consumer),
            message_id = id.map_or("", MessageId::as_str),
            tenant = id.and_then(MessageId::tenant),
            source = self.source,
            outcome = name,
            why = outcome.err().map(tracing::field::debug),
            "{}",
            if outcome.is_ok() {
                "done"
            } else {
                "to be tried again"
            }
        );
    }
}
