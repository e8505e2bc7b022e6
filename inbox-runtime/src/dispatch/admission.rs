//! Applies the circuit breakers to jobs: which ones may run, and which outcomes count.
//!
//! `process/` only knows that a message is a *probe*, whose failure costs no attempt.

use std::time::{Duration, Instant};

use super::breaker::{Admission, Breaker, Probe};
use super::job::{Job, Status, Unrouted};
use super::route::Route;
use crate::backoff::PERSISTENT_AFTER;
use crate::db::{DeadLetterReason, InboxDatabase};
use crate::process::{Cause, Fault, Finished, Outcome, TransformError};

impl<Db: InboxDatabase> Job<Db> {
    fn breaker(&self) -> &Breaker {
        match &self.subscriber {
            Ok(subscriber) if self.id.is_err() || self.is_to_be_stored() => {
                &subscriber.store_breaker
            }
            Ok(subscriber) => &subscriber.breaker,
            Err(_) => &self.route.breaker,
        }
    }

    /// Returns `true` if the breaker counts this job's failure, and may hold the job.
    ///
    /// Only a broker or the database is sure to keep a held message. If others have succeeded since this message began
    /// to fail, the cause is the message and not the deploy.
    fn is_guarded(&self) -> bool {
        let is_among_good = |since| self.breaker().has_succeeded_since(since);
        // A row is transformed again only after it was released.
        let must_be_released = self.awaits_transform() && self.row().is_some();
        self.receipt.is_from_broker()
            && !must_be_released
            && !self.history.failing_since.is_some_and(is_among_good)
    }

    fn transform_error(&self) -> Option<&TransformError> {
        match &self.subscriber {
            Err(Unrouted::Untransformed(error)) => Some(error),
            _ => None,
        }
    }

    fn awaits_transform(&self) -> bool {
        matches!(self.transform_error(), Some(TransformError::NotNow { .. }))
    }

    fn probe(&self) -> Probe {
        self.receipt
            .waited()
            .map_or(Probe::New, |_| Probe::Returning)
    }

    pub(super) fn probe_delay(&self, retry_after: Option<Duration>) -> Duration {
        let delay = self.breaker().probe_delay(Instant::now());
        delay.max(retry_after.unwrap_or_default())
    }

    /// Asks the breaker whether the job may run. If not, the job is [held](Status::Held).
    pub(crate) fn admit(&mut self) -> bool {
        if self.breaker().is_closed() {
            self.is_probe = false;
            return true;
        }
        if !self.is_guarded() {
            // Only the first job of a group asks, so this one must not take others along.
            self.group_limit = Some(1);
            self.is_probe = false;
            return true;
        }
        // A probe that was put back keeps its turn. A job that cannot wait gets an extra one, so that it is parked.
        if !self.is_probe && !self.must_be_acked() {
            let now = Instant::now();
            match self.breaker().admit(self.probe(), now) {
                Admission::Closed => return true,
                Admission::HalfOpen => {}
                Admission::Open(wait) => {
                    self.history.failing_since.get_or_insert(now);
                    self.status = Status::Held(wait);
                    return false;
                }
            }
        }
        self.is_probe = true;
        self.group_limit = Some(1);
        true
    }

    /// Tells the breaker the outcome of a pass.
    pub(crate) fn inform_breaker(&self, outcome: Outcome) {
        let breaker = self.breaker();
        if !breaker.is_enabled() {
            return;
        }
        let now = Instant::now();
        match outcome.map_err(|retry| retry.cause) {
            Ok(Finished::Processed | Finished::Stored) => {
                self.record_success(breaker, now);
                self.record_routed(now);
            }
            // A duplicate shows that routing works, and nothing about the handler.
            Ok(Finished::Duplicate) if self.id.is_ok() => self.record_routed(now),
            Err(Cause::ProbeFailed) => return self.explain_breaker(),
            Err(Cause::Requeue | Cause::Regroup(_)) => return,
            _ if self.is_permanent_failure(outcome) => return self.record_failure(now),
            _ => {}
        }
        if self.is_probe {
            breaker.on_inconclusive(self.probe(), now);
        }
    }

    fn is_permanent_failure(&self, outcome: Outcome) -> bool {
        use DeadLetterReason::{Blocked, Collision, Late, Rejected};
        match outcome.map_err(|retry| retry.cause) {
            Ok(Finished::DeadLetter(Rejected)) => {
                matches!(self.transform_error(), Some(TransformError::Bug(_)))
            }
            Ok(Finished::DeadLetter(reason)) => !matches!(reason, Collision | Blocked | Late),
            // Otherwise an outage would move the whole source into the database.
            Err(Cause::Postponed(_)) if self.awaits_transform() => true,
            // A message counts once, however often it comes back.
            Err(Cause::Postponed(fault)) => {
                let earlier_tries = self
                    .receipt
                    .earlier_deliveries
                    .saturating_add(self.history.uncounted_tries);
                fault == Fault::Schema
                    && self.receipt.waited().is_none()
                    && earlier_tries < PERSISTENT_AFTER
            }
            _ => false,
        }
    }

    /// Records that the message found a handler and had a valid id.
    fn record_routed(&self, now: Instant) {
        self.record_success(&self.route.breaker, now);
        if let (Ok(subscriber), None) = (&self.subscriber, self.row()) {
            self.record_success(&subscriber.store_breaker, now);
        }
    }

    fn record_success(&self, breaker: &Breaker, now: Instant) {
        if breaker.on_success(now) {
            tracing::info!(
                consumer = self.consumer(),
                source = self.route.source,
                "the circuit breaker is closed again"
            );
        }
    }

    fn record_failure(&self, now: Instant) {
        if !self.is_guarded() || !self.breaker().on_failure(now) {
            return;
        }
        self.explain_breaker();
        let (cause, remedy) = match self.awaits_transform() {
            true => (
                "the source's transform keeps failing",
                "Check the services that it calls",
            ),
            false => (
                "every recent message failed permanently",
                "Fix or roll back the last deploy",
            ),
        };
        tracing::error!(
            consumer = self.consumer(),
            source = self.route.source,
            "the circuit breaker is open, because {cause}; messages wait until one succeeds. {remedy}"
        );
    }

    /// Shows this job's error in the alert of its open breaker.
    fn explain_breaker(&self) {
        if let Some(error) = &self.history.last_error {
            self.breaker().explain(error.as_str());
        }
    }

    fn consumer(&self) -> Option<&str> {
        Some(self.subscriber.as_ref().ok()?.handler.spec.consumer)
    }
}

impl<Db: InboxDatabase> Route<Db> {
    /// Closes a consumer's breakers. If it listens to this source, also closes the source's breaker and ends its hold.
    pub(crate) fn close_breakers(&self, consumer: &str) {
        let subscribers = self.subscribers.iter();
        for it in subscribers.filter(|it| it.handler.spec.consumer == consumer) {
            self.released_at.send_replace(Some(Instant::now()));
            if it.breaker.close() | it.store_breaker.close() | self.breaker.close() {
                tracing::info!(consumer, "an operator has closed the circuit breaker");
            }
        }
    }
}
