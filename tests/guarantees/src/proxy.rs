//! A loopback TCP proxy that injects faults between an inbox and its server.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection, MySql, Postgres};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::database::{Sandbox, TestDatabase};

/// Matches COMMIT at the end of a simple query, and in its completion tag.
const COMMIT: &[u8] = b"COMMIT\0";
/// Matches a COMMIT that is followed by the next transaction. It commits messages only if a fence precedes it.
const COMMIT_AND_GO_ON: [&[u8]; 2] = [b"COMMIT; BEGIN", b"COMMIT AND CHAIN; "];
const FENCE: &[u8] = b"EXECUTE inbox_fence";
/// These appear only once a session has finished its setup and processes messages.
const WORK: [&[u8]; 4] = [
    b"EXECUTE inbox_claim",
    b"EXECUTE inbox_existing",
    b"EXECUTE inbox_lease",
    b"EXECUTE inbox_write_steps",
];
/// Appears when a session that has claimed returns to the pool, as it does after the trial claim at startup.
const RELEASE: &[u8] = b"DEALLOCATE inbox_";

/// MariaDB's equivalents of `COMMIT`, `WORK` and `RELEASE`.
const XA_COMMIT: &[u8] = b"ONE PHASE";
const XA_WORK: &[u8] = b"payload_hash, claim_nonce";
const XA_RELEASE: &[u8] = b"DO RELEASE_LOCK";

/// The wire protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Language {
    Postgres,
    MySql,
}

/// A fault to inject at the next COMMIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AtCommit {
    /// Cuts the connection before the server receives the COMMIT, so the server rolls back.
    CutBefore,
    /// Cuts the connection after the server has committed, but before the client receives the response.
    CutAfter,
    /// Freezes the connection before the server receives the COMMIT.
    FreezeBefore,
    /// Freezes the connection after the server has committed, but before the client receives the response.
    FreezeAfter,
}

/// The proxy. Dropping it closes all of its connections.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    control: Arc<Control>,
    listener: JoinHandle<()>,
}

#[derive(Debug)]
struct Control {
    plan: Mutex<Plan>,
    /// The server for new connections.
    target: watch::Sender<SocketAddr>,
    /// Incremented to cut all open connections.
    cuts: watch::Sender<u64>,
    /// Whether all traffic is held.
    holding: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Plan {
    at_commit: Vec<AtCommit>,
    struck: usize,
    refusing: bool,
}

impl Control {
    fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FaultProxy {
    /// Starts a proxy to the server at `target`. Faults at COMMIT assume PostgreSQL's protocol.
    pub async fn to(target: SocketAddr) -> Self {
        Self::between(target, Language::Postgres).await
    }

    /// Starts a proxy to the MariaDB server at `target`.
    pub async fn to_mysql(target: SocketAddr) -> Self {
        Self::between(target, Language::MySql).await
    }

    async fn between(target: SocketAddr, language: Language) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("no port");
        let address = listener.local_addr().expect("no address");
        let control = Arc::new(Control {
            plan: Mutex::default(),
            target: watch::Sender::new(target),
            cuts: watch::Sender::new(0),
            holding: watch::Sender::new(false),
        });
        let shared = Arc::clone(&control);
        let listener = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if !shared.plan().refusing {
                    let target = *shared.target.borrow();
                    tokio::spawn(connection(client, target, language, Arc::clone(&shared)));
                }
            }
        });
        Self {
            address,
            control,
            listener,
        }
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends new connections to another server, as a DNS change would. Open connections stay with the old one.
    pub fn redirect(&self, target: SocketAddr) {
        self.control.target.send_replace(target);
    }

    /// Injects one fault into each of the next COMMITs, in order. Later COMMITs pass.
    pub fn at_commits(&self, strikes: &[AtCommit]) {
        self.control.plan().at_commit.extend(strikes);
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.control.cuts.receiver_count()
    }

    /// Returns the number of COMMITs that were hit by a fault.
    #[must_use]
    pub fn struck(&self) -> usize {
        self.control.plan().struck
    }

    /// Cuts all connections and closes new ones immediately, until [`accept`](Self::accept) is called.
    pub fn refuse(&self) {
        self.control.plan().refusing = true;
        self.cut();
    }

    /// Undoes [`refuse`](Self::refuse).
    pub fn accept(&self) {
        self.control.plan().refusing = false;
    }

    /// Cuts all open connections, including frozen ones.
    pub fn cut(&self) {
        self.control.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// Holds all traffic without closing any connection.
    pub fn hold(&self) {
        self.control.holding.send_replace(true);
    }

    /// Undoes [`hold`](Self::hold), and forwards the held traffic.
    pub fn resume(&self) {
        self.control.holding.send_replace(false);
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.listener.abort();
        self.cut();
    }
}

/// A database that is reached over TCP.
pub trait Proxied: TestDatabase {
    /// Starts a proxy to the server of `sandbox`, and returns the options for connecting through it.
    fn proxy_to(
        sandbox: &Sandbox<Self>,
    ) -> impl Future<Output = (FaultProxy, <Self::Connection as Connection>::Options)> + Send;
}

impl Proxied for Postgres {
    async fn proxy_to(sandbox: &Sandbox<Self>) -> (FaultProxy, PgConnectOptions) {
        let direct: PgConnectOptions = sandbox.url.parse().expect("no address");
        let proxy = FaultProxy::to(address(direct.get_host(), direct.get_port())).await;
        let options = direct.port(proxy.address().port());
        (proxy, options)
    }
}

impl Proxied for MySql {
    async fn proxy_to(sandbox: &Sandbox<Self>) -> (FaultProxy, MySqlConnectOptions) {
        let direct: MySqlConnectOptions = sandbox.url.parse().expect("no address");
        let proxy = FaultProxy::to_mysql(address(direct.get_host(), direct.get_port())).await;
        let options = direct.port(proxy.address().port());
        (proxy, options)
    }
}

pub(crate) fn address(host: &str, port: u16) -> SocketAddr {
    format!("{host}:{port}").parse().expect("no address")
}

/// Copies in both directions until one side closes, or the proxy cuts the connection.
async fn connection(
    client: TcpStream,
    target: SocketAddr,
    language: Language,
    control: Arc<Control>,
) {
    let mut cuts = control.cuts.subscribe();
    cuts.mark_unchanged();
    let Ok(server) = TcpStream::connect(target).await else {
        return;
    };
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    // Tells the response direction which fault hit this connection's COMMIT.
    let (met, meets) = watch::channel(None);
    let requests = requests(from_client, to_server, language, &control, met);
    let answers = answers(from_server, to_client, language, &control, meets);
    tokio::select! {
        // Nothing that is sent after a cut may get through.
        biased;
        _ = cuts.changed() => {}
        _ = requests => {}
        _ = answers => {}
    }
}

async fn requests(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    language: Language,
    control: &Control,
    met: watch::Sender<Option<AtCommit>>,
) -> std::io::Result<()> {
    let mut held = control.holding.subscribe();
    let mut work = WORK.map(Finder::of);
    let mut fence = Finder::of(FENCE);
    let mut last_commit = Finder::of(COMMIT);
    let [mut begin, mut chain] = COMMIT_AND_GO_ON.map(Finder::of);
    let mut xa_work = Finder::of(XA_WORK);
    let mut xa_commit = Finder::of(XA_COMMIT);
    let mut release = Finder::of(match language {
        Language::Postgres => RELEASE,
        Language::MySql => XA_RELEASE,
    });
    let (mut works, mut fenced) = (false, false);
    let mut buffer = [0; 8192];
    loop {
        let n = from.read(&mut buffer).await?;
        if n == 0 {
            return Ok(());
        }
        let _ = held.wait_for(|holding| !holding).await;
        works |= match language {
            Language::Postgres => work.iter_mut().any(|it| it.complete_in(&buffer[..n])),
            Language::MySql => xa_work.complete_in(&buffer[..n]),
        };
        works &= !release.complete_in(&buffer[..n]);
        fenced |= fence.complete_in(&buffer[..n]);
        let commits_last = last_commit.complete_in(&buffer[..n]) && works;
        let goes_on = (begin.complete_in(&buffer[..n]) | chain.complete_in(&buffer[..n])) && fenced;
        let commits = match language {
            Language::Postgres => commits_last || goes_on,
            Language::MySql => xa_commit.complete_in(&buffer[..n]) && works,
        };
        if commits {
            fenced = false;
            let strike = {
                let mut plan = control.plan();
                let next = (!plan.at_commit.is_empty()).then(|| plan.at_commit.remove(0));
                plan.struck += usize::from(next.is_some());
                next
            };
            match strike {
                Some(AtCommit::CutBefore) => return Ok(()),
                Some(AtCommit::FreezeBefore) => freeze().await,
                Some(after) => {
                    met.send_replace(Some(after));
                }
                None => {}
            }
        }
        to.write_all(&buffer[..n]).await?;
    }
}

async fn answers(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    language: Language,
    control: &Control,
    met: watch::Receiver<Option<AtCommit>>,
) -> std::io::Result<()> {
    let mut held = control.holding.subscribe();
    let mut commits = Finder::of(COMMIT);
    let mut last = LastAnswer::default();
    let mut buffer = [0; 8192];
    loop {
        let n = from.read(&mut buffer).await?;
        if n == 0 {
            return Ok(());
        }
        let _ = held.wait_for(|holding| !holding).await;
        let strike = *met.borrow();
        if let Some(strike) = strike {
            let is_complete = match language {
                Language::Postgres => commits.complete_in(&buffer[..n]),
                Language::MySql => last.complete_in(&buffer[..n]),
            };
            if is_complete {
                match strike {
                    AtCommit::FreezeAfter => freeze().await,
                    AtCommit::CutBefore | AtCommit::CutAfter | AtCommit::FreezeBefore => {
                        return Ok(());
                    }
                }
            }
            continue;
        }
        to.write_all(&buffer[..n]).await?;
    }
}

async fn freeze() {
    // Simulates a network partition, which lasts until `FaultProxy::cut`.
    tokio::time::sleep(Duration::MAX).await;
}

/// Finds MariaDB's last response to a multi-statement query.
#[derive(Default)]
struct LastAnswer(Vec<u8>);

impl LastAnswer {
    fn complete_in(&mut self, bytes: &[u8]) -> bool {
        self.0.extend_from_slice(bytes);
        while let [low, middle, high, _, rest @ ..] = &self.0[..] {
            let length = usize::from(*low) | usize::from(*middle) << 8 | usize::from(*high) << 16;
            let Some(packet) = rest.get(..length) else {
                return false;
            };
            // An error ends the response. An OK packet, or the one after the last row, has two one-byte numbers before
            // the status and its "more" bit.
            let is_last = match packet {
                [0xff, ..] => true,
                [0x00 | 0xfe, _, _, status, ..] => status & 0x08 == 0,
                _ => false,
            };
            self.0.drain(..4 + length);
            if is_last {
                return true;
            }
        }
        false
    }
}

/// Finds a byte string in a stream, even if it is split across reads.
struct Finder {
    word: &'static [u8],
    seen: Vec<u8>,
}

impl Finder {
    const fn of(word: &'static [u8]) -> Self {
        Self {
            word,
            seen: Vec::new(),
        }
    }

    fn complete_in(&mut self, bytes: &[u8]) -> bool {
        self.seen.extend_from_slice(bytes);
        let length = self.word.len();
        let found = self.seen.windows(length).any(|window| window == self.word);
        let keep = if found { 0 } else { length - 1 };
        self.seen.drain(..self.seen.len().saturating_sub(keep));
        found
    }
}
