//! The ways in which a process lets go of a message.

use inbox_core::adapter::Disposition;

use crate::db::{Delay, FailureText};

/// How a delivery is settled, or a row's lease ends. Unless a row is released, its ordering key advances.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Settlement {
    /// The message is finished. A stored row is marked as done unless its dead letter has ended it, and any other row is
    /// deleted.
    Finish,
    /// Like `Finish`, but the handler's transaction has already marked the row as done.
    Done,
    /// The message is due again after the `delay`, or else at its old position. Without an `error`, a row keeps its
    /// previous one.
    Release {
        delay: Option<Delay>,
        error: Option<FailureText>,
    },
}

impl Settlement {
    /// Returns a message as it came.
    pub(crate) const UNTRIED: Self = Self::Release {
        delay: None,
        error: None,
    };

    pub(crate) const fn is_release(&self) -> bool {
        matches!(self, Self::Release { .. })
    }

    pub(super) fn disposition(&self) -> Disposition {
        match self {
            Self::Finish | Self::Done => Disposition::Ack,
            Self::Release { delay, .. } => Disposition::Nack {
                delay: delay.map(|it| it.time),
            },
        }
    }
}
