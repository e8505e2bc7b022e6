//! A delivery from its arrival until it is settled. The jobs of its consumers share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use inbox_core::Envelope;
use inbox_core::adapter::{Delivery, Disposition, Peer, Settle, SettleToken};

use super::prefetch::Slot;
use crate::process::{LeasedRow, Revocable};

pub(crate) struct Receipt {
    pub(super) at: Instant,
    pub(super) peer: Peer,
    pub(super) settle: Arc<dyn Settle>,
    pub(super) token: SettleToken,
    pub(super) slot: Slot,
    /// `None` unless the message was leased from the database.
    pub(super) row: Option<Arc<LeasedRow>>,
    pub(super) is_redelivered: bool,
    /// Zero if the broker does not count deliveries.
    pub(super) earlier_deliveries: u32,
    pub(super) jobs: usize,
    pub(super) acked_jobs: AtomicUsize,
}

impl Receipt {
    /// Separates a delivery's message from the means to settle it.
    pub(crate) fn split(
        delivery: Delivery,
        peer: Peer,
        settle: Arc<dyn Settle>,
        slot: Slot,
        row: Option<Arc<LeasedRow>>,
    ) -> (Envelope, Self) {
        let earlier_deliveries = delivery.earlier_deliveries.unwrap_or(0);
        let receipt = Self {
            at: Instant::now(),
            peer,
            settle,
            token: delivery.token,
            slot,
            row,
            is_redelivered: delivery.redelivered || earlier_deliveries > 0,
            earlier_deliveries,
            jobs: 1,
            acked_jobs: 0.into(),
        };
        (delivery.envelope, receipt)
    }

    /// Returns `true` if a broker or the database keeps the message until it is acked.
    pub(super) fn is_from_broker(&self) -> bool {
        self.peer == Peer::Broker
    }

    /// Returns how long the message waited in the database after its last try.
    pub(super) fn waited(&self) -> Option<Duration> {
        self.row.as_ref()?.waited
    }

    /// Ends one job's part. The last job gets the receipt and the disposition, which is an ack only if every job acked.
    pub(super) fn close(self: Arc<Self>, disposition: Disposition) -> Option<(Self, Disposition)> {
        if disposition == Disposition::Ack {
            self.acked_jobs.fetch_add(1, Ordering::Relaxed);
        }
        let mut receipt = Arc::into_inner(self)?;
        let disposition = match disposition {
            Disposition::Ack if *receipt.acked_jobs.get_mut() < receipt.jobs => {
                Disposition::Nack { delay: None }
            }
            disposition => disposition,
        };
        Some((receipt, disposition))
    }
}

impl Revocable for Receipt {
    fn is_revoked(&self) -> bool {
        self.settle.is_revoked(&self.token)
    }
}
