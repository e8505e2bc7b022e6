//! The private socket, and the protocol's messages on its connections.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use bytes::{Buf as _, BytesMut};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use pgwire::messages::response::SslResponse;
use pgwire::messages::{DecodeContext, Message, PgWireFrontendMessage, SslNegotiationMetaMessage};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use uuid::Uuid;

/// The user and the database in the URL. Neither has a meaning.
pub(crate) const NAME: &str = "inbox";

/// Drivers take a folder as their host, and look for this file in it.
const SOCKET: &str = ".s.PGSQL.5432";

/// The rows of a large result are sent in parts of this size.
const FLUSH_BYTES: usize = 64 << 10;

/// The folders in which a loan tries to create its own, in this order.
///
/// Linux keeps `/dev/shm` in memory. On a disk, the folder blocks the thread for long enough to cost a quarter of the
/// throughput.
pub(crate) static PARENTS: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let chosen = std::env::var_os("TMPDIR").filter(|path| !path.is_empty());
    let usual = ["/dev/shm", "/tmp"].map(PathBuf::from);
    chosen.map(PathBuf::from).into_iter().chain(usual).collect()
});

pub(crate) struct Listener {
    socket: UnixListener,
    folder: Folder,
}

impl Listener {
    /// Uses the first folder that works. One may be read-only, or too long for the 108 bytes of a socket's path.
    pub(crate) fn bind() -> io::Result<Self> {
        let mut bound = Err(io::ErrorKind::NotFound.into());
        for parent in PARENTS.iter() {
            bound = bound.or_else(|_| Self::bind_in(parent));
        }
        bound
    }

    fn bind_in(parent: &Path) -> io::Result<Self> {
        let folder = Folder::create(parent)?;
        let socket = UnixListener::bind(folder.0.join(SOCKET))?;
        Ok(Self { socket, folder })
    }

    /// Names everything that a driver would otherwise take from the environment or from `~/.pgpass`.
    pub(crate) fn url(&self) -> String {
        let host = percent_encode(self.folder.0.as_os_str().as_bytes(), NON_ALPHANUMERIC);
        format!("postgres://{NAME}:unused@{host}:5432/{NAME}?sslmode=disable")
    }

    /// Cancel safe.
    pub(crate) async fn accept(&self) -> io::Result<Wire> {
        let (stream, _) = self.socket.accept().await?;
        Ok(Wire {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            context: DecodeContext::default(),
            is_closed: false,
        })
    }
}

/// A folder that only this user can enter, and that is removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn create(parent: &Path) -> io::Result<Self> {
        // A pool that outlives its loan reconnects, and must not find another message's transaction at its URL.
        let name = format!("inbox-{}", Uuid::now_v7().simple());
        let path = std::path::absolute(parent.join(name))?;
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.0.join(SOCKET));
        let _ = fs::remove_dir(&self.0);
    }
}

/// One connection's socket.
///
/// Sending never waits. A driver that reads a stream of rows slowly may be waiting for a statement on another
/// connection, which needs the transaction first. The rows that it has not read yet therefore stay in memory.
pub(crate) struct Wire {
    stream: UnixStream,
    input: BytesMut,
    output: BytesMut,
    context: DecodeContext,
    is_closed: bool,
}

impl Wire {
    /// Returns the next message, or `None` once the driver has left or broken the protocol. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<PgWireFrontendMessage> {
        use PgWireFrontendMessage::{CancelRequest, SslNegotiation, Startup, Terminate};
        while !self.is_closed {
            match PgWireFrontendMessage::decode(&mut self.input, &self.context) {
                Ok(None) => self.transfer().await,
                Ok(Some(SslNegotiation(SslNegotiationMetaMessage::None))) => {
                    self.context.awaiting_frontend_ssl = false;
                }
                Ok(Some(SslNegotiation(_))) => self.send(&SslResponse::Refuse),
                // A server may ignore a request to cancel, and sqlx cannot pass it on.
                Ok(Some(Terminate(_) | CancelRequest(_))) | Err(_) => self.is_closed = true,
                Ok(Some(message)) => {
                    self.context.awaiting_frontend_startup &= !matches!(message, Startup(_));
                    return Some(message);
                }
            }
        }
        None
    }

    /// Waits until some bytes were read or written.
    async fn transfer(&mut self) {
        self.input.reserve(4096);
        let (mut reader, mut writer) = self.stream.split();
        let bytes = tokio::select! {
            biased;
            written = writer.write_buf(&mut self.output), if !self.output.is_empty() => written,
            read = reader.read_buf(&mut self.input) => read,
        };
        self.is_closed = !matches!(bytes, Ok(1..));
    }

    pub(crate) fn send(&mut self, message: &impl Message) {
        let before = self.output.len();
        self.is_closed |= message.encode(&mut self.output).is_err();
        if self.output.len() / FLUSH_BYTES > before / FLUSH_BYTES {
            self.flush();
        }
    }

    /// Writes as much as the socket takes now. [`receive`](Self::receive) writes the rest, and notices any error.
    pub(crate) fn flush(&mut self) {
        if let Ok(written) = self.stream.try_write(&self.output) {
            self.output.advance(written);
        }
    }
}
