//! Postpones a probe that fails, instead of counting an attempt or writing a dead letter.

use std::time::{Duration, Instant};

use super::state::Breaker;
use crate::db::DeadLetterReason::{AttemptsExhausted, Undecodable};
use crate::db::InboxDatabase;
use crate::dispatch::job::Job;
use crate::process::{Action, Cause, Connection, Fault, Order, Retry, has_followers};

/// A breaker as one pass sees it.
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

    /// Lets the failure of a probe count if it holds up other messages, and its dead letter would let them pass.
    /// Otherwise, the breaker would never get past a key's bad messages to the good one that closes it.
    pub(in crate::dispatch) async fn unless_in_the_way<Db: InboxDatabase>(
        self,
        conn: &mut Connection<'_, Db>,
        probe: &Job<Db>,
    ) -> Self {
        let (Order::Head { blocks: false }, Some(head)) = (&probe.progress.order, probe.row())
        else {
            return self;
        };
        let is_in_the_way = has_followers(conn, head).await == Ok(true);
        conn.release();
        if is_in_the_way { Self::Exempt } else { self }
    }

    /// Returns `true` if the breaker has opened while the pass was waiting to start.
    pub(in crate::dispatch) fn has_opened(self) -> bool {
        matches!(self, Self::Closed(breaker) if !breaker.is_closed())
    }

    /// Returns the retry that replaces `action` if the message is a probe, and the deploy may have caused its failure.
    pub(in crate::dispatch) fn excuse(self, action: Action) -> Option<Retry> {
        match action {
            Action::CountAttempt { retry_after, .. } => self.postpone_probe(retry_after),
            Action::DeadLetter(Undecodable | AttemptsExhausted)
            | Action::Retry(Fault::Schema)
            | Action::Postpone(Fault::Schema) => self.postpone_probe(None),
            // A rejection is deliberate, and the other failures cost no attempt anyway.
            _ => None,
        }
    }

    /// Returns the retry that replaces the failure of a probe, or `None` for any other message.
    pub(in crate::dispatch) fn postpone_probe(
        self,
        retry_after: Option<Duration>,
    ) -> Option<Retry> {
        let Self::Probe(breaker) = self else {
            return None;
        };
        let delay = breaker.probe_delay(Instant::now());
        let retry = Retry::new(Cause::Postponed(Fault::Deploy));
        Some(retry.after(delay.max(retry_after.unwrap_or_default())))
    }
}
