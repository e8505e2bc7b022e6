//! A lock that lets work run concurrently or exclusively.

use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Grants permits in FIFO order, so a waiting exclusive request blocks new shared ones.
#[derive(Default)]
pub(crate) struct Exclusive(Arc<RwLock<()>>);

#[expect(dead_code, reason = "guards are only dropped")]
pub(crate) enum Permit {
    Shared(OwnedRwLockReadGuard<()>),
    Exclusive(OwnedRwLockWriteGuard<()>),
}

impl Exclusive {
    pub(crate) fn try_shared(&self) -> Option<Permit> {
        let guard = Arc::clone(&self.0).try_read_owned().ok()?;
        Some(Permit::Shared(guard))
    }

    pub(crate) async fn shared(&self) -> Permit {
        Permit::Shared(Arc::clone(&self.0).read_owned().await)
    }

    /// Waits until all other permits are dropped, the caller's own included.
    pub(crate) async fn exclusive(&self) -> Permit {
        Permit::Exclusive(Arc::clone(&self.0).write_owned().await)
    }
}
