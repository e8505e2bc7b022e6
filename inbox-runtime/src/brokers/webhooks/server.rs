//! An HTTP server for applications that have none.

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

/// Serves `router` over HTTP/1.1 until `shutdown`, then gives the requests that have begun 30 seconds to end. Dropping the
/// future cuts them off.
///
/// A connection has 10 seconds and 64 KiB for the head of each request, and is closed when it idles for as long. Beyond
/// 4096 connections new ones wait; allow the process more open files than that. TLS and limits per address are left to
/// a proxy in front.
pub async fn serve(listener: TcpListener, router: Router, shutdown: impl Future<Output = ()>) {
    // Makes the routes now, which axum would otherwise do for each request.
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
            // Mostly too many open files, which passes.
            Err(error) => {
                tracing::warn!(%error, "a connection cannot be accepted; trying again");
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
        tracing::debug!(%error, "a connection broke off");
        return;
    }
    // Closing with unread bytes is a reset, and a peer that is still sending would miss its 413 (RFC 9112, section 9.6).
    let mut nowhere = tokio::io::sink();
    let rest = timeout(LINGER, tokio::io::copy(&mut stream, &mut nowhere));
    closing.run_until_cancelled(rest).await;
}
