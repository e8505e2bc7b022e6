//! Postpones a probe that fails, instead of counting an attempt or writing a dead letter.

use std::time::{Duration, Instant};

use async_trait::async_trait;

use super::state::Breaker;
use crate::db::{DeadLetterReason, InboxDatabase, Session};
use crate::log_limit::log_limited;
use crate::process::{
    Action, Blocked, Cause, Connection, Failure, Fault, Group, Outcome, Recorder, Recovery, Retry,
};

/// A breaker as one pass sees it. As a [`Recovery`], it acts like the [`Recorder`] unless the message is a probe.
#[derive(Clone, Copy)]
pub(in crate::dispatch) enum Guard<'b> {
    /// There is no breaker, or it does not apply to this job.
    Exempt,
    Closed(&'b Breaker),
    Probe(&'b Breaker),
}

impl<'b> Guard<'b> {
    pub(super) fn new(breaker: Option<&'b Breaker>, is_probe: bool) -> Self {
        match breaker {
            Some(breaker) if is_probe => Self::Probe(breaker),
            Some(breaker) if breaker.is_closed() => Self::Closed(breaker),
            _ => Self::Exempt,
        }
    }

    /// Returns `true` if the breaker has opened while the pass was waiting to start.
    pub(in crate::dispatch) fn has_opened(self) -> bool {
        matches!(self, Self::Closed(breaker) if !breaker.is_closed())
    }

    /// Returns the retry that replaces the failure of a probe, or `None` for any other message.
    pub(in crate::dispatch) fn excuse(self, retry_after: Option<Duration>) -> Option<Retry> {
        let Self::Probe(breaker) = self else {
            return None;
        };
        let delay = breaker.probe_delay(Instant::now());
        let retry = Retry::new(Cause::Postponed(Fault::Deploy));
        Some(retry.after(delay.max(retry_after.unwrap_or_default())))
    }
}

#[async_trait]
impl<Db: InboxDatabase> Recovery<Db> for Guard<'_> {
    async fn failed(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        action: Action,
        failure: &Failure,
    ) -> Outcome {
        let excuse = match action {
            Action::CountAttempt { retry_after, .. } => self.excuse(retry_after),
            Action::DeadLetter(DeadLetterReason::Undecodable)
            | Action::Retry(Fault::Schema)
            | Action::Postpone(Fault::Schema) => self.excuse(None),
            // A rejection is deliberate, and the other failures cost no attempt anyway.
            _ => None,
        };
        let Some(retry) = excuse else {
            return Recorder.failed(conn, group, action, failure).await;
        };
        log_limited!(
            warn,
            group.first_message().spec.map(|spec| spec.name),
            failure = failure.text.as_str(),
            "the probe failed; no attempt is counted"
        );
        Err(retry)
    }

    async fn blocked(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
        why: Blocked,
        session: Session<Db>,
    ) -> Outcome {
        if let (Blocked::Undecodable(_) | Blocked::Exhausted, Some(retry)) =
            (&why, self.excuse(None))
        {
            conn.roll_back(session).await;
            return Err(retry);
        }
        Recorder.blocked(conn, group, why, session).await
    }

    async fn collision(
        &mut self,
        conn: &mut Connection<'_, Db>,
        group: &mut Group<'_, Db>,
    ) -> Outcome {
        Recorder.collision(conn, group).await
    }
}
