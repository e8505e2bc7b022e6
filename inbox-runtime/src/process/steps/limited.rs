//! Starts a step that has a rate limit: first the permit, then the lease.

use std::time::Duration;

use inbox_core::__internal::StepStart;
use inbox_core::HandlerError;

use super::Calls;
use crate::context::{LimitRequest, RateLimit};
use crate::db::{Grant, InboxDatabase, StepKey};
use crate::process::failure::Abort;
use crate::process::outcome::Retry;
use crate::process::rate_limit;

/// A permit expires after this long, or after one interval if that is longer. Otherwise, all the steps that a stalled
/// database has held up would call together.
const PERMIT_LIFETIME: Duration = Duration::from_millis(250);

impl<'cx, Db: InboxDatabase> Calls<'_, 'cx, Db> {
    /// Like [`start`](Self::start), but a step that would make its call first needs a permit.
    pub(super) async fn start_limited(
        &mut self,
        step: String,
        limit: &'cx RateLimit,
    ) -> Result<StepStart, Abort<Db>> {
        self.waits.remove(&step);
        let mut start = match self.waits.shared_ticket(limit) {
            Some(due) => Some(StepStart::AskAgainAt(due)),
            None => self.take_permit(limit, Some(&step)).await?,
        };
        if !matches!(start, Some(StepStart::AskAgainAt(_))) {
            if let stored @ StepStart::Stored(_) = self.start(step.clone()).await? {
                return Ok(stored);
            }
            // The lease can take long. A step that seemed to need no permit may have become free, too.
            if !matches!(start, Some(StepStart::CallAt(time)) if time.elapsed() <= PERMIT_LIFETIME.max(limit.interval))
            {
                start = self.take_permit(limit, None).await?;
            }
        }
        self.waits.give_priority();
        if let Some(StepStart::AskAgainAt(due)) = start {
            self.stopped.extend(self.leased.get(&step).cloned());
            self.waits.add(step, limit, due);
        }
        Ok(start.ok_or(Retry::INFRASTRUCTURE)?)
    }

    /// Asks a rate limit for a permit. If a `step` is named, returns `None` if that would make no call.
    async fn take_permit(
        &mut self,
        limit: &RateLimit,
        step: Option<&str>,
    ) -> Result<Option<StepStart>, Retry> {
        let step = step.map(|step| StepKey::new(self.key, step));
        let request = LimitRequest::Take(self.waits.request(), step);
        let reply = rate_limit::send(self.conn, limit, request).await?;
        Ok(reply.map(|(turn, now)| match turn {
            Grant::Permit(wait) => StepStart::CallAt(now + wait),
            Grant::Ticket(wait) => StepStart::AskAgainAt(now + wait.min(HandlerError::MAX_DELAY)),
        }))
    }
}
