//! An HTTP server for applications that do not have their own.

use std::io::ErrorKind;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const MAX_CONNECTIONS: usize = 4096;
const MAX_HEAD_BYTES: usize = 64 << 10;
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Serves `router` over HTTP/1.1 until `shutdown` completes.
///
/// The server then stops accepting connections, and waits up to 30 seconds for requests in progress.
///
/// The headers of each request must arrive within 10 seconds and fit in 64 KiB. Idle connections are closed after 10
/// seconds. The server keeps at most 4096 connections open, and further ones wait, so set the process's open file limit
/// higher than that. Use a reverse proxy for TLS and per-client limits.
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
pub async fn serve(listener: TcpListener, router: Router, shutdown: impl Future<Output = ()>) {
    // Builds the routes once, which axum would otherwise do for each request.
    let router: Router = router.with_state(());
    let (mut connections, closing) = (JoinSet::new(), CancellationToken::new());
    let mut shutdown = pin!(shutdown);
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            stream = accept(&listener, &mut connections) => {
                connections.spawn(serve_connection(stream, router.clone(), closing.child_token()));
            }
        }
    }
    drop(listener);
    closing.cancel();
    let all_ended = async { while connections.join_next().await.is_some() {} };
    let _ = timeout(SHUTDOWN_TIMEOUT, all_ended).await;
}

async fn accept(listener: &TcpListener, connections: &mut JoinSet<()>) -> TcpStream {
    while connections.try_join_next().is_some() {}
    if connections.len() >= MAX_CONNECTIONS {
        connections.join_next().await;
    }
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let _ = stream.set_nodelay(true);
                return stream;
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset
                ) => {}
            // The usual cause is too many open files, which is temporary.
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection; retrying");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

pub(super) async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    router: Router,
    closing: CancellationToken,
) {
    let ended = {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(&mut stream), TowerToHyperService::new(router));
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
