//! Deliberate faults for adapters.

use std::cell::Cell;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::middleware::Next;
use axum::response::Response;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Nothing,
    AcksAtDelivery,
    NeverAcks,
    DropsNacks,
    IgnoresDelays,
    DropsRepetitions,
    LosesOneInTen,
    AcksAllBefore,
    AcksAnotherForWhatIsUnknown,
    IsContentWithAnyToken,
    CountsTokensAnew,
    DeliversTooMuch,
    LosesWhatIsDropped,
    GoesOnAfterStop,
    SettlesNothingAfterStop,
    RepairsPayloads,
    LosesHeaders,
    InventsIds,
    HidesLosses,
    DoesNotCount,
    DoesNotExtend,
    AnswersOnce,
    SettlesTenAtMost,
    NeverReclaims,
    SwapsRedeliveries,
    // Faults of an HTTP endpoint.
    AcceptsAtOnce,
    AcceptsNacks,
    AcceptsWhatIsInvalid,
    PostponesWhatIsInvalid,
    OmitsRetryAfter,
}

thread_local! {
    /// The fault of the rigs that this thread creates. A type parameter would compile the suite once per fault.
    pub(crate) static FAULT: Cell<Fault> = const { Cell::new(Fault::Nothing) };
}

/// Middleware that injects the fault into a correct endpoint.
pub(crate) async fn falsify(State(fault): State<Fault>, request: Request, next: Next) -> Response {
    if fault == Fault::AcceptsAtOnce {
        let (head, body) = request.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        tokio::spawn(next.run(Request::from_parts(head, body.into())));
        return Response::default();
    }
    let (mut head, body) = next.run(request).await.into_parts();
    match (fault, head.status.as_u16()) {
        (Fault::AcceptsNacks, 503) | (Fault::AcceptsWhatIsInvalid, 400) => {
            head.status = StatusCode::OK
        }
        (Fault::PostponesWhatIsInvalid, 400) => head.status = StatusCode::SERVICE_UNAVAILABLE,
        (Fault::OmitsRetryAfter, _) => drop(head.headers.remove(RETRY_AFTER)),
        _ => {}
    }
    Response::from_parts(head, body)
}
