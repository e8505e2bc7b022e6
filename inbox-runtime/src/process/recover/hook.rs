//! Runs a handler's dead-letter hook at the end of the transaction that writes the dead letter.
//!
//! The claim has already been deleted by then, so no mistake of the hook can make the message count as processed.
//!
//! If the hook fails by its own fault, the transaction is repeated without it.

use std::time::Duration;

use inbox_core::__internal::{CallError, Isolation, with_middleware};
use inbox_core::handler::{DeadLetterHook, FailedMessage};

use crate::backoff;
use crate::context::Context;
use crate::db::{
    AttemptCounts, CommitOutcome, DeadLetter, DeadLetterReason, FailureText, InboxDatabase, Session,
};
use crate::observe::AlertKind;
use crate::process::after_commit::{self, Commit};
use crate::process::call::{Unhandled, interpret, supervise};
use crate::process::connection::Connection;
use crate::process::failure::{Class, Failure, classify};
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::outcome::{Cause, Fault, Retry};
use crate::process::report::statement;
use crate::process::stages::{Fence, outcome_of_timeout};
use crate::task::timeout;

/// The minimum time for which a dead letter waits for its hook. The next pass may run the handler again.
const MIN_DELAY: Duration = Duration::from_secs(3);

/// After this many crashes beyond the handler's last attempt, the dead letter is stored without the hook.
const MAX_CRASHES: u32 = 2;

/// The dead-letter hook of one message.
pub(super) struct Hook<'h, Db: InboxDatabase> {
    handler: &'h Registered<Db>,
    /// `None` if there is no hook, it does not apply, or it has failed.
    function: Option<&'h dyn DeadLetterHook<Db>>,
    runs: u32,
    failure: Option<FailureText>,
}

impl<'h, Db: InboxDatabase> Hook<'h, Db> {
    pub(super) fn new(
        handler: &'h Registered<Db>,
        member: &Member<'_>,
        reason: DeadLetterReason,
    ) -> Self {
        // The message of a rerun was processed, so there is no failure to compensate.
        let applies = member.message.origin.rerun().is_none()
            && matches!(
                reason,
                DeadLetterReason::Rejected | DeadLetterReason::AttemptsExhausted
            );
        let mut hook = Self {
            handler,
            function: handler.hooks.dead_letter.as_deref().filter(|_| applies),
            runs: 0,
            failure: None,
        };
        let earlier = member.earlier();
        if hook.is_due()
            && let Some(starts) = earlier.starts.checked_sub(MAX_CRASHES)
            && handler
                .attempts
                .forbid_another(AttemptCounts::new(earlier.attempts, starts))
        {
            hook.fail(FailureText::new("the process died while it ran"));
        }
        hook
    }

    pub(super) const fn is_due(&self) -> bool {
        self.function.is_some()
    }

    /// Returns the text of the dead letter. The hook's failure comes first, so that lists show it.
    pub(super) fn annotate(&self, failure: &FailureText) -> FailureText {
        match &self.failure {
            None => failure.clone(),
            Some(own) => FailureText::new(format_args!(
                "the dead-letter hook failed ({:.1000}) after this error: {}",
                own.as_str(),
                failure.as_str()
            )),
        }
    }

    /// Runs the hook if it is due, and commits. Returns `false` if the hook failed and the transaction was rolled back.
    pub(super) async fn commit(
        &mut self,
        conn: &mut Connection<'_, Db>,
        mut session: Session<Db>,
        member: &Member<'_>,
        letter: &DeadLetter<'_>,
    ) -> Result<bool, Retry> {
        let (cx, spec, key) = (conn.cx, &self.handler.spec, member.key(self.handler));
        if self.is_due()
            && !statement(
                "recording the hook",
                session.dead_letters().mark_hook(key, letter),
            )
            .await?
        {
            self.function = None;
        }
        let Some(function) = self.function else {
            return conn.commit(session).await.and(Ok(true));
        };
        if self.runs > 0 {
            statement("clearing the cached statements", session.clear_cache()).await?;
        }
        let failure = match self.call(cx, function, &mut session, member, letter).await {
            Ok(()) => {
                // At a higher level, the commit would delete the attempts row. A waiting copy whose snapshot is too old
                // to see the dead letter must conflict with that row.
                let fence = Fence::of_one(key, Isolation::ReadCommitted, &session);
                let (request, published) = (fence.request(), session.published());
                let work = session.take_after_commit();
                let committing = session.fence_and_commit(&request, None);
                let committed = timeout(cx.settings.commit_timeout, committing).await;
                match committed
                    .map_or_else(|_| outcome_of_timeout(&session), |(outcome, _)| outcome)
                {
                    CommitOutcome::Committed => {
                        cx.record_published(published);
                        // The claim is deleted, so nothing could prove a commit that is in doubt.
                        after_commit::start(
                            cx,
                            self.handler,
                            None,
                            work,
                            Commit::Confirmed(session.server()),
                        );
                        conn.keep_committed(session, None);
                        return Ok(true);
                    }
                    // The next pass finds out whether the dead letter exists.
                    CommitOutcome::Unknown(_) => return Err(Retry::UNKNOWN_COMMIT),
                    CommitOutcome::Failed(_) => return Err(Retry::INFRASTRUCTURE),
                    outcome => fence.failure(cx, &outcome),
                }
            }
            Err(Unhandled::Aborted) => {
                conn.aborted += 1;
                session.close().await;
                return Err(Retry::ABORTED);
            }
            Err(Unhandled::Failed(mut failure)) => {
                conn.roll_back_after(session, &mut failure).await;
                return self
                    .record_failure(cx, member, failure)
                    .await
                    .and(Ok(false));
            }
            Err(_) => Failure::too_slow(spec, &session),
        };
        session.close().await;
        self.record_failure(cx, member, failure)
            .await
            .and(Ok(false))
    }

    /// Decides whether the hook runs again now, later or not at all.
    async fn record_failure(
        &mut self,
        cx: &Context<Db>,
        member: &Member<'_>,
        failure: Failure,
    ) -> Result<(), Retry> {
        let cause = failure.cause_on(self.runs > 0);
        self.runs += 1;
        match classify(failure.kind, cause) {
            Class::Infrastructure(fault) if self.runs < max_runs(fault) => {
                cx.sleep(backoff::conflict(self.runs)).await;
            }
            // The hook is not at fault, so the dead letter waits for it.
            Class::Infrastructure(_) => {
                let alerts = &self.handler.counters.alerts;
                let handler = alerts.subject().describe();
                let what = format!("a dead-letter hook cannot commit for {handler}");
                alerts.report_fault(AlertKind::HandlerFault, &what, failure.text.as_str());
                let delay = member.message.postponement().max(MIN_DELAY);
                return Err(Retry::new(Cause::Postponed(Fault::Hook)).after(delay));
            }
            _ => self.fail(failure.text),
        }
        Ok(())
    }

    async fn call(
        &self,
        cx: &Context<Db>,
        function: &dyn DeadLetterHook<Db>,
        session: &mut Session<Db>,
        member: &Member<'_>,
        letter: &DeadLetter<'_>,
    ) -> Result<(), Unhandled> {
        let handler = self.handler;
        let messages = [member.incoming(cx, handler)];
        // The handler may still succeed in a replay, and its messages must not look like duplicates of the hook's.
        let cause = member.cause(
            cx,
            "hook:",
            &cx.traces.current(&messages[0].envelope().headers),
        );
        session.set_causes(&handler.consumer, false, [cause].into_iter());

        let is_rejected = letter.reason == DeadLetterReason::Rejected;
        let failed = FailedMessage::new(messages[0], letter.text.as_str(), is_rejected);
        let _call = session.start_call();
        let (middleware, tx) = (&handler.hooks.middleware, Box::new(session.tx()));
        let running = with_middleware(middleware, &messages, true, tx, |mut tx| async move {
            function
                .call(failed, &mut tx)
                .await
                .map_err(CallError::Handler)?;
            Ok(tx)
        });
        let ended = supervise(cx, handler.spec.timeout, running).await;
        interpret(cx, ended, session, 1)
    }

    fn fail(&mut self, failure: FailureText) {
        (self.function, self.failure) = (None, Some(failure));
    }
}

/// Returns the number of immediate runs for a hook that meets `fault`.
const fn max_runs(fault: Fault) -> u32 {
    match fault {
        // The second run has no stale prepared statement. Anything else lasts until someone changes the database.
        Fault::Schema | Fault::InboxTable => 2,
        _ => 5,
    }
}
