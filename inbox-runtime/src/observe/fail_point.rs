//! The points in the pipeline at which a test can observe a message or simulate a crash.
#![cfg_attr(not(feature = "testing"), expect(dead_code, unreachable_pub))]

use std::sync::Arc;

/// A point of the delivery path between two things that a crash can separate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FailPoint {
    /// 1: nothing is written, nothing is acked.
    BeforeClaim,
    /// 2: the claim is in the open transaction.
    AfterClaim,
    /// 3: so is the handler's work.
    AfterHandler,
    /// 4: fence and COMMIT are sent next, as one query where the database allows.
    BeforeCommit,
    /// 5: claim and work are durable.
    AfterCommit,
    /// 6: every consumer of the delivery is done; the broker does not know yet.
    BeforeAck,
    /// Stored mode, before 1: the message is inserted, and COMMIT is sent next.
    BeforeStore,
    /// Stored mode, before 1: the message is durable; the broker does not know yet.
    AfterStore,
    /// Before 1, for a message from the database: this process has its lease.
    AfterLease,
    /// For a handler with steps, before its claim: a call has answered, and that is not stored yet.
    AfterCall,
    /// In the relay: the broker has confirmed this message of the outbox, which does not know yet.
    AfterPublish,
}

impl FailPoint {
    /// The fail points of every message, in the order of the path.
    pub const ALL: [Self; 6] = [
        Self::BeforeClaim,
        Self::AfterClaim,
        Self::AfterHandler,
        Self::BeforeCommit,
        Self::AfterCommit,
        Self::BeforeAck,
    ];
}

type Hook = dyn Fn(FailPoint, &str) + Send + Sync;

/// Called at each fail point with the message id (at [`FailPoint::BeforeAck`]: the envelope's own).
#[derive(Clone, Default)]
pub(crate) struct FailPointHook(Option<Arc<Hook>>);

impl FailPointHook {
    pub(crate) fn new(hook: impl Fn(FailPoint, &str) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(hook)))
    }

    pub(crate) fn reach(&self, point: FailPoint, message_id: &str) {
        if let Some(hook) = &self.0 {
            hook(point, message_id);
        }
    }
}
