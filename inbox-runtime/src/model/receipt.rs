//! A delivery from its receipt until it is settled. The jobs of its consumers share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use inbox_core::{Disposition, MessageId, Settle, SettleToken};
use tokio::sync::OwnedSemaphorePermit;

use crate::db::{Aggregate, Lease};

pub(crate) struct Receipt {
    pub(crate) at: Instant,
    pub(crate) settle: Arc<dyn Settle>,
    pub(crate) token: SettleToken,
    /// Its place in the prefetch.
    pub(crate) slot: OwnedSemaphorePermit,
    /// `None` for what a broker delivered.
    pub(crate) stored: Option<Arc<Stored>>,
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

    /// The row of a stored message. Whatever is written about such a message is guarded by its lease.
    pub(crate) fn kept_row(&self) -> Option<&Stored> {
        self.stored.as_deref().filter(|stored| stored.is_kept)
    }

    /// For how long it has waited in the database after an earlier try.
    pub(crate) fn waited(&self) -> Option<Duration> {
        self.stored.as_ref()?.waited
    }

    /// Ends one job's part. The last one gets the receipt, and the verdict for all: an ack only if each said so.
    pub(crate) fn close(self: Arc<Self>, verdict: Disposition) -> Option<(Self, Disposition)> {
        if verdict == Disposition::Ack {
            self.acked_jobs.fetch_add(1, Ordering::Relaxed);
        }
        let mut receipt = Arc::into_inner(self)?;
        let verdict = match verdict {
            Disposition::Ack if *receipt.acked_jobs.get_mut() < receipt.jobs => {
                Disposition::Nack { delay: None }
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
    /// Without `consumer`: the one that gets it all the same, as a broker would deliver it.
    pub(crate) only_for: Option<String>,
    /// The id under which that consumer claims it, whatever the configuration says by now.
    pub(crate) id: Option<MessageId>,
    pub(crate) lease: Lease,
    /// Whether the row stays when the message is finished, as in stored mode. A parked one is deleted.
    pub(crate) is_kept: bool,
    /// Whether its handler's transaction has marked it as done, so that the ack need not.
    pub(crate) is_done: AtomicBool,
    /// The aggregate whose head it is.
    pub(crate) aggregate: Option<Aggregate>,
    pub(crate) lost_leases: u32,
    /// Since it was stored on receipt.
    pub(crate) age: Option<Duration>,
    /// Since it was last parked, released or replayed.
    pub(crate) waited: Option<Duration>,
    /// Why the row is no message any more.
    pub(crate) unreadable: Option<String>,
}

impl Stored {
    /// The consumer that it goes to, if it is not for all.
    pub(crate) fn addressee(&self) -> Option<&str> {
        self.consumer.as_deref().or(self.only_for.as_deref())
    }
}
