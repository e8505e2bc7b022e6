//! The webhook endpoint, and a client that takes little CPU time from them.

use std::net::SocketAddr;
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_runtime::Envelope;
use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
use sha2::Sha256;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::Result;
use crate::workload::Work;

const PATH: &str = "/orders";
const SECRET: &str = "known to both ends of the benchmark";

pub(super) fn webhook() -> Webhook {
    Webhook::new(PATH, HmacHeader::new("x-signature", SECRET))
}

/// Sends one request at a time on one connection, until no message is left.
pub(super) async fn send(to: SocketAddr, work: Arc<Work>) -> Result<()> {
    let mut connection = BufReader::new(TcpStream::connect(to).await?);
    while let Some(message) = work.take() {
        let request = request(message)?;
        connection.write_all(&request).await?;
        let mut response = String::new();
        while connection.read_line(&mut response).await? > "\r\n".len() {}
        if !response.starts_with("HTTP/1.1 200") {
            return Err(format!("unexpected response: {response:?}").into());
        }
    }
    Ok(())
}

/// Returns a signed request.
fn request(message: &Envelope) -> Result<Vec<u8>> {
    let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes())?.chain_update(&message.payload);
    let head = format!(
        "POST {PATH} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         webhook-id: {id}\r\nx-signature: {}\r\n\r\n",
        message.payload.len(),
        hex::encode(mac.finalize().into_bytes()),
        id = message.id.as_deref().unwrap_or_default(),
    );
    Ok([head.as_bytes(), &message.payload].concat())
}
