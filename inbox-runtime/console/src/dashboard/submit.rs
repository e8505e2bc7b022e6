//! Handles a submitted form: asks for confirmation if needed, then runs the action.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, AdminError};
use maud::{Html, html};

use super::components::with_code;
use super::find::unfinished;
use super::frame::{Refresh, frame};
use super::request::{PageError, PageRequest, Params, microseconds};
use crate::action::Action;
use crate::format::line;
use crate::found;
use crate::listed::Listed;
use crate::moment::timestamp;
use crate::rows::RowAction;

/// How long the browser waits for an action. A slower one continues in the background.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// `form` also contains the query parameters.
pub(super) async fn change<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    form: &Params,
    by: String,
) -> Result<Response, PageError> {
    let now = admin.now().await?;
    let as_of = form.time("as_of")?.unwrap_or(now);
    let (mut action, mut back) = (
        action(&form.with("as_of", microseconds(as_of)))?.limit_to(as_of),
        request.params.without("done"),
    );
    if form.get("sure") == Some("all-consumers") {
        action.allow_all_consumers();
    }
    let listed = form.number("count")?.zip(form.number("digest")?);
    action.limit_to_rows(listed.map(|(count, digest)| Listed {
        count: count.unsigned_abs(),
        digest,
    }));
    let confirmation = match form.get("sure") {
        Some(_) => Ok(None),
        None => action.confirmation(admin).await,
    };
    let confirmation = match confirmation {
        Ok(confirmation) => confirmation,
        Err(error) => return failure(request, error, &back),
    };
    if let Some(confirmation) = confirmation {
        if confirmation.count == 0 {
            let text = format!("This would {}", confirmation.text);
            return Ok(result(request, "Nothing to do", &[text], &back).into_response());
        }
        let to_forget = "use \"Forget\" on the page of each dead letter instead";
        let warnings = action.warnings(admin, to_forget).await?;
        let installation = admin.installation().await?;
        let mut confirmed = form.with("as_of", microseconds(as_of));
        if let Some(Listed { count, digest }) = confirmation.listed {
            confirmed = confirmed.with("count", count).with("digest", digest);
        }
        let question = html! {
            div.banner.confirmation {
                h1 { "Are you sure?" }
                p { "Installation: " strong { (line(&installation)) } }
                p {
                    "This will " strong { (with_code(&line(&confirmation.text))) } ". "
                    "The audit log will show " (line(&by)) " as the operator."
                }
                @for warning in &warnings { p { (with_code(warning)) } }
                form.heading method="post" {
                    @for (name, value) in confirmed.pairs() {
                        input type="hidden" name=(name) value=(value);
                    }
                    @if action.lacks_consumer() {
                        button name="sure" value="all-consumers" { "Confirm for all consumers" }
                    } @else {
                        button name="sure" value="yes" { "Confirm" }
                    }
                    a href=(back.link()) { "Cancel" }
                }
            }
        };
        return Ok(frame(request, "Are you sure?", Refresh::Never, &question).into_response());
    }
    // Only a dead letter keeps its page after an action.
    if !matches!(
        action,
        Action::Rows(RowAction::Replay | RowAction::ForceReplay { .. }, _)
    ) {
        back = back.without("id");
    }
    let done = |time| Redirect::to(&back.with("done", microseconds(time)).link()).into_response();
    let operator = admin.as_operator(&by);
    let running = async move { action.run(&operator, |_| ()).await };
    let confirmation = form.get("as_of").map(|_| form.link());
    let running = match request.started.spawn(confirmation, now, running) {
        Ok(running) => running,
        Err(first) => return Ok(done(first)),
    };
    if let Ok(Ok(outcome)) = tokio::time::timeout(MAX_WAIT, running).await {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => return failure(request, error, &back),
        };
        if !outcome.errors.is_empty() {
            let title = match outcome.changed {
                0 => "Nothing was changed",
                _ => "Partly done",
            };
            let paragraphs = [vec![outcome.text.clone()], outcome.error_summary()].concat();
            let page = result(request, title, &paragraphs, &back);
            return Ok((StatusCode::CONFLICT, page).into_response());
        }
    }
    Ok(done(now))
}

/// Renders the errors that have more to show than their text.
fn failure(
    request: &PageRequest<'_>,
    error: AdminError,
    back: &Params,
) -> Result<Response, PageError> {
    let page = match &error {
        AdminError::Unfinished { records } => {
            let content = unfinished(&error, records);
            frame(request, "Nothing was erased", Refresh::Never, &content)
        }
        AdminError::PartlyErased { erased, left } => result(
            request,
            "Partly erased",
            &found::leftovers(*erased, left),
            back,
        ),
        _ => return Err(error.into()),
    };
    Ok((StatusCode::CONFLICT, page).into_response())
}

/// Renders the result of an action that did less than the operator asked for.
fn result(request: &PageRequest<'_>, title: &str, paragraphs: &[String], back: &Params) -> Html {
    let content = html! {
        div.banner role="alert" {
            h1 { (title) }
            @for text in paragraphs { p { (with_code(&line(text))) } }
        }
        p { a href=(back.link()) { "Go back" } }
    };
    frame(request, title, Refresh::Never, &content)
}

fn action(form: &Params) -> Result<Action, PageError> {
    match (form.get("action"), form.get("target").map(str::to_owned)) {
        (Some("pause-consumer"), Some(name)) => Ok(Action::PauseConsumer(name)),
        (Some("resume-consumer"), Some(name)) => Ok(Action::ResumeConsumer(name)),
        (Some("clear-missed"), Some(source)) => Ok(Action::ClearMissed(source)),
        (Some("close-breaker"), Some(name)) => Ok(Action::CloseBreaker(name)),
        (Some("run-schedule"), Some(consumer)) => {
            let at = form.get("at").map(str::trim).filter(|it| !it.is_empty());
            let at = at.map(|text| {
                timestamp(text)
                    .map_err(|why| PageError(StatusCode::BAD_REQUEST, format!("{text:?}: {why}")))
            });
            let name = form.get("schedule").unwrap_or_default().to_owned();
            Ok(Action::RunSchedule {
                consumer,
                name,
                at: at.transpose()?,
            })
        }
        (Some("outbox-cancel-resend"), None) => Ok(Action::CancelResend(None)),
        _ => message_action(form),
    }
}

fn message_action(form: &Params) -> Result<Action, PageError> {
    let invalid = |text: &str| PageError(StatusCode::BAD_REQUEST, text.to_owned());
    let ids = form.targets()?;
    // An action on all rows has a name of its own, so that an empty selection cannot be mistaken for it.
    let action = match form.get("action").unwrap_or_default() {
        name if ids.is_empty() => {
            return Ok(match name {
                "replay-all" => Action::ReplayAll(form.filter()?),
                "discard-all" => Action::DiscardAll(form.filter()?),
                "retry-all" => Action::RetryAllNow(form.filter()?),
                "erase" => Action::Erase(form.filter()?),
                "outbox-retry-all" => Action::RetryAllOutbox(form.without("state").filter()?, None),
                "outbox-resend" => Action::Resend(form.filter()?),
                _ => return Err(invalid("nothing is selected; select at least one row")),
            });
        }
        "replay" => RowAction::Replay,
        "force-replay" => RowAction::ForceReplay { known_until: None },
        "discard" => RowAction::Discard { as_of: None },
        "forget" => RowAction::Forget { as_of: None },
        "retry-now" => RowAction::RetryNow(form.filter()?.into()),
        // The page's filter by state is not about the heads.
        "retry-head" => RowAction::RetryNow(Box::default()),
        "dead-letter" => RowAction::DeadLetter,
        "resume" => RowAction::Resume,
        "skip" => RowAction::Skip,
        "outbox-retry" => RowAction::RetryOutbox,
        "outbox-discard" => RowAction::DiscardOutbox,
        _ => return Err(invalid("the action is unknown, or takes no `target`")),
    };
    Ok(Action::rows(action, ids))
}
