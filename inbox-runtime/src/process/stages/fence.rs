//! The fence stage proves that the open transaction is still the one that made the claims, which `Ok` does not.
//!
//! The database runs the check just before COMMIT, and does not commit if it fails (`db/*/commit.rs`). This file
//! says what to check, and explains the failures.

use inbox_core::__internal::Isolation;
use smallvec::SmallVec;

use crate::context::Context;
use crate::db::{
    AttemptCounts, ClaimKey, CommitOutcome, CommitRequest, FailureText, InboxDatabase, Lease,
    Session,
};
use crate::process::failure::{Failure, FailureKind};
use crate::process::group::Group;

pub(in crate::process) struct Fence<'a> {
    claims: SmallVec<ClaimKey<'a>, 1>,
    /// The leases of the stored messages. Marking those as done proves that the leases were not lost.
    leases: Vec<Lease>,
    isolation: Isolation,
    /// Whether the commit has counted failures to remove.
    has_counts: bool,
    /// The error of the handler's last statement, which it did not return.
    swallowed: Option<String>,
}

pub(in crate::process) fn fence<'a, Db: InboxDatabase>(
    group: &'a Group<'_, Db>,
    session: &Session<Db>,
) -> Fence<'a> {
    let rows = group.claimed().filter_map(|it| it.message.origin.row());
    let done = rows.filter(|row| group.handler.marks_done(row));
    Fence {
        claims: group
            .claimed()
            .map(|member| member.key(group.handler))
            .collect(),
        leases: done.map(|row| row.lease).collect(),
        isolation: group.handler.begin.isolation,
        has_counts: group
            .claimed()
            .any(|member| member.counted() != AttemptCounts::default()),
        swallowed: session.last_statement_error().map(str::to_owned),
    }
}

impl<'a> Fence<'a> {
    /// Creates the fence for a single claim without earlier attempts.
    pub(in crate::process) fn of_one<Db: InboxDatabase>(
        claim: ClaimKey<'a>,
        isolation: Isolation,
        session: &Session<Db>,
    ) -> Self {
        Self {
            claims: SmallVec::inline([claim]),
            isolation,
            leases: Vec::new(),
            has_counts: false,
            swallowed: session.last_statement_error().map(str::to_owned),
        }
    }

    pub(in crate::process) fn request(&self) -> CommitRequest<'_> {
        CommitRequest {
            keys: &self.claims,
            leases: &self.leases,
            have_failures: self.has_counts,
            isolation: self.isolation,
        }
    }

    /// Explains an outcome in which the inbox committed nothing.
    pub(in crate::process) fn failure<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        outcome: &CommitOutcome,
    ) -> Failure {
        let caused_by = |what: &str, error: &sqlx::Error| Failure {
            cause: Some(Db::classify(error)),
            ..Failure::of_handler(format!("{what}: {}", FailureText::of_error(error).as_str()))
        };
        match outcome {
            CommitOutcome::Aborted => Failure::bug(format!(
                "the handler returned Ok although one of its statements failed, which aborted the transaction ({}); \
                 return the error, or run statements that may fail in `tx.savepoint()`",
                self.swallowed
                    .as_deref()
                    .unwrap_or("the error is not known")
            )),
            CommitOutcome::OpenSavepoint => Failure::bug(
                "a savepoint was neither released nor rolled back: a nested SeaORM transaction was dropped, \
                 `mem::forget` was used, or a timeout interrupted its release",
            ),
            CommitOutcome::SurplusRollback => Failure::bug(
                "the handler returned Ok although a nested `begin` failed or was interrupted, for example by a \
                 timeout, which made sqlx roll back the handler's transaction; return that error",
            ),
            CommitOutcome::InterruptedNested => Failure::bug(
                "the handler returned Ok although a nested `commit` or `begin` was interrupted, for example by a \
                 timeout, which can make sqlx roll back earlier writes; return an error after that timeout",
            ),
            CommitOutcome::OutOfSync => Failure::bug(
                "the handler left a statement half-read (such as a COPY), so the connection is out of sync; read it \
                 to the end",
            ),
            CommitOutcome::FenceFailed(error) => {
                caused_by("the transaction could not be checked before COMMIT", error)
            }
            CommitOutcome::Refused(error) => caused_by("COMMIT was refused", error),
            CommitOutcome::Failed(error) => Failure::new(FailureKind::Infrastructure, error),
            _ if cx.is_behind_pooler() => {
                Failure::escaped("leave COMMIT and ROLLBACK to the inbox")
            }
            _ => Failure::bug(
                "the handler ended the inbox transaction itself (COMMIT, ROLLBACK, PREPARE TRANSACTION, or a \
                 statement that implies one); leave that to the inbox",
            ),
        }
    }
}
