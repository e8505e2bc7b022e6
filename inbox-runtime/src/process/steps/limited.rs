//! Starts a step that has a rate limit: first the permit, then the lease.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use inbox_core::__internal::StepStart;

use super::Calls;
use crate::context::{LimitReply, LimitRequest, LimitRequestKind, RateLimit};
use crate::db::{Bucket, Grant, InboxDatabase, QueuedMessage, StepKey};
use crate::process::failure::Abort;
use crate::process::outcome::Retry;
use crate::process::rate_limit;
use crate::settings::Rate;

impl<Db: InboxDatabase> Calls<'_, '_, Db> {
    /// Like [`start`](Self::start), but a step that would make its call first needs a permit. Breaks with a delay if the
    /// message must wait in the database.
    pub(super) async fn start_limited(
        &mut self,
        step: String,
        limit: &RateLimit,
        key: Option<&str>,
    ) -> Result<ControlFlow<Duration, StepStart>, Abort<Db>> {
        let bucket = Bucket::new(&limit.name, key);
        if self.leased.contains(&step) {
            self.stopped.insert(step.clone());
        }
        if let Some(due) = self.waits.promise(&bucket) {
            return Ok(Continue(StepStart::AskAgainAt(due)));
        }
        let has_lease = self.waits.unstarted.contains_key(&step);
        let expired = self.waits.unstarted.get_mut(&step).and_then(Option::take);
        let unless_made = (!has_lease).then_some(&*step);
        let reply = self
            .take_permit(limit, &bucket, unless_made, expired)
            .await?;
        match reply {
            Some((Grant::Turn(delay) | Grant::Queued(delay), now)) => {
                return Ok(Break(delay.saturating_sub(now.elapsed())));
            }
            Some((Grant::AskAgain(wait), now)) => {
                self.waits.record_promise(&bucket, now + wait);
                return Ok(Continue(StepStart::AskAgainAt(now + wait)));
            }
            Some((Grant::Permit(..), _)) | None => {}
        }
        if !has_lease && let stored @ StepStart::Stored(_) = self.start(step.clone()).await? {
            return Ok(Continue(stored));
        }
        let Some((Grant::Permit(wait, number), now)) = reply else {
            // The step seemed to need no permit, but has become free since.
            self.waits.unstarted.insert(step, None);
            return Ok(Continue(StepStart::AskAgainAt(Instant::now())));
        };
        limit.record_latency(now.elapsed());
        if expired.is_none() {
            limit.record_call(self.consumer);
        }
        self.waits.record_permit();
        self.stopped.remove(&step);
        self.waits.unstarted.insert(step, Some(number));
        Ok(Continue(StepStart::CallBetween(
            now + wait,
            now + wait + Rate::PERMIT_LIFETIME,
        )))
    }

    /// Asks a rate limit for a permit. If a `step` is named, returns `None` if that would make no call.
    async fn take_permit(
        &mut self,
        limit: &RateLimit,
        bucket: &Bucket,
        step: Option<&str>,
        expired: Option<u64>,
    ) -> Result<LimitReply, Retry> {
        let is_calling = !self.leased.is_subset(&self.stopped);
        let state = [
            is_calling,
            !self.leased.is_empty(),
            self.conn.cx.stop.is_cancelled(),
        ];
        let step = step.map(|step| StepKey::new(self.key, step));
        let request = LimitRequest {
            bucket: bucket.clone(),
            message: QueuedMessage::new(self.key, self.consumer, self.waits.head_start()),
            kind: LimitRequestKind::Take(self.waits.request(limit, state, expired), step),
        };
        rate_limit::send(self.conn, limit, request).await
    }
}
