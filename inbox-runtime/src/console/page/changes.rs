//! What a form asks for: said first where it takes many or cannot be taken back, and then done.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use maud::html;

use super::parts::frame;
use super::view::{Params, Problem, Visit};
use crate::admin::operator::{Act, Operator};
use crate::console::readable::line;
use crate::db::{InboxDatabase, Sleepers};

/// How long the browser waits for an act. A longer one goes on by itself, and the page shows when it has ended.
const PATIENCE: Duration = Duration::from_secs(3);

/// `form` has the parameters of the visit too.
pub(super) async fn change<Db: InboxDatabase>(
    operator: &Arc<Operator<Db>>,
    visit: &Visit<'_>,
    form: &Params,
    by: String,
) -> Result<Response, Problem> {
    let plan = operator.plan(act(form)?).await?;
    let back = visit.params.without("done");
    if plan.needs_consent && form.get("sure").is_none() {
        let counted_at = match &plan.act {
            Act::ReplayAll(filter) | Act::DiscardAll(filter) => filter.counted_at,
            _ => None,
        };
        let question = html! {
            h1 { "Are you sure?" }
            p { "This will " strong { (line(&plan.what)) } ", in the name of " (line(&by)) "." }
            form.heading method="post" {
                @for name in ["token", "act", "number"] { input type="hidden" name=(name) value=[form.get(name)]; }
                input type="hidden" name="counted_at" value=[counted_at];
                button name="sure" value="yes" { "Yes, do it" }
                a href=(back.link()) { "No, go back" }
            }
        };
        return Ok(Html(frame(visit, "Are you sure?", false, &question).0).into_response());
    }
    let back = if matches!(plan.act, Act::Discard(_)) {
        back.without("id")
    } else {
        back
    };
    let (next, operator) = (back.with("done", &plan.name).link(), Arc::clone(operator));
    // A task of its own, so that a browser that goes away cuts nothing short.
    let doing = tokio::spawn(async move { operator.perform(&plan, &by, &|_| ()).await });
    if let Ok(Ok(Err(refusal))) = tokio::time::timeout(PATIENCE, doing).await {
        return Err(refusal.into());
    }
    Ok(Redirect::to(&next).into_response())
}

fn act(form: &Params) -> Result<Act, Problem> {
    Ok(
        match (form.get("act").unwrap_or_default(), form.number("number")?) {
            ("replay", Some(id)) => Act::Replay(id),
            ("replay-anyway", Some(id)) => Act::ReplayAnyway(id),
            ("replay-all", None) => Act::ReplayAll(form.filter()?),
            ("discard", Some(id)) => Act::Discard(id),
            ("discard-all", None) => Act::DiscardAll(form.filter()?),
            ("now", id) => Act::RetryNow(Sleepers {
                consumer: form.get("consumer").map(str::to_owned),
                id,
            }),
            ("resume", Some(head)) => Act::Resume(head),
            ("skip", Some(head)) => Act::Skip(head),
            ("outbox-retry", id) => id.map_or(Act::RetryAllOutbox, Act::RetryOutbox),
            ("outbox-discard", Some(id)) => Act::DiscardOutbox(id),
            _ => {
                return Err(Problem(
                    StatusCode::BAD_REQUEST,
                    "there is no such act, or it needs a `number`".to_owned(),
                ));
            }
        },
    )
}
