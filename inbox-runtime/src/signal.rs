//! Waits for the signals that ask a process to stop.

use std::future::pending;

/// Waits for Ctrl-C or, on Unix, SIGTERM. Pass it to [`Inbox::run_until`](crate::Inbox::run_until).
///
/// Kubernetes, Docker and systemd send SIGTERM to stop a process. If they follow it with SIGKILL, no message is lost.
///
/// Once this future has been polled, these signals no longer terminate the process, even if the future is dropped. If
/// the signal handlers cannot be installed, it logs an error and never completes.
///
/// # Cancel safety
///
/// This function is not cancel safe. A signal that arrives after the future is dropped, and before a new one is
/// polled, is missed. To use it in a `select!` loop, create and pin the future once, outside the loop.
///
/// # Examples
///
/// ```
/// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: inbox_runtime::Inbox<Db>) {
/// inbox.run_until(inbox_runtime::shutdown_signal()).await;
/// # }
/// ```
pub async fn shutdown_signal() {
    if let Err(error) = either_signal().await {
        tracing::error!(%error, "the signal handlers cannot be installed; a signal will terminate the process \
            without a graceful shutdown");
        pending().await
    }
}

#[cfg(unix)]
async fn either_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted,
        _ = terminate.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
use tokio::signal::ctrl_c as either_signal;
