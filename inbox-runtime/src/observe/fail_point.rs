//! The points in the pipeline at which a test can observe a message or simulate a crash.
#![cfg_attr(not(feature = "testing"), expect(dead_code, unreachable_pub))]

use std::sync::Arc;

/// A point in the pipeline at which a test can observe a message or simulate a crash.
///
/// Every message that is processed successfully passes the points in [`INLINE`](Self::INLINE). The other points apply
/// only to stored or parked messages, steps and the outbox.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "testing")]
/// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
/// # use inbox_runtime::testing::FailPoint;
/// let builder = builder.on_fail_point(|point, id| {
///     if point == FailPoint::BeforeAck {
///         println!("{id} is about to be acknowledged");
///     }
/// });
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FailPoint {
    /// Nothing has been written or acknowledged yet.
    BeforeClaim,
    /// The claim is written, but not committed.
    AfterClaim,
    /// The handler has returned, but its writes are not committed.
    AfterHandler,
    /// The fence and the COMMIT are about to be sent, in one query if the database supports that.
    BeforeCommit,
    /// The claim and the handler's writes are committed.
    AfterCommit,
    /// All consumers have finished with the delivery, but it is not acknowledged yet.
    BeforeAck,
    /// In stored mode, the received message is inserted, but not committed.
    BeforeStore,
    /// In stored mode, the received message is committed, but not acknowledged yet.
    AfterStore,
    /// This process has leased a stored or parked message, but has not claimed it yet.
    AfterLease,
    /// A step's external call has returned, but its result is not stored yet. This happens before the claim.
    AfterCall,
    /// The broker has confirmed an outbox message, but the relay has not marked it as sent yet.
    AfterPublish,
}

impl FailPoint {
    /// The fail points that a message passes when an inline handler without steps succeeds, in order.
    pub const INLINE: [Self; 6] = [
        Self::BeforeClaim,
        Self::AfterClaim,
        Self::AfterHandler,
        Self::BeforeCommit,
        Self::AfterCommit,
        Self::BeforeAck,
    ];
}

type Hook = dyn Fn(FailPoint, &str) + Send + Sync;

/// Called at each fail point with the message id. [`FailPoint::BeforeAck`] passes the envelope's id instead.
#[derive(Clone, Default)]
pub(crate) struct FailPointHook(Option<Arc<Hook>>);

impl FailPointHook {
    pub(crate) fn new(hook: impl Fn(FailPoint, &str) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(hook)))
    }

    pub(crate) fn reach(&self, point: FailPoint, id: &str) {
        if let Some(hook) = &self.0 {
            hook(point, id);
        }
    }
}
