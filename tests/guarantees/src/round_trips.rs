//! Records the round trips between a client and PostgreSQL as they pass a [`Tap`].

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::tap::{From, Listener, Tap};

/// Everything that a client sent before it waited for the server to be ready again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// The SQL of all queries and statements, including those that were only prepared.
    pub asked: Vec<String>,
    /// How many statements the server completed.
    pub statements: usize,
}

impl RoundTrip {
    /// Returns `true` if any of the SQL contains `part`.
    #[must_use]
    pub fn says(&self, part: &str) -> bool {
        self.asked.iter().any(|text| text.contains(part))
    }
}

/// The round trips of all connections, in order, excluding the startup handshake.
#[derive(Debug, Clone, Default)]
pub struct RoundTrips(Arc<Mutex<Vec<RoundTrip>>>);

impl RoundTrips {
    /// Starts a recording proxy to the server at `target`.
    pub async fn tap(&self, target: SocketAddr) -> Tap {
        let trips = self.clone();
        Tap::to(target, move || Conversation {
            trips: trips.clone(),
            client: Vec::new(),
            server: Vec::new(),
            started: false,
            prepared: HashMap::new(),
            bound: String::new(),
            asking: RoundTrip::default(),
            // The startup handshake.
            awaited: 1,
            counts: false,
        })
        .await
    }

    /// Returns the round trips since the last [`take`](Self::take).
    #[must_use]
    pub fn seen(&self) -> Vec<RoundTrip> {
        self.lock().clone()
    }

    /// Removes and returns the recorded round trips.
    #[must_use]
    pub fn take(&self) -> Vec<RoundTrip> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<RoundTrip>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection.
struct Conversation {
    trips: RoundTrips,
    client: Vec<u8>,
    server: Vec<u8>,
    started: bool,
    prepared: HashMap<String, String>,
    bound: String,
    asking: RoundTrip,
    /// The number of outstanding `ReadyForQuery` messages.
    awaited: usize,
    /// Whether the current round trip is more than the startup handshake.
    counts: bool,
}

impl Listener for Conversation {
    fn hear(&mut self, from: From, bytes: &[u8]) {
        match from {
            From::Client => {
                self.client.extend_from_slice(bytes);
                if !self.started {
                    self.started = take_start(&mut self.client);
                }
                while self.started
                    && let Some((kind, body)) = take_message(&mut self.client)
                {
                    self.asks(kind, &body);
                }
            }
            // The single byte with which the server declines TLS.
            From::Server if !self.started => {}
            From::Server => {
                self.server.extend_from_slice(bytes);
                while let Some((kind, _)) = take_message(&mut self.server) {
                    self.answers(kind);
                }
            }
        }
    }
}

impl Conversation {
    fn asks(&mut self, kind: u8, body: &[u8]) {
        let mut texts = body.split(|byte| *byte == 0);
        let mut text = || String::from_utf8_lossy(texts.next().unwrap_or_default()).into_owned();
        match kind {
            b'Q' => self.asking.asked.push(text()),
            b'P' => {
                let (name, query) = (text(), text());
                self.asking.asked.push(format!("PREPARE {query}"));
                self.prepared.insert(name, query);
            }
            b'B' => {
                let (_portal, name) = (text(), text());
                self.bound = self.prepared.get(&name).cloned().unwrap_or_default();
            }
            b'E' => self.asking.asked.push(self.bound.clone()),
            _ => {}
        }
        if matches!(kind, b'Q' | b'S') {
            self.awaited += 1;
            self.counts = true;
        }
    }

    fn answers(&mut self, kind: u8) {
        match kind {
            // CommandComplete, EmptyQueryResponse
            b'C' | b'I' => self.asking.statements += 1,
            // ReadyForQuery
            b'Z' => {
                self.awaited = self.awaited.saturating_sub(1);
                // Pipelined requests count as one round trip.
                if self.awaited == 0 && std::mem::take(&mut self.counts) {
                    self.trips.lock().push(std::mem::take(&mut self.asking));
                }
            }
            _ => {}
        }
    }
}

/// Removes one complete message, and returns its type and body.
fn take_message(bytes: &mut Vec<u8>) -> Option<(u8, Vec<u8>)> {
    let length = u32::from_be_bytes(*bytes.get(1..)?.first_chunk::<4>()?) as usize;
    if bytes.len() <= length {
        return None;
    }
    let message: Vec<u8> = bytes.drain(..=length).collect();
    Some((message[0], message[5..].to_vec()))
}

/// Removes the startup message or the request for TLS that precedes it. Returns `true` for the startup message.
fn take_start(bytes: &mut Vec<u8>) -> bool {
    const VERSION_3: u32 = 196_608;
    const SSL_REQUEST: u32 = 80_877_103;
    let Some([length, version]) = bytes
        .first_chunk::<8>()
        .map(|head| [&head[..4], &head[4..]].map(|n| u32::from_be_bytes(n.try_into().unwrap())))
    else {
        return false;
    };
    assert!(
        matches!(version, VERSION_3 | SSL_REQUEST),
        "unexpected startup message"
    );
    let whole = bytes.len() >= length as usize;
    if whole {
        bytes.drain(..length as usize);
    }
    whole && version == VERSION_3
}
