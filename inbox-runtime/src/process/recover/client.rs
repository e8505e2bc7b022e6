//! A client acts on what it is told, so its message must not run later: no attempt, no parking, no dead letter.

use inbox_core::{HandlerError, Reply};

use crate::db::InboxDatabase;
use crate::model::{Job, Retry};
use crate::observe::Event;
use crate::process::worker::{Barred, Failure, FailureKind, send_back};

/// Its handler has failed, or rejected it.
pub(super) fn failed<Db: InboxDatabase>(job: &mut Job<Db>, failure: &Failure) -> Retry {
    // The client's mistake, for which no operator is to be called.
    if matches!(failure.kind, FailureKind::Rejected) {
        return send_back(job, Reply::Rejected);
    }
    job.counters().count(Event::Failure);
    tracing::warn!(
        source = job.route.source,
        failure = failure.text.as_str(),
        "the handler failed"
    );
    match failure.kind {
        FailureKind::Handler(Some(delay)) => Retry::Failed(delay.min(HandlerError::LONGEST_DELAY)),
        _ => send_back(job, Reply::Failed),
    }
}

pub(super) fn barred<Db: InboxDatabase>(job: &mut Job<Db>, why: &Barred) -> Retry {
    let reply = match why {
        Barred::Undecodable(text) => Reply::Invalid(text.as_str().to_owned()),
        // These three are left by a copy from another source.
        Barred::Parked => Reply::InProgress,
        Barred::DeadLetter | Barred::Exhausted => Reply::Failed,
    };
    send_back(job, reply)
}

pub(super) fn collision<Db: InboxDatabase>(job: &mut Job<Db>) -> Retry {
    job.counters().count(Event::Collision);
    send_back(job, Reply::OtherPayload)
}
