//! What the steps work with: a worker with its session, and the group in its hands.

mod abort;
mod begun;
mod call;
mod group;
mod report;
mod state;
mod unacked;
mod verdicts;

pub(super) use abort::{Abort, Barred, Failure, FailureKind, Refusal};
pub(super) use begun::{Asked, Begun};
pub(super) use call::{Unhandled, judge, supervise};
pub(super) use group::{Answers, Group, Jobs, Member, State};
pub(super) use report::{
    guarded, infrastructure, lease_lost, not_stored, record, report_collision, send_back,
    statement, storing,
};
pub(super) use state::Worker;
pub(crate) use verdicts::nack;
