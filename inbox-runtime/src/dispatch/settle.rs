//! Acks a finished job, and takes any other to the place that `wait.rs` chooses for it.
//!
//! After a crash here the broker delivers the message again, and its claim identifies it as a duplicate.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_core::MessageId;
use inbox_core::adapter::{Disposition, Settle, SettleToken};
use smallvec::SmallVec;

use super::dispatcher::Dispatcher;
use super::job::{Job, JobState};
use super::order;
use super::queue::Taken;
use super::receipt::Receipt;
use super::senders::park_request;
use super::wait::{Wait, must_park, wait_for};
use crate::barrier::Records;
use crate::context::{Context, SessionPurpose};
use crate::db::{FailureText, InboxDatabase, Received, RowKind, Server};
use crate::log_limit::log_limited;
use crate::observe::FailPoint;
use crate::origin::{Origin, Settlement};
use crate::process::{
    Cause, Connection, Fault, Finished, Invalid, Order, Outcome, Retry, park, park_unidentified,
    route_row,
};
use crate::routing::Route;

/// How long a worker waits for the broker to confirm an ack or a nack.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// How long a request waits in memory after it could not be parked.
const PARKING_DELAY: Duration = Duration::from_secs(1);

/// A connection, and the means to settle the jobs that have run on it.
pub(crate) struct Settler<'d, Db: InboxDatabase> {
    pub(crate) dispatcher: &'d Dispatcher<Db>,
    pub(crate) conn: Connection<'d, Db>,
    /// Empty between calls. It is a field to reuse its memory.
    finished: Vec<Job<Db>>,
}

impl<'d, Db: InboxDatabase> Settler<'d, Db> {
    pub(crate) fn new(dispatcher: &'d Dispatcher<Db>, purpose: SessionPurpose) -> Self {
        Self {
            dispatcher,
            conn: Connection::new(&dispatcher.cx, purpose),
            finished: Vec::new(),
        }
    }

    /// Acts on the state of each job.
    pub(crate) async fn settle(&mut self, jobs: impl IntoIterator<Item = Taken<Job<Db>>>) {
        let Dispatcher {
            cx, queue, delayed, ..
        } = self.dispatcher;
        let (mut requeued, mut nacked) = (Vec::new(), Vec::new());
        let max_in_memory = cx.settings.retry.max_delay_in_memory;
        for mut job in jobs {
            let mut wait = match job.state {
                JobState::Finished(_) => {
                    self.finished.push(job.release());
                    continue;
                }
                JobState::Waiting { until, cause } => {
                    let delay = until.saturating_duration_since(Instant::now());
                    wait_for(
                        cause,
                        delay,
                        &job.route.capabilities,
                        job.facts(),
                        max_in_memory,
                    )
                }
                JobState::Deferred(wait) => wait,
                JobState::Ready => {
                    requeued.push(job);
                    continue;
                }
            };
            if matches!((wait, job.origin()), (Wait::Source(_), Origin::Sender(_))) {
                if park_request(self.dispatcher, &mut self.conn, &mut job)
                    .boxed()
                    .await
                {
                    self.finished.push(job.release());
                    continue;
                }
                if !cx.stop.is_cancelled() {
                    wait = Wait::Memory(PARKING_DELAY);
                }
            }
            let job = order::leave(job, wait);
            match wait {
                Wait::Source(delay) => nacked.push((job.release(), delay)),
                Wait::Memory(delay) => delayed.push(job, delay),
            }
        }
        while let Some(job) = requeued.pop() {
            queue.put_back(job);
        }
        // Brokers come last, so that nothing in the queue waits for them.
        for (job, delay) in nacked {
            nack(vec![job], delay).await;
        }
        match self.conn.take_server() {
            Some(server) if !self.finished.is_empty() => self.ack_when_replicated(server),
            _ => ack(cx, &mut self.finished).await,
        }
    }

    /// Lets the finished jobs wait for the standbys without their worker. If their commits may be lost, they run again.
    fn ack_when_replicated(&mut self, server: Server) {
        let mut jobs = std::mem::take(&mut self.finished);
        let limit = jobs.iter().map(Job::time_to_ack).min().unwrap_or_default();
        let (cx, queue) = (
            Arc::clone(&self.dispatcher.cx),
            Arc::clone(&self.dispatcher.queue),
        );
        let settling = async move {
            if cx.barrier.is_replicated(Records::Own, server, limit).await {
                return ack(&cx, &mut jobs).await;
            }
            log_limited!(
                warn,
                (),
                deliveries = jobs.len(),
                "the standbys did not confirm a commit; its messages will be retried"
            );
            for mut job in jobs {
                job.record(None, Err(Retry::UNKNOWN_COMMIT));
                queue.push(job);
            }
        };
        self.dispatcher.replicating.spawn(settling.boxed());
    }

    /// Gives a job the outcome of its pass. If its retry must wait in the database, parks it.
    pub(crate) async fn record(&mut self, job: &mut Job<Db>, id: &MessageId, outcome: Outcome) {
        job.observe(outcome);
        self.dispatcher.breakers.record(job, outcome);
        // The key of a row that came too early has a new head, which may be older than the polls' position.
        let row_key = job.row().and_then(|row| row.kind.ordering_key());
        if matches!(job.progress.order, Order::Left) && row_key.is_some() {
            self.dispatcher.due.needs_full_poll.raise();
            self.dispatcher.due.scheduled.notify_one();
        }
        match self.parking_delay(job, outcome) {
            // The keys that fail together then share a transaction, and the consumer's order lock.
            Some(delay) if job.progress.order.kept_key().is_some() => job.park_in_order(delay),
            Some(delay) => self.park(job, id, delay).boxed().await,
            None => job.record(Some(id), outcome),
        }
    }

    /// Returns the delay of a job that must wait in the database, and `None` if it waits in memory or at its source.
    fn parking_delay(&self, job: &Job<Db>, outcome: Outcome) -> Option<Duration> {
        let Retry { cause, after } = outcome.err()?;
        let max_in_memory = self.dispatcher.cx.settings.retry.max_delay_in_memory;
        let source = &job.route.capabilities;
        after.filter(|delay| must_park(cause, *delay, source, job.facts(), max_in_memory))
    }

    pub(super) async fn park(&mut self, job: &mut Job<Db>, id: &MessageId, delay: Duration) {
        let Some(subscriber) = job.target.subscriber().cloned() else {
            return;
        };
        let (handler, age, wait) = (&subscriber.handler, job.since().elapsed(), job.delay(delay));
        let outcome = park(&mut self.conn, handler, job.message(), id, age, wait).await;
        match outcome {
            Ok(_) => self.dispatcher.due.record_delayed(delay),
            Err(Retry::ALONE) => {}
            Err(_) => job.park_until = Instant::now().checked_add(delay),
        }
        job.record(Some(id), outcome);
    }

    /// Dead-letters or parks a message that cannot be given to a handler, and settles it.
    pub(crate) async fn settle_invalid(&mut self, mut job: Taken<Job<Db>>, invalid: Invalid) {
        let breakers = &self.dispatcher.breakers;
        let mut outcome = match self.leave_to_others(&job, &invalid).await {
            Ok(true) => {
                // The message is counted by the rows that it still has.
                breakers.record(&mut job, Ok(Finished::Parked));
                job.state = JobState::Finished(Finished::Parked);
                self.dispatcher.due.scheduled.notify_one();
                return self.settle([job]).await;
            }
            Ok(false) => self.finish_invalid(&mut job, &invalid).await,
            Err(retry) => Err(retry),
        };
        job.observe(outcome);
        breakers.record(&mut job, outcome);
        if let Some(delay) = self.parking_delay(&job, outcome) {
            let route = Arc::clone(&job.route);
            outcome =
                park_unidentified(&mut self.conn, &job.message(), &route.recipients, delay).await;
            self.dispatcher.due.scheduled.notify_one();
        }
        job.record(None, outcome);
        self.settle([job]).await;
    }

    async fn finish_invalid(&mut self, job: &mut Job<Db>, invalid: &Invalid) -> Outcome {
        let text = job.explain(invalid);
        job.progress.last_error = Some(text.clone());
        let Dispatcher { cx, breakers, .. } = self.dispatcher;
        let delay = match invalid {
            Invalid::Untransformed(error) => {
                error.postpone(cx, &job.route.source, job.origin().waited())
            }
            _ => None,
        };
        let postponed =
            delay.map(|delay| Retry::new(Cause::Postponed(Fault::NotReady)).after(delay));
        if let Some(retry) = breakers.guard(job).postpone_probe(None).or(postponed) {
            return Err(retry);
        }
        let route = Arc::clone(&job.route);
        route
            .dead_letter(&mut self.conn, &job.message(), invalid, &text)
            .await
    }

    /// Leaves the message in an unrouted row to the consumers that take it. Returns `false` if there are none.
    async fn leave_to_others(&mut self, job: &Job<Db>, invalid: &Invalid) -> Result<bool, Retry> {
        let unrouted = job
            .row()
            .filter(|row| matches!(row.kind, RowKind::Unrouted(..)));
        let (Some(row), Invalid::NoHandler(_) | Invalid::UnreadableType(_)) = (unrouted, invalid)
        else {
            return Ok(false);
        };
        let type_name = job.received.envelope().type_name();
        let takers = job
            .route
            .subscribers_of(type_name.as_deref())
            .map(|it| it.handler.spec.consumer)
            .collect();
        route_row(&mut self.conn, row, &takers).await
    }
}

/// A delivery or a row whose last job has ended. Settling consumes its origin, so each is settled once.
type Closed<Db> = (Arc<Route<Db>>, Origin, Settlement);

/// Acks and removes jobs whose outcomes are durable.
async fn ack<Db: InboxDatabase>(cx: &Context<Db>, jobs: &mut Vec<Job<Db>>) {
    let closed = jobs.drain(..).filter_map(|job| {
        let settlement = job.finish();
        let (origin, settlement) = job.receipt.close(settlement)?;
        if !settlement.is_release() {
            let id = job.received.envelope().id.as_deref().unwrap_or_default();
            cx.hook.reach(FailPoint::BeforeAck, id);
        }
        Some((job.route, origin, settlement))
    });
    let closed = closed.collect();
    send_all(closed).await;
}

/// Ends the jobs that a shutdown finds unstarted. Returns how many of them were nacked.
pub(crate) async fn give_back<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    mut jobs: Vec<Job<Db>>,
) -> usize {
    let requests =
        Vec::from_iter(jobs.extract_if(.., |it| matches!(it.origin(), Origin::Sender(_))));
    let (cx, nacked) = (&dispatcher.cx, nack(jobs, None).await);
    // That task has stopped, and its connection does not wait for the handlers that are still running.
    let mut settler = Settler::new(dispatcher, SessionPurpose::Storing);
    let mut refused = Vec::new();
    for mut job in requests {
        let has_given_up =
            !refused.is_empty() && (cx.abort.is_cancelled() || cx.monitor.database().is_down());
        let turn = cx.write_permit().await;
        let is_parked =
            !has_given_up && park_request(dispatcher, &mut settler.conn, &mut job).await;
        settler.conn.release();
        drop(turn);
        match is_parked {
            true => settler.settle([Taken::new(job)]).await,
            false => refused.push(job),
        }
    }
    nacked + nack(refused, None).await
}

/// Asks the sources to deliver these messages again. Returns the number of jobs.
async fn nack<Db: InboxDatabase>(jobs: Vec<Job<Db>>, delay: Option<Duration>) -> usize {
    let count = jobs.len();
    let closed = jobs.into_iter().filter_map(|job| {
        let delay = delay.map(|time| job.delay(time));
        let error = job.progress.last_error;
        let (origin, settlement) = job.receipt.close(Settlement::Release { delay, error })?;
        Some((job.route, origin, settlement))
    });
    let closed = closed.collect();
    send_all(closed).await;
    count
}

/// Nacks deliveries that have no jobs yet.
pub(super) async fn nack_unrouted<Db: InboxDatabase>(
    route: &Arc<Route<Db>>,
    receipts: impl IntoIterator<Item = Receipt>,
) {
    let live = receipts.into_iter().filter(|it| !it.origin.is_revoked());
    let closed = live.map(|it| (Arc::clone(route), it.origin, Settlement::UNTRIED));
    let closed = closed.collect();
    send_all(closed).await;
}

/// Acks a message of an ignored type. That needs neither a worker nor the database.
pub(super) async fn ack_ignored<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    route: Arc<Route<Db>>,
    origin: Origin,
    received: Received,
) {
    let id = received.envelope().id.as_deref().unwrap_or_default();
    cx.hook.reach(FailPoint::BeforeAck, id);
    send_all(SmallVec::inline([(route, origin, Settlement::Finish)])).await;
}

/// Ends the leases of rows, and makes one call for each run of deliveries from the same assignment.
async fn send_all<Db: InboxDatabase>(closed: SmallVec<Closed<Db>, 1>) {
    let deliveries = closed
        .into_iter()
        .filter_map(|(route, origin, settlement)| {
            let (delivery, disposition) = origin.settle(settlement)?;
            Some((route, delivery, disposition))
        });
    let mut deliveries = deliveries.peekable();
    while let Some((route, first, disposition)) = deliveries.next() {
        let settle = &first.settle;
        let mut dispositions = vec![(first.token, disposition)];
        // Their prefetch slots stay taken until the broker responds.
        let mut slots = Vec::new();
        while let Some((_, next, disposition)) =
            deliveries.next_if(|(_, next, _)| Arc::ptr_eq(&next.settle, settle))
        {
            dispositions.push((next.token, disposition));
            slots.push(next.slot);
        }
        send(&route.source, &**settle, dispositions).await;
    }
}

/// Sends acks and nacks. Losing one is harmless: the message is delivered again, and its claim decides.
async fn send(source: &str, settle: &dyn Settle, dispositions: Vec<(SettleToken, Disposition)>) {
    let sent = dispositions.len();
    let settling = AssertUnwindSafe(settle.settle(dispositions)).catch_unwind();
    let results = match tokio::time::timeout(SETTLE_LIMIT, settling).await {
        Ok(Ok(results)) => results,
        _ => Vec::new(),
    };
    for result in &results {
        match result {
            Ok(()) => tracing::trace!(source, "settled"),
            Err(error) => log_limited!(
                warn,
                source,
                source,
                error = FailureText::of_error(error).masked(),
                "a delivery was not settled; it will be redelivered"
            ),
        }
    }
    if results.len() < sent {
        log_limited!(
            warn,
            source,
            source,
            deliveries = sent - results.len(),
            "the broker did not confirm an ack or nack; the messages may be redelivered"
        );
    }
}
