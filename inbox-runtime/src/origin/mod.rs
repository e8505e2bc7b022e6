//! Where a message came from, and so who has it until it is finished.
//!
//! A reference to an [`Origin`] only answers questions. [Settling](Origin::settle) consumes it.

mod leases;
mod prefetch;
mod settlement;
mod window;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::Envelope;
use inbox_core::adapter::{Delivery, Disposition, Peer, Settle, SettleToken};

pub(crate) use self::leases::{LeaseGuard, Leases};
pub(crate) use self::prefetch::{Prefetch, PrefetchSlot};
pub(crate) use self::settlement::Settlement;
pub(crate) use self::window::Window;
use crate::db::LeasedRow;

pub(crate) enum Origin {
    /// A broker, which delivers the message again unless it is acked.
    Broker(Unacked),
    /// The sender of a webhook, who waits for the response, and may never retry.
    Sender(Unacked),
    /// A direct call, whose caller gets the outcome.
    Call { is_redelivered: bool },
    /// A row of the messages table, which this process has leased.
    Row(LeaseGuard),
}

/// An adapter's delivery, with the means to settle it.
pub(crate) struct Unacked {
    pub(crate) settle: Arc<dyn Settle>,
    pub(crate) token: SettleToken,
    pub(crate) slot: PrefetchSlot,
    is_flagged: bool,
    /// Zero if the broker does not count deliveries.
    earlier_deliveries: u32,
}

impl Origin {
    /// Separates a delivery's message from the means to settle it.
    pub(crate) fn split(
        delivery: Delivery,
        peer: Peer,
        settle: Arc<dyn Settle>,
        slot: PrefetchSlot,
    ) -> (Envelope, Self) {
        let unacked = Unacked {
            settle,
            token: delivery.token,
            slot,
            is_flagged: delivery.redelivered,
            earlier_deliveries: delivery.earlier_deliveries.unwrap_or(0),
        };
        match peer {
            Peer::Broker => (delivery.envelope, Self::Broker(unacked)),
            _ => (delivery.envelope, Self::Sender(unacked)),
        }
    }

    /// Ends a row's lease. A delivery is returned instead, so that the caller can send several dispositions together.
    pub(crate) fn settle(self, settlement: Settlement) -> Option<(Unacked, Disposition)> {
        match self {
            Self::Broker(it) | Self::Sender(it) => return Some((it, settlement.disposition())),
            Self::Row(lease) => lease.end(settlement),
            Self::Call { .. } => {}
        }
        None
    }

    const fn unacked(&self) -> Option<&Unacked> {
        match self {
            Self::Broker(delivery) | Self::Sender(delivery) => Some(delivery),
            Self::Call { .. } | Self::Row(_) => None,
        }
    }

    pub(crate) fn row(&self) -> Option<&LeasedRow> {
        match self {
            Self::Row(lease) => Some(lease.row()),
            _ => None,
        }
    }

    /// Returns `true` if the message is sure to come again unless it is finished, and is then flagged as redelivered.
    pub(crate) const fn is_durable(&self) -> bool {
        matches!(self, Self::Broker(_) | Self::Row(_))
    }

    /// Returns `true` if a message that is not [redelivered](Self::is_redelivered) has no attempts that its claim must read.
    pub(crate) fn is_untried(&self) -> bool {
        match self {
            Self::Broker(_) => true,
            Self::Row(lease) => lease.row().is_untried(),
            Self::Sender(_) | Self::Call { .. } => false,
        }
    }

    /// Returns `true` if an earlier attempt may have started, and may have killed its process.
    pub(crate) fn is_redelivered(&self) -> bool {
        match self {
            Self::Broker(it) | Self::Sender(it) => it.is_flagged || it.earlier_deliveries > 0,
            Self::Call { is_redelivered } => *is_redelivered,
            Self::Row(lease) => lease.row().lost_leases > 0,
        }
    }

    /// Returns `true` for a waiting row that runs under the lease of its key's head.
    pub(crate) const fn is_follower(&self) -> bool {
        matches!(self, Self::Row(lease) if lease.is_follower)
    }

    /// Returns the number of earlier deliveries, or zero if the source does not count them.
    pub(crate) fn earlier_deliveries(&self) -> u32 {
        self.unacked().map_or(0, |it| it.earlier_deliveries)
    }

    /// Returns how long the message waited in the database after its last try.
    pub(crate) fn waited(&self) -> Option<Duration> {
        self.row()?.waited
    }

    /// Returns the name of the operator's request to run this processed message again.
    pub(crate) fn rerun(&self) -> Option<&str> {
        self.row()?.kind.rerun()
    }

    /// Returns `true` if the source is short of room for other deliveries.
    pub(crate) fn is_in_the_way(&self) -> bool {
        self.unacked().is_some_and(|it| it.slot.is_scarce())
    }

    /// Returns `true` if the message can no longer be settled, because its source has taken it back.
    pub(crate) fn is_revoked(&self) -> bool {
        match self {
            Self::Broker(it) | Self::Sender(it) => it.settle.is_revoked(&it.token),
            Self::Call { .. } => false,
            Self::Row(lease) => lease.is_lost(),
        }
    }
}
