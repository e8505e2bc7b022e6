//! A delivery or a leased row, from its arrival until it is settled. The jobs of its consumers share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::origin::{Origin, Settlement};

pub(super) struct Receipt {
    pub(super) at: Instant,
    pub(super) origin: Origin,
    pub(super) unfinished_jobs: AtomicUsize,
}

impl Receipt {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            at: Instant::now(),
            origin,
            unfinished_jobs: 1.into(),
        }
    }

    /// Returns when the message began to wait, which for a row was before it was leased.
    pub(super) fn since(&self) -> Instant {
        let row = self.origin.row();
        row.and_then(|row| self.at.checked_sub(row.age))
            .unwrap_or(self.at)
    }

    /// Ends one job's part. The last job gets the origin, which is released unless every job is finished.
    pub(super) fn close(self: Arc<Self>, settlement: Settlement) -> Option<(Origin, Settlement)> {
        if !settlement.is_release() {
            self.unfinished_jobs.fetch_sub(1, Ordering::Relaxed);
        }
        let receipt = Arc::into_inner(self)?;
        match settlement.is_release() || receipt.unfinished_jobs.into_inner() == 0 {
            true => Some((receipt.origin, settlement)),
            false => Some((receipt.origin, Settlement::UNTRIED)),
        }
    }
}
