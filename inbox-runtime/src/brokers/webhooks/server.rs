//! An HTTP server for applications that do not have their own.

use std::fmt;
use std::future::pending;
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use super::timer::{HEAD_TIMEOUT, HeadTimer};
use crate::log_limit::log_limited;

const MAX_CONNECTIONS: usize = 4096;
const MAX_HEAD_BYTES: usize = 64 << 10;
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(620);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER: Duration = Duration::from_secs(2);
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `router` over HTTP/1.1 until `shutdown` completes.
///
/// The server then stops accepting connections, and waits up to 30 seconds for requests in progress.
///
/// The headers of each request must arrive within 10 seconds of their first byte, and fit in 64 KiB. Idle connections
/// are closed after the [`idle_timeout`](Serve::idle_timeout).
///
/// The server keeps at most 4096 connections open, so set the process's open file limit higher than that. If it has
/// been full for a second, it closes each connection as soon as it is idle. Use a reverse proxy for TLS and per-client
/// limits.
///
/// # Cancel safety
///
/// Dropping the future closes all connections without responding to their requests. Those requests may still be
/// processed, in which case a retry is recognized as a duplicate.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::webhooks::{Webhook, serve};
///
/// # async fn example(webhook: Webhook) -> std::io::Result<()> {
/// let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
/// serve(listener, webhook.router(), inbox_runtime::shutdown_signal()).await;
/// # Ok(())
/// # }
/// ```
pub fn serve<F: Future<Output = ()>>(
    listener: TcpListener,
    router: Router,
    shutdown: F,
) -> Serve<F> {
    Serve {
        unstarted: Some((listener, router)),
        idle_timeout: IDLE_TIMEOUT,
        shutdown: Box::pin(shutdown),
        closing: CancellationToken::new(),
        running: Box::pin(pending::<()>()),
    }
}

/// The future that [`serve`] returns.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::webhooks::serve;
/// # fn example(listener: tokio::net::TcpListener, router: axum::Router) {
/// tokio::spawn(serve(listener, router, std::future::pending()));
/// # }
/// ```
#[must_use = "the server does nothing unless it is awaited"]
pub struct Serve<F> {
    unstarted: Option<(TcpListener, Router)>,
    idle_timeout: Duration,
    shutdown: Pin<Box<F>>,
    closing: CancellationToken,
    running: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<F> Serve<F> {
    /// Sets how long a connection stays open while it waits for a request. Values under 1 second are rounded up.
    ///
    /// Keep this longer than your load balancer's idle timeout. Otherwise, the load balancer may send a request on a
    /// connection that is closing, and respond with 502. Defaults to 620 seconds, which exceeds the 60 seconds of AWS
    /// and nginx and the 600 seconds of Google Cloud.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::webhooks::serve;
    /// # async fn example(listener: tokio::net::TcpListener, router: axum::Router) {
    /// serve(listener, router, inbox_runtime::shutdown_signal())
    ///     .idle_timeout(std::time::Duration::from_secs(75))
    ///     .await;
    /// # }
    /// ```
    pub fn idle_timeout(mut self, limit: Duration) -> Self {
        self.idle_timeout = limit.max(Duration::from_secs(1));
        self
    }
}

impl<F: Future<Output = ()>> Future for Serve<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        if let Some((listener, router)) = this.unstarted.take() {
            let closing = this.closing.clone();
            this.running = Box::pin(run(
                listener,
                router,
                this.idle_timeout,
                MAX_CONNECTIONS,
                closing,
            ));
        }
        if !this.closing.is_cancelled() && this.shutdown.as_mut().poll(cx).is_ready() {
            this.closing.cancel();
        }
        this.running.as_mut().poll(cx)
    }
}

impl<F> fmt::Debug for Serve<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Serve")
            .field("idle_timeout", &self.idle_timeout)
            .finish_non_exhaustive()
    }
}

pub(super) async fn run(
    listener: TcpListener,
    router: Router,
    idle_timeout: Duration,
    max_connections: usize,
    closing: CancellationToken,
) {
    // Builds the routes once, which axum would otherwise do for each request.
    let router: Router = router.with_state(());
    let (mut connections, mut close_open) = (JoinSet::new(), closing.child_token());
    while let Some(accepted) = closing
        .run_until_cancelled(accept(&listener, &mut connections, max_connections))
        .await
    {
        if let Some(stream) = accepted {
            connections.spawn(serve_connection(
                stream,
                router.clone(),
                idle_timeout,
                close_open.child_token(),
            ));
        } else {
            // Idle connections must not keep new ones out. A busy connection closes after its response.
            close_open.cancel();
            close_open = closing.child_token();
        }
    }
    drop(listener);
    let all_ended = async { while connections.join_next().await.is_some() {} };
    let _ = timeout(SHUTDOWN_TIMEOUT, all_ended).await;
}

/// Returns the next connection, or `None` if there has been no room for one for a while.
async fn accept(
    listener: &TcpListener,
    connections: &mut JoinSet<()>,
    limit: usize,
) -> Option<TcpStream> {
    while connections.try_join_next().is_some() {}
    if connections.len() >= limit {
        let _ended = timeout(ROOM_TIMEOUT, connections.join_next()).await.ok()?;
    }
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let _ = stream.set_nodelay(true);
                return Some(stream);
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset
                ) => {}
            // The usual cause is too many open files.
            Err(error) => {
                log_limited!(warn, (), %error, "failed to accept a connection; retrying");
                sleep(ROOM_TIMEOUT).await;
                return None;
            }
        }
    }
}

pub(super) async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    router: Router,
    idle_timeout: Duration,
    closing: CancellationToken,
) {
    let ended = {
        let has_read = Arc::new(AtomicBool::new(false));
        let timer = HeadTimer {
            idle_timeout,
            has_read: Arc::clone(&has_read),
        };
        let stream = InspectReader::new(&mut stream, move |_: &[u8]| {
            has_read.store(true, Ordering::Relaxed);
        });
        let connection = http1::Builder::new()
            .timer(timer)
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
        let mut connection = pin!(connection);
        match closing.run_until_cancelled(&mut connection).await {
            Some(ended) => ended,
            None => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended with an error");
        return;
    }
    // Closing with unread data resets the connection, so a peer that is still sending would miss its 413 (RFC 9112,
    // section 9.6).
    let mut nowhere = tokio::io::sink();
    let rest = timeout(LINGER, tokio::io::copy(&mut stream, &mut nowhere));
    closing.run_until_cancelled(rest).await;
}
