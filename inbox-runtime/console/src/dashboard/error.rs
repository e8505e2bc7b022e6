//! The page for a request that failed.

use axum::response::{IntoResponse as _, Response};
use maud::html;

use super::components::with_code;
use super::frame::{Refresh, frame};
use super::request::{PageError, PageRequest, Params};
use crate::format::line;

pub(super) fn error_page(request: &PageRequest<'_>, is_action: bool, error: PageError) -> Response {
    let PageError(status, message) = error;
    let (refresh, back) = if is_action {
        (Refresh::Never, Some(request.params.without("done")))
    } else if status.is_server_error() {
        (Refresh::Live, None)
    } else {
        // The same parameters would fail again.
        let view = request.params.get("view").unwrap_or_default();
        let has_more = request.params.without("view").pairs().next().is_some();
        let list = match view {
            "consumer" => "consumers",
            "dead-letters" | "causes" | "waiting" | "outbox" | "audit" | "find" if has_more => view,
            _ => "overview",
        };
        (Refresh::Manual, Some(Params::view(list)))
    };
    let content = html! {
        div.banner.bad role="alert" { h1 { "Request failed" } p #error { (with_code(&line(&message))) } }
        @match back {
            Some(back) => p { a href=(back.link()) { "Go back" } },
            None => p.note { "This page keeps trying." },
        }
    };
    (status, frame(request, "Request failed", refresh, &content)).into_response()
}
