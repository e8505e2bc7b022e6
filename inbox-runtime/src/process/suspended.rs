//! A handler with steps, before it has its transaction. It runs only while its worker polls it.
//!
//! The handler sends requests to the worker, which does all database writes for its steps.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__internal::{
    CallError, HandlerFuture, StepLimit, StepRequest, StepResult, StepStart, TxGuard, lend_tx,
    with_middleware, worker_steps,
};
use inbox_core::extract::{IdempotencyKey, Incoming};
use inbox_core::handler::StepsTx;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot};

use super::call::{Interrupted, Returned, Unhandled, caught, interpret, supervise, throttle_of};
use super::failure::Failure;
use super::handler::Registered;
use super::limit_keys::LimitKeys;
use crate::context::Context;
use crate::db::{InboxDatabase, Session};

const KEPT: &str = "the handler kept its transaction after returning, for example in a task or in shared state; \
    nothing was committed";

pub(super) struct Suspended<Db: InboxDatabase> {
    state: State<Db>,
    requests: mpsc::UnboundedReceiver<StepRequest<Db>>,
    /// The rest of the handler's timeout. The time that the worker spends on its requests does not count.
    pub(super) time_left: Duration,
    /// The end of the waits for rate limits that have been added to `time_left`.
    excused_until: Instant,
    /// The steps that had begun, and had no result, when the handler ended without asking for its transaction.
    pub(super) unfinished_steps: Vec<String>,
    pub(super) limit_keys: LimitKeys,
}

enum State<Db: InboxDatabase> {
    Running(HandlerFuture<'static>),
    WaitsForTx(HandlerFuture<'static>, oneshot::Sender<StepsTx<Db>>),
    Ended(Result<Returned, Interrupted>),
    Failed(Failure),
}

/// A request from the handler to its worker.
pub(super) enum Request {
    Start(String, Option<StepLimit>, oneshot::Sender<StepStart>),
    Stop(String),
    Store(String, StepResult, oneshot::Sender<StepResult>),
    /// The deadline passed while the handler was still running.
    Time,
}

impl<Db: InboxDatabase> Suspended<Db> {
    pub(super) async fn new(
        cx: &Context<Db>,
        handler: &Registered<Db>,
        message: Incoming<'_>,
    ) -> Box<Self> {
        let (steps, requests) = worker_steps(IdempotencyKey::from(&message));
        let time_left = handler.spec.timeout;
        let decoding =
            async { State::Running(handler.function.call_with_steps(&[message], steps)) };
        let state = supervise(cx, time_left, decoding).await;
        let state = state.unwrap_or_else(|why| State::Ended(Err(why)));
        Box::new(Self {
            state,
            requests,
            time_left,
            excused_until: Instant::now(),
            unfinished_steps: Vec::new(),
            limit_keys: LimitKeys::default(),
        })
    }

    /// Runs the handler until its next request or `until`. Returns `None` if it has ended or waits for its transaction.
    pub(super) async fn run(&mut self, cx: &Context<Db>, until: Instant) -> Option<Request> {
        loop {
            let State::Running(running) = &mut self.state else {
                // With concurrent steps, one may have returned just before another ended the handler.
                match self.requests.try_recv().ok()? {
                    StepRequest::Store(name, result, reply) => {
                        return Some(Request::Store(name, result, reply));
                    }
                    StepRequest::CallFailed(limit) => self.limit_keys.record(&limit, true),
                    _ => {}
                }
                continue;
            };
            let began = Instant::now();
            let next = supervise(cx, self.time_left, async {
                tokio::select! {
                    biased;
                    Some(request) = self.requests.recv() => Ok(Some(request)),
                    returned = running => Err(returned),
                    () = tokio::time::sleep_until(until.into()) => Ok(None),
                }
            });
            let next = next.await;
            self.time_left = self.time_left.saturating_sub(began.elapsed());
            match next {
                Ok(Ok(None)) => return Some(Request::Time),
                Ok(Ok(Some(StepRequest::Start(name, limit, reply)))) => {
                    limit
                        .iter()
                        .for_each(|it| self.limit_keys.record(it, false));
                    return Some(Request::Start(name, limit, reply));
                }
                Ok(Ok(Some(StepRequest::CallFailed(limit)))) => {
                    self.limit_keys.record(&limit, true)
                }
                Ok(Ok(Some(StepRequest::Stop(name)))) => return Some(Request::Stop(name)),
                Ok(Ok(Some(StepRequest::Store(name, result, reply)))) => {
                    return Some(Request::Store(name, result, reply));
                }
                Ok(Ok(Some(StepRequest::Begin(reply)))) => self.wait_for_tx(reply),
                Ok(Ok(Some(StepRequest::Fail(problem)))) => self.fail(Failure::bug(problem)),
                Ok(Err(returned)) => self.state = State::Ended(Ok(returned)),
                Err(why) => self.state = State::Ended(Err(why)),
            }
        }
    }

    /// Does the worker's `work` for one request, and keeps the handler's other steps running meanwhile. They would
    /// otherwise miss their permits.
    pub(super) async fn alongside<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let State::Running(running) = &mut self.state {
            let ended = tokio::select! {
                biased;
                ended = caught(running) => ended,
                output = &mut work => return output,
            };
            self.state = State::Ended(ended);
        }
        work.await
    }

    /// Keeps the time until `end` from counting toward the handler's timeout.
    pub(super) fn excuse_until(&mut self, end: Instant) {
        let start = self.excused_until.max(Instant::now());
        self.time_left = self
            .time_left
            .saturating_add(end.saturating_duration_since(start));
        self.excused_until = self.excused_until.max(end);
    }

    /// Returns the rate limit that the handler's error throttles, and for how long.
    pub(super) fn throttle(&self, cx: &Context<Db>) -> Option<(&'static str, Duration)> {
        match &self.state {
            State::Ended(Ok(Err(CallError::Handler(error)))) => throttle_of(cx, error),
            _ => None,
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self.state, State::Running(_))
    }

    /// Drops the handler.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.state = State::Failed(failure);
    }

    pub(super) const fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended(_))
    }

    pub(super) const fn is_aborted(&self) -> bool {
        matches!(self.state, State::Ended(Err(Interrupted::Aborted)))
    }

    fn wait_for_tx(&mut self, reply: oneshot::Sender<StepsTx<Db>>) {
        let placeholder = State::Ended(Err(Interrupted::Aborted));
        if let State::Running(running) = std::mem::replace(&mut self.state, placeholder) {
            self.state = State::WaitsForTx(running, reply);
        }
    }

    /// Runs the middleware, and inside it the rest of the handler. The outer error means that it kept its transaction.
    pub(super) async fn finish(
        self,
        cx: &Context<Db>,
        handler: &Registered<Db>,
        message: Incoming<'_>,
        session: Session<Db>,
    ) -> Result<(Session<Db>, Result<(), Unhandled>), Failure> {
        let (running, reply): (HandlerFuture<'static>, _) = match self.state {
            State::WaitsForTx(running, reply) => (running, Some(reply)),
            // Middleware also runs for a handler that needed no transaction.
            State::Ended(Ok(returned)) => (Box::pin(ready(returned)), None),
            State::Ended(Err(why)) => {
                let called = interpret(cx, Err(why), &session, 1);
                return Ok((session, called));
            }
            State::Running(_) => return Ok((session, Err(Unhandled::TimedOut))),
            State::Failed(failure) => return Ok((session, Err(Unhandled::Failed(failure)))),
        };
        let lent = Arc::new(Mutex::new(session));
        let borrow = &|| match Arc::clone(&lent).try_lock_owned() {
            Ok(session) => Ok(OwnedMutexGuard::map(session, Session::tx)),
            Err(_) => Err(CallError::Handler(KEPT.into())),
        };
        let resuming = async {
            let _call = lent.lock().await.start_call();
            let (middleware, tx) = (&handler.hooks.middleware, Box::new(borrow()?));
            with_middleware(middleware, &[message], false, tx, |tx| async move {
                // The handler's guard must be `'static`, so it replaces the middleware's for a while.
                drop(tx);
                if let Some(reply) = reply {
                    let _ = reply.send(lend_tx(borrow()?));
                }
                running.await?;
                Ok(Box::new(borrow()?) as TxGuard<'_, Db>)
            })
            .await
        };
        let ended = supervise(cx, self.time_left, resuming).await;
        let session = Arc::into_inner(lent)
            .ok_or_else(|| Failure::bug(KEPT))?
            .into_inner();
        let called = interpret(cx, ended, &session, 1);
        Ok((session, called))
    }
}
