//! A lightweight client that sends signed requests over many connections.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Instant;

use futures_util::future::try_join_all;
use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_runtime::Envelope;
use sha2::Sha256;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::Result;
use crate::latencies::Latencies;
use crate::stopwatch::{Pid, Stopwatch, Taken};
use crate::workload::Work;

pub(super) const CONNECTIONS: u32 = 64;
pub(super) const PATH: &str = "/orders";
pub(super) const SECRET: &str = "known to both ends of the benchmark";

/// Requests that are sent before the clock starts, so that statements are prepared.
pub(super) const WARM_UP: usize = 1_000;

pub(super) fn mac(body: &[u8]) -> Result<Hmac<Sha256>> {
    Ok(Hmac::<Sha256>::new_from_slice(SECRET.as_bytes())?.chain_update(body))
}

/// Sends all of `work` from a separate thread. On the server's runtime, a busy server would delay the requests.
pub(super) async fn send(to: SocketAddr, work: &Work, server: Pid) -> Result<(Taken, Latencies)> {
    let requests: Vec<_> = work.messages().iter().map(request).collect::<Result<_>>()?;
    let sending = move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_io().build()?.block_on(async {
            let mut connections = Vec::new();
            for _ in 0..CONNECTIONS {
                connections.push(BufReader::new(TcpStream::connect(to).await?));
            }
            let (warm_up, measured) = requests.split_at(WARM_UP);
            share_out(warm_up, &mut connections).await?;
            let stopwatch = Stopwatch::start(Some(server))?;
            let micros = share_out(measured, &mut connections).await?;
            Ok((stopwatch.stop(measured.len())?, Latencies::of(micros)))
        })
    };
    tokio::task::spawn_blocking(sending).await?
}

fn request(message: &Envelope) -> Result<Vec<u8>> {
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         webhook-id: {}\r\nx-signature: {}\r\n\r\n",
        message.payload.len(),
        message.id.as_deref().unwrap_or_default(),
        hex::encode(mac(&message.payload)?.finalize().into_bytes()),
    );
    Ok([head.as_bytes(), &message.payload].concat())
}

/// Sends one request at a time on each connection, and returns the latencies in microseconds.
async fn share_out(
    requests: &[Vec<u8>],
    connections: &mut [BufReader<TcpStream>],
) -> Result<Vec<f64>> {
    let requests = RefCell::new(requests.iter());
    let next = || requests.borrow_mut().next();
    let sending = connections.iter_mut().map(async |connection| {
        let mut micros = Vec::new();
        let mut head = String::new();
        while let Some(request) = next() {
            let sent = Instant::now();
            connection.write_all(request).await?;
            head.clear();
            // A success has no body.
            while connection.read_line(&mut head).await? > "\r\n".len() {}
            if !head.starts_with("HTTP/1.1 200") {
                return Err(format!("unexpected response: {head:?}").into());
            }
            micros.push(sent.elapsed().as_secs_f64() * 1e6);
        }
        Result::Ok(micros)
    });
    Ok(try_join_all(sending).await?.concat())
}
