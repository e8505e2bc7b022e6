//! The circuit breakers, which are off by default. [`CircuitBreaker`] documents their behavior.
//!
//! The delivery path calls [`Breakers::admit`] before a job runs, and [`Breakers::record`] afterward. In between, a
//! [`Guard`] keeps the failure of a *probe* from costing an attempt. `process/` knows nothing about any of this.

mod guard;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::adapter::Capabilities;
use parking_lot::Mutex;

use self::guard::Guard;
use self::state::{Admission, Breaker, Probe};
use super::job::{Job, JobState};
use super::wait::{DeliveryFacts, Wait, in_memory};
use crate::backoff::PERSISTENT_AFTER;
use crate::db::{DeadLetterReason, FailureText, InboxDatabase};
use crate::log_limit::log_limited;
use crate::process::{Cause, Fault, Finished, Invalid, Outcome, TransformError};
use crate::routing::{Route, Subscriber, Target};
use crate::settings::CircuitBreaker;

/// How often a deferred job checks whether its breaker has closed, or its consumer was resumed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Breakers<Db: InboxDatabase> {
    /// One for each subscriber, or none if the breakers are off.
    handlers: Vec<HandlerBreakers>,
    /// Each source, with the breaker for its messages that no handler takes.
    sources: Vec<(Route<Db>, Option<Breaker>)>,
    /// The operators' requests that the last poll found. Those of the first poll predate this process.
    closings: Mutex<Option<BTreeSet<(String, SystemTime)>>>,
}

struct HandlerBreakers {
    running: Breaker,
    /// For deliveries that have no id or cannot be stored. It is separate because they overtake the handler's messages,
    /// and because storing a message does not show that its handler works.
    arriving: Breaker,
}

impl<Db: InboxDatabase> Breakers<Db> {
    /// `routes` also says whether each source has a broker.
    pub(crate) fn new(
        settings: Option<CircuitBreaker>,
        subscribers: &[Arc<Subscriber<Db>>],
        routes: impl Iterator<Item = (Route<Db>, bool)>,
    ) -> Self {
        let handlers = subscribers.iter().filter_map(|it| {
            Some(HandlerBreakers {
                running: Breaker::new(settings?, &it.handler.counters),
                arriving: Breaker::new(settings?, &it.handler.counters),
            })
        });
        let sources = routes.map(|(route, has_broker)| {
            let settings = settings.filter(|_| has_broker);
            let breaker = settings.map(|it| Breaker::new(it, &route.unrouted));
            (route, breaker)
        });
        Self {
            handlers: handlers.collect(),
            sources: sources.collect(),
            closings: Mutex::default(),
        }
    }

    /// Returns `true` if the job may run. If not, it is [deferred](JobState::Deferred).
    pub(crate) fn admit(&self, job: &mut Job<Db>) -> bool {
        let was_probe = std::mem::take(&mut job.is_probe);
        let Some(breaker) = self.of_job(job).filter(|it| !it.is_closed()) else {
            return true;
        };
        let (source, facts) = (&job.route.capabilities, job.facts());
        let is_guarded = is_guarded(job, breaker);
        // A probe that was put back keeps its turn. A job that cannot wait gets an extra one, so that it is parked.
        if is_guarded && !was_probe && !facts.must_be_acked(source) {
            let now = Instant::now();
            match breaker.admit(kind_of_probe(job), now) {
                Admission::Closed => return true,
                Admission::HalfOpen => {}
                Admission::Open(delay) => {
                    job.state = JobState::Deferred(wait_for_probe(delay, source, facts));
                    job.progress.failing_since.get_or_insert(now);
                    return false;
                }
            }
        }
        job.is_probe = is_guarded;
        // Only the first job of a group asks, so this one must not take others along.
        job.group_limit = Some(1);
        true
    }

    /// Returns the guard for the pass of a job that was admitted.
    pub(super) fn guard(&self, job: &Job<Db>) -> Guard<'_> {
        Guard::new(self.of_job(job), job.is_probe)
    }

    /// Counts the outcome of a job's pass.
    pub(super) fn record(&self, job: &mut Job<Db>, outcome: Outcome) {
        let Some(breaker) = self.of_job(job) else {
            return;
        };
        let (cause, now) = (outcome.map_err(|retry| retry.cause), Instant::now());
        if let Err(Cause::Requeue | Cause::Regroup(_)) = cause {
            return;
        }
        let was_probe = std::mem::take(&mut job.is_probe);
        match cause {
            Ok(Finished::Processed | Finished::Stored) => {
                record_success(job, breaker, now);
                self.record_routed(job, now);
            }
            // A duplicate shows that routing works, and nothing about the handler.
            Ok(Finished::Duplicate) if job.target.id().is_some() => self.record_routed(job, now),
            Err(Cause::Postponed(Fault::Deploy)) => return record_failed_probe(job, breaker),
            _ if is_permanent_failure(job, cause) => return record_failure(job, breaker, now),
            _ => {}
        }
        if was_probe {
            breaker.on_inconclusive(kind_of_probe(job), now);
        }
    }

    /// Counts a message that `Inbox::process` has processed. Replays run as jobs, and may have opened the breaker.
    pub(crate) fn record_direct(&self, subscriber: &Subscriber<Db>) {
        if let Some(breakers) = self.handlers.get(subscriber.number) {
            breakers.running.on_success(Instant::now());
        }
    }

    /// Carries out the operators' new requests to close a consumer's breakers. That includes those of its sources, and
    /// ends a transform's hold on them even if the breakers are off.
    pub(crate) fn apply_closings(&self, found: BTreeSet<(String, SystemTime)>) {
        let mut known = self.closings.lock();
        for (consumer, _) in found.difference(known.as_ref().unwrap_or(&found)) {
            for (route, of_source) in &self.sources {
                let subscribers = route.subscribers.iter();
                for subscriber in subscribers.filter(|it| it.handler.spec.consumer == consumer) {
                    route.released_at.send_replace(Some(Instant::now()));
                    let of_handler = self.handlers.get(subscriber.number);
                    if of_handler.is_some_and(|it| it.running.close() | it.arriving.close())
                        | of_source.as_ref().is_some_and(Breaker::close)
                    {
                        tracing::info!(consumer, "an operator has closed the circuit breaker");
                    }
                }
            }
        }
        *known = Some(found);
    }

    fn of_job(&self, job: &Job<Db>) -> Option<&Breaker> {
        let Some(subscriber) = job.target.subscriber() else {
            return self.of_source(&job.route);
        };
        let breakers = self.handlers.get(subscriber.number)?;
        Some(match job.target.id().is_none() || job.is_to_be_stored() {
            true => &breakers.arriving,
            false => &breakers.running,
        })
    }

    fn of_source(&self, route: &Route<Db>) -> Option<&Breaker> {
        let (_, breaker) = self.sources.iter().find(|it| it.0.source == route.source)?;
        breaker.as_ref()
    }

    /// Records that the message found a handler and had a valid id.
    fn record_routed(&self, job: &Job<Db>, now: Instant) {
        if let Some(breaker) = self.of_source(&job.route) {
            record_success(job, breaker, now);
        }
        if let (Some(subscriber), None) = (job.target.subscriber(), job.row())
            && let Some(breakers) = self.handlers.get(subscriber.number)
        {
            record_success(job, &breakers.arriving, now);
        }
    }
}

/// Returns `true` if the breaker counts this job's failure, and may defer the job.
///
/// Only a broker or the database is sure to keep a deferred message. If others have succeeded since this message began to
/// fail, the cause is the message and not the deploy.
fn is_guarded<Db: InboxDatabase>(job: &Job<Db>, breaker: &Breaker) -> bool {
    let is_among_good = |since| breaker.has_succeeded_since(since);
    // A row is transformed again only after it was released.
    let must_be_released = awaits_transform(job) && job.row().is_some();
    job.origin().is_durable()
        && !must_be_released
        && !job.progress.failing_since.is_some_and(is_among_good)
}

fn transform_error<Db: InboxDatabase>(job: &Job<Db>) -> Option<&TransformError> {
    match &job.target {
        Target::Unrouted(why) if let Invalid::Untransformed(error) = &**why => Some(error),
        _ => None,
    }
}

fn awaits_transform<Db: InboxDatabase>(job: &Job<Db>) -> bool {
    matches!(transform_error(job), Some(TransformError::NotNow { .. }))
}

fn kind_of_probe<Db: InboxDatabase>(job: &Job<Db>) -> Probe {
    job.origin()
        .waited()
        .map_or(Probe::New, |_| Probe::Returning)
}

/// Decides where a job that has not run waits, when the next probe is due after `delay`.
fn wait_for_probe(delay: Duration, source: &Capabilities, delivery: DeliveryFacts) -> Wait {
    // An invalid row must not use up the leases of its consumer's other messages.
    if delivery.is_row && delivery.is_invalid {
        return Wait::Source(Some(delay.max(RECHECK_INTERVAL)));
    }
    in_memory(delay.min(RECHECK_INTERVAL), source, delivery)
}

fn is_permanent_failure<Db: InboxDatabase>(
    job: &Job<Db>,
    outcome: Result<Finished, Cause>,
) -> bool {
    use DeadLetterReason::{Blocked, Collision, Late, Rejected};
    match outcome {
        Ok(Finished::DeadLetter(Rejected)) => {
            matches!(transform_error(job), Some(TransformError::Bug(_)))
        }
        Ok(Finished::DeadLetter(reason)) => !matches!(reason, Collision | Blocked | Late),
        // Otherwise an outage would move the whole source into the database.
        Err(Cause::Postponed(_)) if awaits_transform(job) => true,
        // A message counts once, however often it comes back.
        Err(Cause::Postponed(fault)) => {
            let earlier_tries = job
                .origin()
                .earlier_deliveries()
                .saturating_add(job.progress.uncounted_tries);
            fault == Fault::Schema
                && job.origin().waited().is_none()
                && earlier_tries < PERSISTENT_AFTER
        }
        _ => false,
    }
}

fn record_success<Db: InboxDatabase>(job: &Job<Db>, breaker: &Breaker, now: Instant) {
    if breaker.on_success(now) {
        tracing::info!(
            consumer = consumer(job),
            source = job.route.source,
            "the circuit breaker is closed again"
        );
    }
}

fn record_failure<Db: InboxDatabase>(job: &Job<Db>, breaker: &Breaker, now: Instant) {
    if !is_guarded(job, breaker) || !breaker.on_failure(now) {
        return;
    }
    explain(job, breaker);
    let (cause, remedy) = match awaits_transform(job) {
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
        consumer = consumer(job),
        source = job.route.source,
        "the circuit breaker is open, because {cause}; messages wait until one succeeds. {remedy}"
    );
}

fn record_failed_probe<Db: InboxDatabase>(job: &Job<Db>, breaker: &Breaker) {
    explain(job, breaker);
    log_limited!(
        warn,
        consumer(job),
        consumer = consumer(job),
        failure = job.progress.last_error.as_ref().map(FailureText::masked),
        "the probe failed; no attempt is counted"
    );
}

/// Shows the job's error in the alert of its open breaker.
fn explain<Db: InboxDatabase>(job: &Job<Db>, breaker: &Breaker) {
    if let Some(error) = &job.progress.last_error {
        breaker.explain(error.as_str());
    }
}

fn consumer<Db: InboxDatabase>(job: &Job<Db>) -> Option<&str> {
    Some(job.target.handler()?.spec.consumer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn a_deferred_job_waits_in_memory_unless_it_is_in_the_way() {
        let secs = Duration::from_secs;
        let source = &Capabilities::new().settle_window(secs(60));
        let row = DeliveryFacts { is_row: true, ..DeliveryFacts::default() };
        for (delivery, expected) in [
            (row,                                       Wait::Memory(secs(1))),
            (DeliveryFacts { is_invalid: true, ..row }, Wait::Source(Some(secs(9)))),
            (DeliveryFacts { age: secs(30), ..row },    Wait::Source(None)),
        ] {
            assert_eq!(wait_for_probe(secs(9), source, delivery), expected, "{delivery:?}");
        }
    }
}
