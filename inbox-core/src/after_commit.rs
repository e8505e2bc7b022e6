//! The code that a transaction's handlers have left for after its commit. The runtime runs it.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;

use parking_lot::Mutex;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The futures of one transaction, in the order in which they were added. Dropping it never panics.
#[derive(Default)]
pub struct AfterCommit(
    // The mutex only keeps `Tx` `Sync`.
    Mutex<Vec<Work>>,
);

impl AfterCommit {
    pub(crate) fn push(&mut self, work: Work) {
        self.0.get_mut().push(work);
    }

    /// Returns the number of futures.
    pub fn count(&mut self) -> usize {
        self.0.get_mut().len()
    }

    /// Drops all but the first `count` futures.
    pub(crate) fn truncate(&mut self, count: usize) {
        while let Some(work) = (self.count() > count).then(|| self.0.get_mut().pop()) {
            let _ = catch_unwind(AssertUnwindSafe(|| drop(work)));
        }
    }

    /// Returns the futures.
    #[must_use]
    pub fn into_futures(mut self) -> Vec<Work> {
        std::mem::take(self.0.get_mut())
    }
}

impl Drop for AfterCommit {
    fn drop(&mut self) {
        self.truncate(0);
    }
}

impl fmt::Debug for AfterCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AfterCommit").finish_non_exhaustive()
    }
}
