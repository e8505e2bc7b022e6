//! Records the AMQP frames that settle deliveries, as they pass a [`Tap`].

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::tap::{From, Listener, Tap};

/// A frame that settles deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettleFrame {
    /// Acks one delivery.
    Ack(u64),
    /// Acks all unsettled deliveries up to this tag.
    AckUpTo(u64),
    /// Requeues one delivery.
    Nack(u64),
    /// Any other method that settles a delivery. The adapter must never send one.
    Other(u16),
}

/// The frames of all connections, in order.
#[derive(Debug, Clone, Default)]
pub struct SettleFrames(Arc<Mutex<Vec<SettleFrame>>>);

impl SettleFrames {
    /// Starts a recording proxy to the broker at `target`.
    pub async fn tap(&self, target: SocketAddr) -> Tap {
        let frames = self.clone();
        Tap::to(target, move || Frames {
            frames: frames.clone(),
            bytes: Vec::new(),
            greeted: false,
        })
        .await
    }

    /// Returns the frames since the last [`take`](Self::take).
    #[must_use]
    pub fn seen(&self) -> Vec<SettleFrame> {
        self.lock().clone()
    }

    /// Removes and returns the recorded frames.
    #[must_use]
    pub fn take(&self) -> Vec<SettleFrame> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<SettleFrame>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The client's side of one connection.
struct Frames {
    frames: SettleFrames,
    bytes: Vec<u8>,
    greeted: bool,
}

/// The length of the protocol header: "AMQP" and the version.
const GREETING: usize = 8;
/// The length of a frame header: type, channel and size.
const HEAD: usize = 7;
const METHOD: u8 = 1;
const BASIC: u16 = 60;

impl Listener for Frames {
    fn hear(&mut self, from: From, bytes: &[u8]) {
        if from == From::Server {
            return;
        }
        self.bytes.extend_from_slice(bytes);
        if !self.greeted && self.bytes.len() >= GREETING {
            self.bytes.drain(..GREETING);
            self.greeted = true;
        }
        while self.greeted && self.bytes.len() >= HEAD {
            let length = u32::from_be_bytes(self.bytes[3..HEAD].try_into().unwrap()) as usize;
            if self.bytes.len() <= HEAD + length {
                return;
            }
            let frame: Vec<u8> = self.bytes.drain(..=HEAD + length).collect();
            if frame[0] == METHOD {
                self.frames.lock().extend(settles(&frame[HEAD..]));
            }
        }
    }
}

fn settles(method: &[u8]) -> Option<SettleFrame> {
    let number = |at: usize| u16::from_be_bytes([method[at], method[at + 1]]);
    if number(0) != BASIC {
        return None;
    }
    let tag = || u64::from_be_bytes(method[4..12].try_into().unwrap());
    match number(2) {
        80 if method[12] & 1 == 0 => Some(SettleFrame::Ack(tag())),
        80 => Some(SettleFrame::AckUpTo(tag())),
        // multiple off, requeue on
        120 if method[12] == 2 => Some(SettleFrame::Nack(tag())),
        // nack in another form, reject, recover
        other @ (120 | 90 | 100 | 110) => Some(SettleFrame::Other(other)),
        _ => None,
    }
}
