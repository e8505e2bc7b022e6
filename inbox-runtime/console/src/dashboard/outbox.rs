//! The list of unsent messages, and the page of one.

use axum::http::StatusCode;
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::Admin;
use maud::{Html, html};

use super::components::{button, message_content, record, selectable};
use super::lists::{Form, page_of, pages};
use super::request::{PageError, PageRequest, Params, View};
use crate::format;
use crate::queries::{OUTBOX_STATES, Unsent, unsent, unsent_message};
use crate::table::Cell;
use crate::tables;

const UNSENT_FORM: Form = Form {
    event: "written",
    fields: &[
        "destination",
        "tenant",
        "state",
        "message_id",
        "since",
        "until",
    ],
};
const SENT_FORM: Form = Form {
    event: "sent",
    fields: &["destination", "tenant", "since", "until"],
};

pub(super) async fn outbox<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
) -> View {
    let (here, only) = (request.params.without("done"), request.params.get("state"));
    if only.is_some_and(|only| OUTBOX_STATES.iter().all(|(name, _)| *name != only)) {
        let names = format::list(OUTBOX_STATES.iter().map(|(name, _)| *name));
        return Err(PageError(
            StatusCode::BAD_REQUEST,
            format!("`state`: expected one of {names}"),
        ));
    }
    let filter = page_of(here.without("state").filter()?, request, "after")?;
    let (size, page) = (
        admin.outbox().size().await?,
        unsent(admin, only, &filter).await?,
    );
    let counts = [
        ("dead", size.dead),
        ("deferred", size.deferred),
        ("pending", size.pending),
        ("resending", size.resending),
        ("scheduled", size.scheduled),
    ];
    let list = tables::outbox(&page.entries);
    let content = html! {
        div.heading {
            h1 { "Outbox" }
            @if page.entries.iter().any(|it| it.state == "dead") {
                (button(request, "Retry all dead letters…", "outbox-retry-all", None))
            }
            @if size.resending > 0 { (button(request, "Cancel the resend…", "outbox-cancel-resend", None)) }
        }
        div.tiles {
            @for (state, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
                a.tile.bad[state == "dead"] href=(Params::view("outbox").with("state", state).link()) {
                    strong { (Cell::Count(count).to_text()) } " " (state)
                }
            }
        }
        (UNSENT_FORM.filter(&here, list.columns.contains(&"tenant")))
        @let actions = [("Retry selected", "outbox-retry"), ("Discard selected…", "outbox-discard")];
        (selectable(request, "unsent", &actions, &list, Some(("id", "outbox")), |row| send_button(request, &page.entries[row])))
        @match only {
            Some(_) => (pages(request, "after", page.next.first().map(|(_, id)| *id))),
            None => p.pages {
                @for (state, id) in &page.next { a href=(here.with("state", state).with("after", id).link()) { "More " (state) } }
            },
        }
        @if let Some(token) = request.token {
            h2 { "Resend sent messages" }
            form.filter method="post" action="?view=outbox" {
                input type="hidden" name="token" value=(token);
                (SENT_FORM.inputs(&Params::default(), true))
                button name="action" value="outbox-resend" { "Resend…" }
            }
        }
    };
    Ok(("Outbox".to_owned(), content))
}

pub(super) async fn outbox_message<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    id: i64,
) -> View {
    let (message, envelope) = unsent_message(admin, id).await?;
    let title = format!("Outbox message #{id}");
    let content = html! {
        div.heading { h1 { (title) } (send_button(request, &message)) (button(request, "Discard…", "outbox-discard", Some(id))) }
        (record(&tables::outbox_message(&message, &envelope)))
        (message_content(message.entry.failure.as_deref(), &envelope))
    };
    Ok((title, content))
}

fn send_button(request: &PageRequest<'_>, Unsent { state, entry }: &Unsent) -> Html {
    let id = Some(entry.id.into());
    html! {
        @if *state == "dead" { (button(request, "Retry", "outbox-retry", id)) }
        @if *state == "scheduled" { (button(request, "Send now…", "outbox-retry", id)) }
    }
}
