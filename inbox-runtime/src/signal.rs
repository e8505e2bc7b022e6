//! The signals by which a process is asked to stop.

use std::future::pending;

/// Completes at Ctrl-C or SIGTERM, which Kubernetes, Docker and systemd send: `.run_until(shutdown_signal())`.
///
/// From its first poll on, these signals no longer end the process by themselves. A shutdown that takes too long is
/// cut short by SIGKILL, which loses nothing.
pub async fn shutdown_signal() {
    if let Err(error) = either_signal().await {
        tracing::error!(%error, "signals cannot be listened to; they end the process without a grace period");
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
