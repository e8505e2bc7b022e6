//! The requests about steps that share transactions. `process/steps/requests.rs` writes them.

use std::sync::Arc;

use super::writer::Writer;
use crate::db::{Probe, Server, StepState, StepWrite};

/// A committed write, with its server if the inbox waits for standbys.
pub(crate) type Written = Result<(StepState, Option<Server>), WriteFailed>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteFailed {
    pub(crate) may_have_committed: bool,
    /// Whether it has met a lock, a timeout or a read-only server.
    pub(crate) is_locked_out: bool,
}

pub(crate) struct StepWriters {
    /// Probes have their own turns, because they need not wait for a commit. The reply is `true` for a new message.
    pub(crate) probes: Writer<Probe, bool>,
    pub(crate) writes: Writer<Arc<StepWrite>, Written>,
}

impl Default for StepWriters {
    /// With one turn, a request would usually wait for a whole group before its own, and a frozen connection would stop
    /// all steps. More turns make the groups smaller, and take sessions from the handlers' transactions.
    fn default() -> Self {
        Self {
            probes: Writer::new(2),
            writes: Writer::new(2),
        }
    }
}
