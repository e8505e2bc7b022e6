//! A loopback proxy that lets a test observe traffic without changing it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The sender of some bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    /// The inbox.
    Client,
    /// The server.
    Server,
}

/// An observer of one connection's traffic.
pub trait Listener: Send + 'static {
    /// Receives the next bytes in one direction. A protocol message may be split across calls.
    fn hear(&mut self, from: From, bytes: &[u8]);
}

/// A listener that ignores all traffic.
#[derive(Debug)]
pub struct Deaf;

impl Listener for Deaf {
    fn hear(&mut self, _from: From, _bytes: &[u8]) {}
}

/// The proxy. Dropping it closes all of its connections.
#[derive(Debug)]
pub struct Tap {
    address: SocketAddr,
    cuts: Arc<watch::Sender<()>>,
    accepting: JoinHandle<()>,
}

impl Tap {
    /// Starts a proxy to the server at `target`, with a new listener for each connection.
    pub async fn to<L: Listener>(
        target: SocketAddr,
        listener: impl Fn() -> L + Send + 'static,
    ) -> Self {
        let socket = TcpListener::bind(("127.0.0.1", 0)).await.expect("no port");
        let address = socket.local_addr().expect("no address");
        let cuts = Arc::new(watch::Sender::new(()));
        let shared = Arc::clone(&cuts);
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = socket.accept().await {
                let listener = Arc::new(Mutex::new(listener()));
                tokio::spawn(connection(client, target, listener, shared.subscribe()));
            }
        });
        Self {
            address,
            cuts,
            accepting,
        }
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Cuts all open connections.
    pub fn cut(&self) {
        self.cuts.send_replace(());
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.accepting.abort();
        self.cut();
    }
}

async fn connection<L: Listener>(
    client: TcpStream,
    target: SocketAddr,
    listener: Arc<Mutex<L>>,
    mut cuts: watch::Receiver<()>,
) {
    let Ok(server) = TcpStream::connect(target).await else {
        return;
    };
    // Disables Nagle's algorithm, so that the proxy does not delay small packets.
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::select! {
        _ = copy(From::Client, from_client, to_server, &listener) => {}
        _ = copy(From::Server, from_server, to_client, &listener) => {}
        _ = cuts.changed() => {}
    }
}

async fn copy<L: Listener>(
    from: From,
    mut reader: OwnedReadHalf,
    mut writer: OwnedWriteHalf,
    listener: &Mutex<L>,
) -> std::io::Result<()> {
    let mut buffer = [0; 16 * 1024];
    loop {
        let n = reader.read(&mut buffer).await?;
        if n == 0 {
            return Ok(());
        }
        // The listener runs first, so that it always sees a request before its response.
        listener
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .hear(from, &buffer[..n]);
        writer.write_all(&buffer[..n]).await?;
    }
}
