//! Bounds the unsettled deliveries of one source. A delivery keeps its slot until it is settled.

use std::num::NonZeroUsize;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct Prefetch {
    pub(crate) slots: Arc<Semaphore>,
    size: u32,
}

/// A delivery's place in the prefetch.
pub(crate) struct PrefetchSlot {
    permit: OwnedSemaphorePermit,
    of: u32,
}

impl PrefetchSlot {
    /// Returns `true` if more than half of the prefetch is in use. Some brokers send more only once that half is free.
    pub(super) fn is_scarce(&self) -> bool {
        self.permit.semaphore().available_permits() < self.of.div_ceil(2) as usize
    }
}

impl Prefetch {
    pub(crate) fn new(size: NonZeroUsize) -> Self {
        let size = u32::try_from(size.get().min(Semaphore::MAX_PERMITS)).unwrap_or(u32::MAX);
        let slots = Arc::new(Semaphore::new(size as usize));
        Self { slots, size }
    }

    /// Waits for a free slot. Never returns `None`, because the semaphore is never closed.
    pub(crate) async fn slot(&self) -> Option<PrefetchSlot> {
        let permit = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        Some(PrefetchSlot {
            permit,
            of: self.size,
        })
    }

    pub(crate) async fn all_settled(&self) {
        let _all = self.slots.acquire_many(self.size).await;
    }
}
