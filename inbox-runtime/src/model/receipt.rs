//! A delivery from its receipt until it is settled. The jobs of its consumers share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use inbox_core::{MessageId, Settle, SettleToken, Verdict};
use tokio::sync::OwnedSemaphorePermit;

pub(crate) struct Receipt {
    pub(crate) at: Instant,
    pub(crate) settle: Arc<dyn Settle>,
    pub(crate) token: SettleToken,
    /// Its place in the prefetch.
    pub(crate) slot: OwnedSemaphorePermit,
    /// `None` for what a broker delivered.
    pub(crate) stored: Option<Stored>,
    /// Whether an attempt may have begun before, and may have killed its process.
    pub(crate) is_redelivered: bool,
    /// As far as the broker tells.
    pub(crate) earlier_deliveries: u32,
    pub(crate) jobs: usize,
    pub(crate) acked_jobs: AtomicUsize,
}

impl Receipt {
    /// The consumer for which the message waited in the database.
    pub(crate) fn stored_for(&self) -> Option<&str> {
        self.stored.as_ref()?.consumer.as_deref()
    }

    /// Ends one job's part. The last one gets the receipt, and the verdict for all: an ack only if each said so.
    pub(crate) fn close(self: Arc<Self>, verdict: Verdict) -> Option<(Self, Verdict)> {
        if verdict == Verdict::Ack {
            self.acked_jobs.fetch_add(1, Ordering::Relaxed);
        }
        let mut receipt = Arc::into_inner(self)?;
        let verdict = match verdict {
            Verdict::Ack if *receipt.acked_jobs.get_mut() < receipt.jobs => {
                Verdict::HandBack { delay: None }
            }
            verdict => verdict,
        };
        Some((receipt, verdict))
    }
}

/// What the row says of a message that waited in the database.
pub(crate) struct Stored {
    /// `None`: it goes to whoever takes its type.
    pub(crate) consumer: Option<String>,
    /// The id under which that consumer claims it, whatever the configuration says by now.
    pub(crate) id: Option<MessageId>,
    /// Since it was first parked, or replayed.
    pub(crate) waited: Duration,
    /// Why the row is no message any more.
    pub(crate) unreadable: Option<String>,
}
