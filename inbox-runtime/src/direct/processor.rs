//! Routes the message of a direct call, and makes passes for each of its consumers.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::iter::once;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use inbox_core::__internal::HandlerSpec;
use inbox_core::__private::ProcessOne;
use inbox_core::Envelope;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;
use tracing::instrument::WithSubscriber as _;

use super::outcome::{Outcome, ProcessError};
use super::request::ProcessRequest;
use super::wrapper::{self, Only};
use crate::backoff;
use crate::context::{Context, SessionPurpose};
use crate::db::{Content, FailureText, InboxDatabase, Received};
use crate::dispatch::{Dispatcher, Identity};
use crate::origin::Origin;
use crate::process::{
    self, Cause, Connection, Fault, Finished, Group, Invalid, MessageProgress, NoLookahead,
    Registered, Retry,
};
use crate::routing::{Route, Target, Targets};
use crate::settings::DIRECT;
use crate::wording::list;

/// The maximum number of passes that ask for an immediate repeat, within one call.
const MAX_REPEATS: u32 = 3;

/// The number of unfinished messages whose progress is kept between calls.
const MAX_UNFINISHED: usize = 4096;

/// A handle for calling [`Inbox::process`](crate::Inbox::process) from other tasks, even while the inbox runs.
///
/// It is cheap to clone. Created by [`Inbox::processor`](crate::Inbox::processor).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Envelope, Inbox, InboxDatabase, ProcessRequest};
/// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>, envelope: Envelope) {
/// let processor = inbox.processor();
/// let outcome = processor.process(ProcessRequest::new(envelope)).await;
/// # }
/// ```
///
#[doc = include_str!("../../docs/guide-links.md")]
#[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../docs/reference/own-consumer-loop.md"))]
pub struct Processor<Db: InboxDatabase>(Arc<Shared<Db>>);

struct Shared<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    dispatcher: Arc<Dispatcher<Db>>,
    sources: Vec<Route<Db>>,
    handlers: Vec<Arc<Registered<Db>>>,
    calls: TaskTracker,
    in_flight: InFlight,
    /// The failures that the database has not recorded, kept for the message's next call.
    unfinished: Mutex<HashMap<Identity, MessageProgress>>,
}

impl<Db: InboxDatabase> Processor<Db> {
    pub(crate) fn new(
        dispatcher: Arc<Dispatcher<Db>>,
        routes: &[Route<Db>],
        handlers: Vec<Arc<Registered<Db>>>,
    ) -> Self {
        Self(Arc::new(Shared {
            cx: Arc::clone(&dispatcher.cx),
            dispatcher,
            sources: routes.to_vec(),
            handlers,
            calls: TaskTracker::new(),
            in_flight: InFlight::default(),
            unfinished: Mutex::default(),
        }))
    }

    /// Processes one message. See [`Inbox::process`](crate::Inbox::process).
    ///
    /// # Errors
    ///
    /// Returns a [`ProcessError`] if the message matches a handler in stored mode, or if `request` names an unusable
    /// source or omits a required one.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the future is dropped, the work continues in a separate task.
    pub async fn process(
        &self,
        request: impl Into<ProcessRequest>,
    ) -> Result<Outcome, ProcessError> {
        self.process_boxed(request.into()).await
    }

    #[inline(never)] // See `precompiled`.
    pub(crate) fn process_boxed(
        &self,
        request: ProcessRequest,
    ) -> BoxFuture<'static, Result<Outcome, ProcessError>> {
        let shared = Arc::clone(&self.0);
        let call = async move { shared.process(request).await };
        // Spawned, so that dropping the caller's future cannot interrupt BEGIN or COMMIT.
        let task = self
            .0
            .calls
            .spawn(call.in_current_span().with_current_subscriber());
        Box::pin(async {
            let unfinished = Ok(Outcome::Retry(backoff::temporary(1)));
            task.await.unwrap_or(unfinished)
        })
    }

    /// Returns the routes that a request can name.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &Route<Db>> {
        self.0.sources.iter()
    }

    /// Waits until no call is running.
    pub(crate) async fn calls_ended(&self) {
        self.0.calls.close();
        self.0.calls.wait().await;
    }
}

impl<Db: InboxDatabase> ProcessOne for Processor<Db> {
    type Request = ProcessRequest;
    type Processing = BoxFuture<'static, Result<Outcome, ProcessError>>;

    fn process_one<Named: 'static>(&self, mut request: ProcessRequest) -> Self::Processing {
        request.only = Some(Only::of::<Named>());
        let processor = self.clone();
        Box::pin(async move { processor.process(request).await })
    }
}

impl<Db: InboxDatabase> Shared<Db> {
    async fn process(&self, request: ProcessRequest) -> Result<Outcome, ProcessError> {
        let route = self.route(request.source.as_deref())?;
        let only = request.only.map(|only| only.find(&self.handlers, route));
        let only = only.transpose()?;
        let mut received = Received::new(request.envelope);
        let targets = match route.format.apply(&self.cx, &mut received).await {
            Ok(()) => Self::targets(route, received.envelope(), only)?,
            Err(error) => match error.postpone(&self.cx, &route.source, None) {
                Some(delay) => return Ok(Outcome::Retry(delay)),
                None if only.is_some() => {
                    let reason = error.text().to_owned();
                    return Err(ProcessError::Untransformed { reason });
                }
                None => SmallVec::inline([Target::unrouted(Invalid::Untransformed(error))]),
            },
        };
        let mut call = Call {
            dispatcher: &self.dispatcher,
            conn: Connection::new(&self.cx, SessionPurpose::Direct),
            route,
            content: received.content(),
            origin: Origin::Call {
                is_redelivered: request.is_redelivered,
            },
        };
        let mut outcome = Outcome::Ignored;
        for target in &targets {
            outcome = outcome.max(self.run(&mut call, target).await);
        }
        let limit = self.cx.settings.commit_timeout;
        if !matches!(outcome, Outcome::Retry(_)) && !call.conn.is_replicated(limit).await {
            outcome = Outcome::Retry(backoff::temporary(1));
        }
        Ok(outcome)
    }

    /// Runs one consumer's part of a message, with the progress of its earlier calls.
    async fn run(&self, call: &mut Call<'_, Db>, target: &Target<Db>) -> Outcome {
        let Target::Handler { subscriber, id, .. } = target else {
            return call.run(target, &mut MessageProgress::default()).await;
        };
        let identity = (subscriber.handler.consumer.clone(), id.clone());
        let _in_flight = self.in_flight.enter(identity.clone()).await;
        let mut progress = self.unfinished.lock().remove(&identity).unwrap_or_default();
        let (ages, now) = (&subscriber.handler.counters.ages, Instant::now());
        progress.tracked = Some(ages.track(Some(id), None, now, now, false));
        let outcome = call.run(target, &mut progress).await;
        progress.tracked = None;
        match outcome {
            Outcome::Processed => self.dispatcher.breakers.record_direct(subscriber),
            Outcome::Retry(_) if progress.has_unwritten_state() || progress.uncounted_tries > 0 => {
                let mut unfinished = self.unfinished.lock();
                if unfinished.len() >= MAX_UNFINISHED {
                    unfinished.retain(|_, progress| progress.has_unwritten_state());
                }
                unfinished.insert(identity, progress);
            }
            _ => {}
        }
        outcome
    }

    fn route(&self, source: Option<&str>) -> Result<&Route<Db>, ProcessError> {
        let name = source.unwrap_or(DIRECT);
        let found = self.sources.iter().find(|route| route.source == name);
        found.ok_or_else(|| {
            let known = list(self.sources.iter().map(|route| route.source.as_str()));
            match source.map(str::to_owned) {
                Some(name) => ProcessError::UnknownSource { name, known },
                None => ProcessError::SourceRequired { known },
            }
        })
    }

    /// Routes a message to the handlers that take it, or to `only` one of them.
    fn targets(
        route: &Route<Db>,
        envelope: &Envelope,
        only: Option<&HandlerSpec>,
    ) -> Result<Targets<Db>, ProcessError> {
        let type_name = envelope.type_name();
        if let Some(only) = only {
            wrapper::check_type(only, type_name.as_deref())?;
        }
        let mut subscribers = Vec::new();
        for subscriber in route.subscribers_of(type_name.as_deref()) {
            let spec = &subscriber.handler.spec;
            if only.is_some_and(|only| only.companion != spec.companion) {
                continue;
            }
            if spec.is_stored() {
                return Err(ProcessError::StoredHandler { handler: spec.name });
            }
            subscribers.push(subscriber);
        }
        if subscribers.is_empty() {
            return Ok(route.without_handler(envelope, true).into_iter().collect());
        }
        let target = |it| route.target_of_delivery(envelope, type_name.as_deref(), it);
        Ok(subscribers.into_iter().map(target).collect())
    }
}

/// Lets one call at a time work on a message. Concurrent redeliveries would mistake each other's starts for crashes.
#[derive(Default)]
struct InFlight(Mutex<HashMap<Identity, CancellationToken>>);

struct InFlightGuard<'a>(&'a InFlight, Identity);

impl InFlight {
    /// Waits until no other call has this message.
    async fn enter(&self, identity: Identity) -> InFlightGuard<'_> {
        loop {
            let other_call = match self.0.lock().entry(identity.clone()) {
                Entry::Occupied(other) => other.get().clone(),
                Entry::Vacant(free) => {
                    free.insert(CancellationToken::new());
                    return InFlightGuard(self, identity);
                }
            };
            other_call.cancelled().await;
        }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if let Some(ended) = self.0.0.lock().remove(&self.1) {
            ended.cancel();
        }
    }
}

struct Call<'a, Db: InboxDatabase> {
    dispatcher: &'a Dispatcher<Db>,
    conn: Connection<'a, Db>,
    route: &'a Route<Db>,
    content: Content<'a>,
    origin: Origin,
}

impl<Db: InboxDatabase> Call<'_, Db> {
    /// Makes passes for one consumer until the message is finished or has to wait.
    async fn run(&mut self, target: &Target<Db>, progress: &mut MessageProgress) -> Outcome {
        let handler = target.handler();
        let mut repeats = 0;
        loop {
            if let Err(why) = self.dispatcher.refresh_controls().await {
                return Outcome::Retry(progress.next_delay(why));
            }
            if handler.is_some_and(|handler| self.dispatcher.is_paused(handler.spec.consumer)) {
                return Outcome::Retry(self.conn.cx.settings.poll_interval);
            }
            let why = match self.pass(target, progress).await {
                Ok(Finished::Processed) => return Outcome::Processed,
                Ok(Finished::Duplicate) => return Outcome::Duplicate,
                Ok(Finished::DeadLetter(_) | Finished::Discarded) => {
                    return match target {
                        Target::Unidentified(_, why) | Target::Unrouted(why)
                            if !matches!(**why, Invalid::Untransformed(_)) =>
                        {
                            Outcome::Unroutable(self.explain(handler, why).as_str().to_owned())
                        }
                        _ => Outcome::DeadLettered,
                    };
                }
                // A copy is waiting in the database. It has not finished, so the caller cannot rely on it.
                Ok(Finished::Parked | Finished::Stored) => Retry::IN_PROGRESS_ELSEWHERE,
                Err(why) => why,
            };
            let delay = progress.next_delay(why);
            match why.cause {
                // The retry policy limits these.
                Cause::Fault(Fault::Conflict) => _ = self.conn.cx.sleep(delay).await,
                Cause::Regroup(_) if repeats < MAX_REPEATS => repeats += 1,
                _ => return Outcome::Retry(delay),
            }
        }
    }

    fn explain(&self, handler: Option<&Registered<Db>>, invalid: &Invalid) -> FailureText {
        let spec = handler.map(|handler| &handler.spec);
        self.route.explain(self.content.envelope, spec, invalid)
    }

    async fn pass(
        &mut self,
        target: &Target<Db>,
        progress: &mut MessageProgress,
    ) -> process::Outcome {
        let (route, content, handler) = (self.route, self.content, target.handler());
        let mut message = route.message(content, &self.origin, handler, progress);
        let outcome = match target {
            Target::Handler {
                subscriber,
                id,
                created_at,
            } => {
                let handler = &subscriber.handler;
                message.created_at = *created_at;
                let may_start = &|| !self.dispatcher.is_paused(handler.spec.consumer);
                let group = Group::new(handler, once((message, id)), false, None, may_start);
                process::process(&mut self.conn, group, &mut NoLookahead, &|_| None).await[0]
            }
            // Only a source with a queue has other builds.
            Target::Absent(_) => Err(Retry::REQUEUE),
            Target::Unidentified(_, why) | Target::Unrouted(why) => {
                let text = self.explain(handler, why);
                route
                    .dead_letter(&mut self.conn, &message, why, &text)
                    .await
            }
        };
        self.conn.release();
        route
            .message(content, &self.origin, handler, progress)
            .report(target.id(), outcome);
        outcome
    }
}

impl<Db: InboxDatabase> Clone for Processor<Db> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<Db: InboxDatabase> fmt::Debug for Processor<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Processor")
            .field("calls", &self.0.calls.len())
            .finish_non_exhaustive()
    }
}
