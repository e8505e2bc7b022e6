//! Runs a handler's external calls before its claim. No session is held during a call.
//!
//! Each step is leased, then called, and then its result is committed. After a crash before that commit, the lease
//! expires and the call is repeated with the same idempotency key. The handler's return value is evaluated after the
//! claim, as for any other handler.

mod limited;
mod requests;

use std::collections::BTreeSet;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_core::__internal::{StepResult, StepStart};

pub(super) use self::requests::is_new;
use super::connection::Connection;
use super::failure::{Abort, Failure};
use super::group::Group;
use super::message::Message;
use super::outcome::{Cause, Fault, Retry};
use super::rate_limit::{self, Waits};
use super::report::{infrastructure, statement};
use super::suspended::{Request, Suspended};
use super::taken_id::TakenBy;
use crate::backoff;
use crate::context::WriteFailed;
use crate::db::{
    ClaimKey, Difference, FailureText, InboxDatabase, Session, StepKey, StepLease, StepState,
    StepWrite,
};
use crate::observe::FailPoint;

/// How many times storing a result may fail while the database accepts connections and writes.
const MAX_STORE_FAILURES: u32 = 3;

/// Runs the handler until it asks for its transaction or returns.
pub(super) async fn run_steps<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<Box<Suspended<Db>>, Abort<Db>> {
    let cx = conn.cx;
    conn.release();
    let (handler, member) = group.first();
    let mut suspended = Suspended::new(cx, handler, member.incoming(cx, handler)).await;
    let consumer = handler.spec.consumer;
    let waits = Waits::new(consumer, handler.workers, &member.message, conn.is_direct());
    let mut calls = Calls {
        conn,
        message: &member.message,
        key: member.key(handler),
        lease: StepLease::new(cx.settings.lease),
        leased: BTreeSet::new(),
        stopped: BTreeSet::new(),
        consumer,
        waits,
    };
    let served = calls.serve(&mut suspended).await;
    // A handler that goes on to its transaction has dealt with a step's error, which does not explain a later one.
    if suspended.has_ended() {
        suspended.unfinished_steps = calls.leased.iter().cloned().collect();
    }
    // Other calls would go on while the handler's error waits for its transaction.
    if let Some((limit, time)) = suspended.throttle(cx) {
        let key = suspended.limit_keys.of(limit);
        rate_limit::throttle(calls.conn, (consumer, calls.key), (limit, key), time).await;
    }
    // If this fails, the next attempt waits until the lease expires.
    let _ = calls.release().await;
    conn.release();
    member.message.progress.limit_keys = std::mem::take(&mut suspended.limit_keys);
    if suspended.is_aborted() {
        tracing::warn!(
            handler = handler.spec.name,
            "the shutdown aborted the handler during its steps"
        );
        conn.aborted += 1;
        return Err(Retry::ABORTED.into());
    }
    let Some((limit, delay)) = served? else {
        return Ok(suspended);
    };
    let reason = FailureText::new(format_args!("a step waits for the rate limit `{limit}`"));
    member.message.progress.last_error = Some(reason);
    Err(Retry::new(Cause::Postponed(Fault::NotReady))
        .after(delay)
        .into())
}

struct Calls<'w, 'cx, Db: InboxDatabase> {
    conn: &'w mut Connection<'cx, Db>,
    message: &'w Message<'w>,
    key: ClaimKey<'w>,
    lease: StepLease,
    /// The names of the leased steps.
    leased: BTreeSet<String>,
    /// Those of them that are not running: their call has failed or was dropped, or they wait for another permit.
    stopped: BTreeSet<String>,
    consumer: &'static str,
    waits: Waits,
}

impl<'cx, Db: InboxDatabase> Calls<'_, 'cx, Db> {
    /// Serves the handler's requests. If it must wait for a rate limit in the database, returns its name and the delay.
    async fn serve(
        &mut self,
        suspended: &mut Suspended<Db>,
    ) -> Result<Option<(&'cx str, Duration)>, Abort<Db>> {
        let cx = self.conn.cx;
        let limit = cx.session_config.max_payload();
        // Early enough for one renewal to fail.
        let next_renewal = || Instant::now() + cx.settings.lease / 3;
        let mut renew_at = next_renewal();
        while let Some(request) = suspended.run(cx, renew_at).await {
            match request {
                Request::Start(step, None, reply) => {
                    _ = reply.send(suspended.alongside(self.start(step)).await?);
                }
                Request::Start(step, Some(asked), reply) => match cx.rate_limits.get(&asked.name) {
                    Ok(limit) => {
                        let starting = self.start_limited(step, limit, asked.key.as_deref());
                        let start = match suspended.alongside(starting.boxed()).await? {
                            Continue(start) => start,
                            Break(delay) if suspended.is_running() => return Ok(Some((&limit.name, delay))),
                            Break(_) => continue,
                        };
                        if let StepStart::CallBetween(time, _) | StepStart::AskAgainAt(time) = start {
                            suspended.excuse_until(time);
                        }
                        _ = reply.send(start);
                    }
                    Err(unknown) => suspended.fail(Failure::of_program(unknown)),
                },
                Request::Stop(step) => {
                    self.waits.unstarted.remove(&step);
                    self.stopped.extend(self.leased.contains(&step).then_some(step));
                }
                // Storing it would fail like an outage, which costs no attempt, so the call would repeat forever.
                Request::Store(step, result, _) if result.json.len() as u64 > limit => suspended.fail(Failure::bug(format!(
                    "the result of the step `{step}` is {} bytes as JSON, but the database accepts at most {limit}; \
                     store it elsewhere and return a reference to it",
                    result.json.len()
                ))),
                Request::Store(step, result, reply) => {
                    _ = reply.send(suspended.alongside(self.store(&step, result)).await?)
                }
                // The call continues even if the renewal fails, because its result is still useful.
                Request::Time => {
                    let _ = suspended.alongside(self.renew()).await;
                    renew_at = next_renewal();
                }
            }
            self.conn.release();
        }
        Ok(None)
    }

    /// Returns the step's stored result, or leases the step and allows its call.
    async fn start(&mut self, step: String) -> Result<StepStart, Abort<Db>> {
        self.stopped.remove(&step);
        let write = self.request(&step, None);
        let state = requests::write(self.conn, &write)
            .await
            .map_err(retry_after);
        // A lease whose commit is in doubt must be released too.
        if matches!(state, Ok(StepState::Leased) | Err(Retry::UNKNOWN_COMMIT)) {
            self.leased.insert(step);
        }
        match state? {
            StepState::Completed {
                result,
                payload_hash,
            } => {
                let hash = self.message.content.payload_hash();
                let differs = hash.differs_from(payload_hash.as_deref());
                let difference = differs.then_some(Difference::Payload);
                if self.message.collides(difference).is_some() {
                    return Err(Abort::Collision(TakenBy::Step));
                }
                self.waits.record_result();
                Ok(StepStart::Stored(result))
            }
            StepState::Leased => {
                // A call cannot be undone, so a failover must keep the lease and the results that led to it.
                let limit = self.conn.cx.settings.lease / 3;
                let is_durable = self.conn.is_replicated(limit).await;
                is_durable
                    .then_some(StepStart::Call)
                    .ok_or(Retry::UNKNOWN_COMMIT.into())
            }
            StepState::Busy => Err(Retry::IN_PROGRESS_ELSEWHERE.into()),
        }
    }

    /// Waits out an outage, because only this process has the result.
    async fn store(&mut self, step: &str, result: StepResult) -> Result<StepResult, Retry> {
        self.conn
            .cx
            .hook
            .reach(FailPoint::AfterCall, self.key.message_id.id());
        let write = self.request(step, Some(result));
        let (mut failures, mut waits) = (0, 0_u32);
        loop {
            let failed = match requests::write(self.conn, &write).await {
                Ok(StepState::Completed { result, .. }) => {
                    self.leased.remove(step);
                    self.waits.unstarted.remove(step);
                    self.waits.record_result();
                    return Ok(result);
                }
                Ok(_) => {
                    let what = "storing the result of a step";
                    return Err(infrastructure(what, &sqlx::Error::RowNotFound));
                }
                Err(failed) => failed,
            };
            // A locked server still opens sessions.
            if failed.is_locked_out && self.conn.waits_out_outages() {
                self.conn.release();
                waits = waits.saturating_add(1);
                self.conn.cx.sleep(backoff::conflict(waits)).await;
            } else {
                failures += 1;
            }
            if failures == MAX_STORE_FAILURES {
                return Err(retry_after(failed));
            }
            let session = self.conn.session_despite_shutdown().await?;
            self.conn.keep(session);
        }
    }

    /// Returns the request to lease a step, or to store its result.
    fn request(&self, step: &str, result: Option<StepResult>) -> Arc<StepWrite> {
        Arc::new(StepWrite {
            key: StepKey::new(self.key, step),
            lease: self.lease,
            result: result.map(|result| (result, self.message.content.payload_hash())),
        })
    }

    async fn renew(&mut self) -> Result<(), Retry> {
        if self.leased.is_empty() {
            return Ok(());
        }
        let mut session = self.begin().await?;
        statement(
            "renewing the lease of a step",
            session.steps(self.key).renew(self.lease),
        )
        .await?;
        self.conn.commit(session).await
    }

    /// Waits out an outage, because the next attempt would otherwise wait for the whole lease after it.
    async fn release(mut self) -> Result<(), Retry> {
        if self.leased.is_empty() || self.try_release().await.is_ok() {
            return Ok(());
        }
        let session = self.conn.session().await?;
        self.conn.keep(session);
        self.try_release().await
    }

    async fn try_release(&mut self) -> Result<(), Retry> {
        let mut session = self.begin().await?;
        statement(
            "ending the lease of a step",
            session.steps(self.key).release(self.lease),
        )
        .await?;
        self.conn.commit(session).await
    }

    async fn begin(&mut self) -> Result<Session<Db>, Retry> {
        let mut session = self.conn.step_session().await?;
        statement("BEGIN", session.begin(&self.conn.cx.begin)).await?;
        Ok(session)
    }
}

const fn retry_after(failed: WriteFailed) -> Retry {
    match failed.may_have_committed {
        true => Retry::UNKNOWN_COMMIT,
        false => Retry::INFRASTRUCTURE,
    }
}
