//! The messages that every measurement uses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use inbox_runtime::Envelope;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::Result;

/// The consumer name in all claims.
pub(crate) const CONSUMER: &str = "bench";

pub(crate) const ACCOUNTS: i64 = 1_000;

/// In the row `ordered-failing`, the messages of one in this many accounts fail.
pub(crate) const FAILING_ONE_IN: i64 = 100;

pub(crate) const WORKERS: usize = 4;

/// The length of the note in a typical event.
pub(crate) const NOTE_BYTES: usize = 200;

/// Adds headers to a message, given its position.
pub(crate) type Headers = fn(Envelope, usize) -> Envelope;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OrderPlaced {
    pub(crate) account: i64,
    pub(crate) amount: i64,
    /// Pads the payload.
    pub(crate) note: String,
}

pub(crate) const fn is_failing(account: i64) -> bool {
    account % FAILING_ONE_IN == 0
}

/// Returns an endless sequence of random accounts.
pub(crate) fn random_accounts() -> impl Iterator<Item = i64> {
    std::iter::repeat_with(|| fastrand::i64(0..ACCOUNTS))
}

/// Messages in memory, and a cursor over them.
#[derive(Debug, Default)]
pub(crate) struct Work {
    messages: Vec<Envelope>,
    taken: AtomicUsize,
}

impl Work {
    /// Creates `count` orders with UUID-style ids, spread over all accounts.
    pub(crate) fn of(count: usize) -> Result<Arc<Self>> {
        Self::new(count, NOTE_BYTES, |message, _| message)
    }

    pub(crate) fn new(count: usize, note_bytes: usize, headers: Headers) -> Result<Arc<Self>> {
        Self::for_accounts(random_accounts().take(count), note_bytes, headers)
    }

    /// Creates one order for each of `accounts`.
    pub(crate) fn for_accounts(
        accounts: impl IntoIterator<Item = i64>,
        note_bytes: usize,
        headers: Headers,
    ) -> Result<Arc<Self>> {
        let mut random = fastrand::Rng::new();
        let note = note(note_bytes, &mut random);
        let messages = accounts
            .into_iter()
            .enumerate()
            .map(|(position, account)| {
                let order = OrderPlaced {
                    account,
                    amount: random.i64(1..1_000),
                    note: note.clone(),
                };
                let id = format!(
                    "{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}",
                    random.u32(..),
                    random.u16(..),
                    random.u16(..0x1000),
                    random.u16(0x8000..0xc000),
                    random.u64(..1 << 48)
                );
                let message = Envelope::new(serde_json::to_vec(&order)?).id(id);
                Ok(headers(message.message_type("OrderPlaced"), position))
            })
            .collect::<Result<_>>()?;
        Ok(Arc::new(Self {
            messages,
            taken: AtomicUsize::new(0),
        }))
    }

    /// Returns the same messages, none of which is taken.
    pub(crate) fn rewound(&self) -> Arc<Self> {
        Arc::new(Self {
            messages: self.messages.clone(),
            taken: AtomicUsize::new(0),
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn messages(&self) -> &[Envelope] {
        &self.messages
    }

    /// Runs `count` tasks that take these messages, and waits for all of them.
    pub(crate) async fn share<F>(
        self: Arc<Self>,
        count: usize,
        task: impl Fn(Arc<Self>) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let mut tasks = JoinSet::from_iter((0..count).map(|_| task(Arc::clone(&self))));
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        Ok(())
    }

    /// Takes the next message.
    pub(crate) fn take(&self) -> Option<&Envelope> {
        self.messages
            .get(self.taken.fetch_add(1, Ordering::Relaxed))
    }
}

/// Lists items with recurring words and random numbers. One repeated letter would cost almost nothing to compress.
fn note(bytes: usize, random: &mut fastrand::Rng) -> String {
    let mut note = String::new();
    while note.len() < bytes {
        let (item, quantity, cents) = (random.u32(..), random.u8(1..10), random.u16(..));
        note += &format!("item: {item:08x}, quantity: {quantity}, cents: {cents}; ");
    }
    note.truncate(bytes);
    note
}

/// Returns the id and the decoded payload, for the hand-written loop.
pub(crate) fn read(message: &Envelope) -> Result<(&str, OrderPlaced)> {
    let id = message.id.as_deref().ok_or("a message without an id")?;
    Ok((id, serde_json::from_slice(&message.payload)?))
}
