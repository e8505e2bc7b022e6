//! Turns a source's deliveries into jobs, in the order of their arrival. It applies the source's format, and submits
//! one job for each [`Target`].
//!
//! Transforms run concurrently in a separate task, so that they delay neither polling nor the renewal of leases.
//!
//! Leased rows pass through here too. A row records that it needs a transform, so a process without one releases it
//! instead of running a handler. A message whose transform failed has no handler, and is dead-lettered or parked like
//! any other such message, unless parking would break the order of a key.

use std::collections::VecDeque;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use inbox_core::Envelope;
use smallvec::SmallVec;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::dispatcher::Dispatcher;
use super::job::Job;
use super::receipt::Receipt;
use super::settle::{ack_ignored, nack_unrouted};
use crate::db::{InboxDatabase, Received};
use crate::origin::Origin;
use crate::process::{Invalid, TransformError};
use crate::routing::{Route, Target, Targets};
use crate::task::{spawn, timeout};

type Arrival = (Received, Receipt);

/// Dropping it nacks the deliveries that are not transformed yet.
pub(crate) struct Intake<Db: InboxDatabase> {
    dispatcher: Arc<Dispatcher<Db>>,
    route: Arc<Route<Db>>,
    /// `None` without a transform. It is bounded by the prefetch or the lease windows.
    to_transform: Option<UnboundedSender<Arrival>>,
}

impl<Db: InboxDatabase> Intake<Db> {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher<Db>>, route: Arc<Route<Db>>) -> Self {
        let to_transform = route.format.has_transform().then(|| {
            let (sender, arrivals) = unbounded_channel();
            // The shutdown waits for this task's deliveries.
            spawn(run(Arc::clone(dispatcher), Arc::clone(&route), arrivals));
            sender
        });
        Self {
            dispatcher: Arc::clone(dispatcher),
            route,
            to_transform,
        }
    }

    pub(crate) fn accept(&self, mut received: Received, origin: Origin) {
        let receipt = Receipt::new(origin);
        if let Some(task) = &self.to_transform {
            received.needs_transform = true;
            if has_order(&receipt.origin) {
                drop(task.send((received, receipt)));
            } else {
                spawn(transform_alone(
                    Arc::clone(&self.dispatcher),
                    Arc::clone(&self.route),
                    received,
                    receipt,
                ));
            }
        } else {
            let formatted = self.route.format.apply_places(&mut received);
            enqueue(&self.dispatcher, &self.route, received, receipt, formatted);
        }
    }

    /// Accepts a row whose headers are corrupted, which can only be dead-lettered.
    pub(crate) fn accept_unreadable(&self, received: Received, origin: Origin, problem: String) {
        let receipt = Receipt::new(origin);
        let targets = SmallVec::inline([Target::unrouted(Invalid::UnreadableRow(problem))]);
        submit(&self.dispatcher, &self.route, received, receipt, targets);
    }
}

/// Routes a delivery after its format was applied.
fn enqueue<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    route: &Arc<Route<Db>>,
    received: Received,
    receipt: Receipt,
    formatted: Result<(), TransformError>,
) {
    let targets = match formatted {
        Ok(()) => route.targets(&received, receipt.origin.row()),
        Err(error) => SmallVec::inline([Target::unrouted(Invalid::Untransformed(error))]),
    };
    if targets.is_empty() {
        let (cx, route) = (Arc::clone(&dispatcher.cx), Arc::clone(route));
        // The prefetch bounds these tasks, and the shutdown waits for their deliveries.
        spawn(ack_ignored(cx, route, receipt.origin, received));
    } else {
        submit(dispatcher, route, received, receipt, targets);
    }
}

fn submit<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    route: &Arc<Route<Db>>,
    received: Received,
    mut receipt: Receipt,
    targets: Targets<Db>,
) {
    receipt.unfinished_jobs = targets.len().into();
    // The last job gets the original. Only jobs may share the receipt, because the last of them settles it.
    let copies = repeat_n((received, Arc::new(receipt)), targets.len());
    for ((received, receipt), target) in copies.zip(targets) {
        dispatcher.submit(Job::new(received, Arc::clone(route), receipt, target));
    }
}

/// Returns `true` for a broker's delivery, and for a replayed one that has yet to be identified.
fn has_order(origin: &Origin) -> bool {
    let unidentified = origin.row().and_then(|row| row.kind.unidentified());
    matches!(origin, Origin::Broker(_)) || unidentified.is_some_and(|it| it.dead_letter().is_some())
}

/// Transforms a request or a due row, which need not wait for a slow transform of another.
async fn transform_alone<Db: InboxDatabase>(
    dispatcher: Arc<Dispatcher<Db>>,
    route: Arc<Route<Db>>,
    mut received: Received,
    receipt: Receipt,
) {
    let cx = &*dispatcher.cx;
    match cx
        .unless_stopped(route.format.apply(cx, &mut received))
        .await
    {
        Some(formatted) => enqueue(&dispatcher, &route, received, receipt, formatted),
        // The shutdown parks it.
        None if matches!(receipt.origin, Origin::Sender(_)) => {
            let why = TransformError::not_now("the inbox has stopped");
            enqueue(&dispatcher, &route, received, receipt, Err(why));
        }
        None => nack_unrouted(&route, [receipt]).await,
    }
}

async fn run<Db: InboxDatabase>(
    dispatcher: Arc<Dispatcher<Db>>,
    route: Arc<Route<Db>>,
    mut arrivals: UnboundedReceiver<Arrival>,
) {
    let mut waiting = VecDeque::new();
    let transforming = transform(&dispatcher, &route, &mut arrivals, &mut waiting);
    dispatcher.cx.unless_stopped(transforming).await;
    nack_unrouted(&route, waiting.into_iter().map(|(_, receipt)| receipt)).await;
    while let Some((_, receipt)) = arrivals.recv().await {
        nack_unrouted(&route, [receipt]).await;
    }
}

/// Runs until the intake is dropped. `waiting` has one delivery for each running transform, in the same order.
async fn transform<Db: InboxDatabase>(
    dispatcher: &Arc<Dispatcher<Db>>,
    route: &Arc<Route<Db>>,
    arrivals: &mut UnboundedReceiver<Arrival>,
    waiting: &mut VecDeque<Arrival>,
) {
    let cx = &*dispatcher.cx;
    // An operator's release ends the delay of a delivery that has been held since before it.
    let start = |original: Envelope, hold: Option<(Instant, Duration)>| async move {
        if let Some((since, delay)) = hold {
            let mut releases = route.released_at.subscribe();
            drop(timeout(delay, releases.wait_for(|at| *at > Some(since))).await);
        }
        route.format.run_transform(cx, original).await
    };
    let mut running = FuturesOrdered::new();
    // When the first delivery began to hold up the others, its last delay, and its alert.
    let mut held = None;
    loop {
        let mut result = tokio::select! {
            biased;
            arrival = arrivals.recv() => {
                let Some(arrival) = arrival else { return };
                running.push_back(start(arrival.0.original.clone(), None));
                waiting.push_back(arrival);
                continue;
            }
            Some(result) = running.next() => result,
        };
        let Some((mut received, receipt)) = waiting.pop_front() else {
            return;
        };
        let held_before = held.take();
        if let Err(error @ TransformError::NotNow { .. }) = &result
            && let Some(limit) = hold_limit(route, &receipt)
        {
            let (since, delay) = match held_before {
                // This result may date from an outage that is over.
                None => (Instant::now(), Some(Duration::ZERO)),
                Some((since, waited, _)) => {
                    (since, error.postpone(cx, &route.source, Some(waited)))
                }
            };
            let is_released = *route.released_at.borrow() > Some(since);
            if !is_released
                && let (Some(delay), Some(left)) = (delay, limit.checked_sub(since.elapsed()))
            {
                held = Some((since, delay, route.unrouted.hold_source()));
                running.push_front(start(
                    received.original.clone(),
                    Some((since, delay.min(left))),
                ));
                waiting.push_front((received, receipt));
                continue;
            }
            let how_long = match is_released {
                true => "until an operator released its source".to_owned(),
                false => format!("for its `max_hold` of {limit:?}"),
            };
            result = Err(TransformError::Never(format!(
                "the transform kept failing {how_long}: {}",
                error.text()
            )));
        }
        let formatted = result.map(|envelope| received.formatted = Some(envelope));
        enqueue(dispatcher, route, received, receipt, formatted);
    }
}

/// Returns how long a delivery that cannot be transformed yet holds up its source, or `None` if it makes way.
///
/// A key keeps its order through failures, and without the transform the message's key is unknown. A leased row already
/// has its place.
fn hold_limit<Db: InboxDatabase>(route: &Route<Db>, receipt: &Receipt) -> Option<Duration> {
    let is_ordered = route.ordered_handlers().next().is_some();
    let holds = is_ordered && receipt.origin.row().is_none() && !receipt.origin.is_revoked();
    route.format.max_hold.filter(|_| holds)
}
