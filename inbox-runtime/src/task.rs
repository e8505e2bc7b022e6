//! Spawns futures, and limits their time, without compiling tokio's code again for each of them.
//!
//! rustc compiles a generic function once for each type, and every future has its own type. Optimized builds also copy
//! a future's destructor, including those of all futures that it awaits, into each module that names its type. The
//! runtime therefore erases a future's type wherever one more allocation does not matter: with these functions, or with
//! `.boxed()`. `Box::pin` alone keeps the type.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::Timeout;

/// Like [`tokio::spawn`].
#[track_caller]
pub(crate) fn spawn<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Like [`tokio::time::timeout`].
pub(crate) fn timeout<'a, T>(
    limit: Duration,
    future: impl Future<Output = T> + Send + 'a,
) -> Timeout<BoxFuture<'a, T>> {
    tokio::time::timeout(limit, future.boxed())
}
