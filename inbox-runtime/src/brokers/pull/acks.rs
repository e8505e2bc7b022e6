//! Counts the acks that the broker has yet to confirm.
//!
//! No worker waits for a confirmation. From 20 ms away, four workers would finish only 200 messages a second.
//! Losing an ack is harmless, because the message is delivered again and its claim decides.

use std::num::NonZeroUsize;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the unconfirmed acks of an assignment, so that a broker that stops responding cannot fill the memory.
pub(crate) struct UnconfirmedAcks {
    permits: Arc<Semaphore>,
    limit: u16,
}

/// Some unconfirmed acks. Drop it when the broker has responded, or the request has failed.
pub(crate) struct AckPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

impl UnconfirmedAcks {
    pub(super) fn new(limit: NonZeroUsize) -> Self {
        let limit = u16::try_from(limit.get()).unwrap_or(u16::MAX);
        Self {
            permits: Arc::new(Semaphore::new(limit.into())),
            limit,
        }
    }

    /// Waits until `count` more acks may be unconfirmed. More than the limit wait until they are the only ones.
    pub(crate) async fn reserve(&self, count: usize) -> AckPermit {
        let count = u16::try_from(count).unwrap_or(u16::MAX).min(self.limit);
        let acquiring = Arc::clone(&self.permits).acquire_many_owned(count.into());
        // The semaphore is never closed.
        AckPermit {
            _permit: acquiring.await.ok(),
        }
    }

    /// Waits until every earlier ack was confirmed or has failed.
    pub(super) async fn wait(&self) {
        self.reserve(self.limit.into()).await;
    }
}
