//! Internals for `inbox-runtime` and our tests. Not covered by semantic versioning.

pub use crate::after_commit::AfterCommit;
pub use crate::database::Backend;
pub use crate::database::errors::{self, ErrorClass};
pub use crate::database::outbox::{channel, storable_key};
pub use crate::derived::deduplication_id;
pub use crate::error::{chain, with_causes};
pub use crate::fault::{StatementFault, WatchedLoan};
pub use crate::handler::batch::{DecodeBatch, SingleMessage};
pub use crate::handler::function::{Handler, HandlerFuture, HandlerSteps, HandlerTx};
pub use crate::handler::hooks::Hooks;
pub use crate::handler::isolation::Isolation;
pub use crate::handler::middleware::{TxGuard, with_middleware};
pub use crate::handler::outcome::{CallError, HandlerOutcome};
pub use crate::handler::registration::{HandlerOn, SameDatabase};
pub use crate::handler::spec::{BatchLimits, HandlerSpec, Mode};
pub use crate::handler::state::{StateMap, StateRequirement};
pub use crate::handler::steps::{
    StepLimit, StepRequest, StepResult, StepStart, lend_tx, worker_steps,
};
pub use crate::message::{
    CLOUD_EVENTS_JSON, CONTENT_ENCODING, ConsumerName, IdProblem, InvalidConsumerName,
    InvalidDocument, MAX_CREATED_AHEAD, MAX_ID_BYTES, PayloadHash, StoredId, encoded_twice,
    inventory, is_absent, key_bytes, key_text, limit_decompression, read_document,
    restore_unsigned, stored_id, take_unsigned, unusable_at, write_document,
};
pub use crate::outgoing::{
    Cause, Published, RunningCall, Target, check_without_tenant, default_created_at,
};
pub use crate::publish::{MAX_DESTINATION_BYTES, application_writes};
pub use crate::tx::{WorkerTx, loan_defaults, unwatched, watch_loan};

/// Changes the driver's transaction depth.
pub mod driver {
    pub use crate::driver::{
        begin, begin_statement, commit, depth, flush, rollback, start_rollback,
    };
}
