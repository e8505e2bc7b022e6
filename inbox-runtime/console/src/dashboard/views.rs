//! The views of the dashboard. Each returns its title and its content.

use axum::http::StatusCode;
use inbox_runtime::admin::{
    Admin, DeadLetterReason, Filter, ReplayCase, Status, WaitingEntry, WaitingState,
};
use inbox_runtime::{Envelope, InboxDatabase};
use maud::{Markup, html};

use super::alerts::resolved_here;
use super::components::{button, record, section_if_any, selectable, table, with_code};
use super::consumer::{consumer, consumers};
use super::find::find;
use super::frame::{Refresh, frame};
use super::overview::{overview, system};
use super::request::{PageError, PageRequest, Params};
use crate::format::{self, line, lines};
use crate::queries::{Unsent, check_consumer, unsent};
use crate::table::Cell;
use crate::tables;

/// The maximum number of rows in a list.
const ROWS: u32 = 50;

/// The maximum number of dead letters counted.
const MAX_COUNT: u32 = 10_000;

/// The fields of the filter forms.
const DEAD_LETTER_FIELDS: &[&str] = &[
    "consumer",
    "tenant",
    "source",
    "reason",
    "type",
    "message_id",
    "since",
    "until",
    "cause",
    "replayed",
];
const WAITING_FIELDS: &[&str] = &[
    "consumer",
    "tenant",
    "state",
    "key",
    "message_id",
    "since",
    "until",
];
const SENT_FIELDS: &[&str] = &["destination", "tenant", "since", "until"];

type View = Result<(String, Markup), PageError>;

pub(super) async fn show<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    status: Result<&Status, &PageError>,
) -> Result<Markup, PageError> {
    let required = || status.map_err(PageError::clone);
    let (title, content) = match (request.params.get("view"), request.params.number("id")?) {
        (None | Some("overview"), _) => overview(admin, request, required()?).await?,
        (Some("system"), _) => system(admin, request, required()?.clone()).await?,
        (Some("dead-letters"), None) => dead_letters(admin, request).await?,
        (Some("dead-letters"), Some(id)) => dead_letter(admin, request, id).await?,
        (Some("causes"), _) => causes(admin, request).await?,
        (Some("waiting"), None) => waiting(admin, request).await?,
        (Some("waiting"), Some(id)) => waiting_message(admin, request, id).await?,
        (Some("consumers"), _) => consumers(admin, status.ok()).await?,
        (Some("consumer"), _) => Box::pin(consumer(admin, request, status.ok())).await?,
        (Some("find"), _) => find(admin, request).await?,
        (Some("outbox"), _) => outbox(admin, request).await?,
        _ => {
            return Err(PageError(
                StatusCode::NOT_FOUND,
                "this page does not exist".to_owned(),
            ));
        }
    };
    // The URL has only the time of the action, so that a link cannot make the page show arbitrary text.
    let mut done = Vec::new();
    if let Some(time) = request.params.time("done")? {
        done = admin.audit_log(ROWS).await?;
        done.retain(|entry| entry.started_at >= time && Some(&*entry.by) == request.by);
    }
    // The overview and a consumer's page place their alerts themselves.
    let is_list = !matches!(request.params.get("view"), None | Some("consumer"))
        && request.params.get("id").is_none();
    let content = html! {
        @if !done.is_empty() {
            div.banner role="status" {
                @for entry in &done {
                    div { "Asked to " (line(&entry.action)) ": " (line(entry.result.as_deref().unwrap_or("still running"))) "." }
                }
            }
        }
        @match status {
            Ok(status) => { @if is_list { (resolved_here(request, status)) } }
            Err(error) => p.banner.bad role="alert" { "Alerts and backlogs are unknown: " (with_code(&line(&error.1))) },
        }
        (content)
    };
    // Grouping and finding scan tables, and the page of a waiting message disappears when the message runs.
    let refresh = match request.params.get("view") {
        Some("causes" | "find") => Refresh::Manual,
        Some("waiting") if request.params.get("id").is_some() => Refresh::Manual,
        _ => Refresh::Live,
    };
    Ok(frame(request, &title, refresh, &content))
}

async fn dead_letters<Db: InboxDatabase>(admin: &Admin<Db>, request: &PageRequest<'_>) -> View {
    let (filter, is_replayed) = (
        request.params.filter()?,
        request.params.get("replayed").is_some(),
    );
    let letters = admin.dead_letters();
    let count = letters.count(&filter.clone().limit(MAX_COUNT)).await?;
    let cause = letters.cause_text(&filter).await?;
    let page = letters.list(&paged(filter.clone(), request)?).await?;
    check_consumer(admin, &filter, page.entries.len()).await?;
    let list = tables::dead_letters(&page.entries);
    let has_tenants = list.columns.contains(&"tenant");
    let here = request.params.without("done");
    let actions: &[_] = match is_replayed {
        true => &[("Discard selected…", "discard")],
        false => &[
            ("Replay selected", "replay"),
            ("Discard selected…", "discard"),
        ],
    };
    let content = html! {
        div.heading {
            h1 {
                (format::number(count)) @if count == u64::from(MAX_COUNT) { "+" }
                @if is_replayed { " replayed" } " dead letter" @if count != 1 { "s" }
            }
            @if count > 0 && !is_replayed {
                (button(request, "Replay all…", "replay-all", None))
                (button(request, "Discard all…", "discard-all", None))
            }
        }
        @if let Some(cause) = &cause { p { "Cause: " strong { (line(cause)) } } }
        (filter_form(&request.params, DEAD_LETTER_FIELDS, has_tenants))
        (selectable(request, "letters", actions, &list, Some(("id", "dead-letters")), |_| html! {}))
        p.pages {
            @if here.get("after").is_some() { a href=(here.without("after").link()) { "Newest" } }
            @if let Some(next) = page.next { a href=(here.with("after", next).link()) { "Older" } }
        }
    };
    Ok(("Dead letters".to_owned(), content))
}

async fn causes<Db: InboxDatabase>(admin: &Admin<Db>, request: &PageRequest<'_>) -> View {
    let (letters, filter) = (admin.dead_letters(), request.params.filter()?.limit(ROWS));
    let (causes, newest) = (letters.causes(&filter).await?, letters.list(&filter).await?);
    check_consumer(admin, &filter, causes.len()).await?;
    let has_tenants = newest.entries.iter().any(|entry| entry.tenant.is_some());
    let (groups, list) = (
        tables::causes(&causes).without("cause"),
        request.params.with("view", "dead-letters"),
    );
    let content = html! {
        div.heading { h1 { (groups.title) } }
        (filter_form(&request.params, DEAD_LETTER_FIELDS, has_tenants))
        (table(&groups, |row| html! { a href=(list.with("cause", &causes[row].id).link()) { "Open" } }))
        @if causes.len() == ROWS as usize { p.note { "Showing the " (ROWS) " largest groups." } }
    };
    Ok(("Causes".to_owned(), content))
}

fn paged(filter: Filter, request: &PageRequest<'_>) -> Result<Filter, PageError> {
    let mut filter = filter.limit(ROWS);
    if let Some(after) = request.params.number("after")? {
        filter = filter.after(after);
    }
    Ok(filter)
}

fn filter_form(params: &Params, fields: &[&str], has_tenants: bool) -> Markup {
    html! {
        form.filter {
            input type="hidden" name="view" value=[params.get("view")];
            (filter_fields(params, fields, has_tenants))
            button { "Filter" }
        }
    }
}

fn filter_fields(params: &Params, fields: &[&str], has_tenants: bool) -> Markup {
    html! {
        @for &name in fields {
            @let value = params.get(name);
            @match name {
                "tenant" if !has_tenants && value.is_none() => {},
                "cause" if value.is_none() => {},
                "cause" => label.check { input type="checkbox" name=(name) value=[value] checked; "only this cause" },
                "since" | "until" => label.wide {
                    @if fields == SENT_FIELDS { "sent " } @else if fields == WAITING_FIELDS { "received " } @else { "failed " }
                    (name) input name=(name) value=[value] placeholder="1h or 2026-12-24T02:00Z";
                },
                "replayed" => label.check { input type="checkbox" name=(name) checked[value.is_some()]; (name) },
                "reason" => label {
                    (name)
                    select name=(name) {
                        option value="" { "any" }
                        @for reason in DeadLetterReason::ALL {
                            option selected[value == Some(reason.as_str())] { (reason.as_str()) }
                        }
                    }
                },
                "state" => label {
                    (name)
                    select name=(name) {
                        option value="" { "any" }
                        @for state in WaitingState::ALL {
                            option selected[value == Some(state.as_str())] { (state.as_str()) }
                        }
                    }
                },
                _ => label { (name.replace('_', " ")) input name=(name) value=[value]; },
            }
        }
    }
}

async fn dead_letter<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    id: i64,
) -> View {
    let letter = admin.dead_letters().get(id).await?;
    let (entry, title) = (&letter.entry, format!("Dead letter #{id}"));
    let envelope = letter
        .envelope()
        .unwrap_or_else(|_| Envelope::new(letter.payload.clone()));
    let check = admin.dead_letters().check_replay(entry).await?;
    let advice = tables::advice(entry, &check);
    let buttons = html! {
        @if entry.is_open() && check.obstacle.is_none() {
            (button(request, "Replay", "replay", Some(id)))
        }
        @if entry.is_open() && check.can_force {
            (button(request, "Force replay…", "force-replay", Some(id)))
        }
        (button(request, "Discard…", "discard", Some(id)))
        (button(request, "Forget…", "forget", Some(id)))
    };
    let content = html! {
        div.heading {
            h1 { (title) }
            @if check.cases.is_empty() { (buttons) }
        }
        h2 { "Failure" }
        pre.failure { (lines(&entry.failure)) }
        h2 { "Payload" }
        pre tabindex="0" { (format::payload(&envelope)) }
        @if !advice.is_empty() { h2 { "What to do" } }
        @for paragraph in &advice { p { (with_code(paragraph)) } }
        @for case in &check.cases { (replay_case(case)) }
        // Each button is wrong in some of the cases, so the operator must pass their risks first.
        @if !check.cases.is_empty() { div.heading { (buttons) } }
        h2 { "Details" }
        (record(&tables::dead_letter(entry, check.is_processed)))
        (section_if_any(&tables::headers(&envelope)))
    };
    Ok((title, content))
}

fn replay_case(case: &ReplayCase) -> Markup {
    html! {
        div.banner.case {
            p.situation { (with_code(&case.situation)) }
            p { (with_code(&case.remedy)) }
            @if let Some(link) = case.link { p { a href=(link) rel="noreferrer" { (link) } } }
            @for command in &case.commands { p { code { (command) } } }
            p.risk { (with_code(case.risk)) }
        }
    }
}

async fn waiting<Db: InboxDatabase>(admin: &Admin<Db>, request: &PageRequest<'_>) -> View {
    let (messages, filter) = (admin.messages(), request.params.filter()?);
    let waiting = messages.waiting(&filter.clone().limit(ROWS)).await?;
    let of_keys = request.params.without("state").filter()?;
    let blocked = messages.blocked(&paged(of_keys, request)?).await?;
    check_consumer(admin, &filter, waiting.len() + blocked.entries.len()).await?;
    let (entries, heads) = (tables::waiting(&waiting), tables::blocked(&blocked.entries));
    let has_tenants = entries.columns.contains(&"tenant") || heads.columns.contains(&"tenant");
    let content = html! {
        div.heading {
            h1 { (entries.title) }
            @if !waiting.is_empty() { (button(request, "Retry all now…", "retry-all", None)) }
        }
        (filter_form(&request.params, WAITING_FIELDS, has_tenants))
        @if !blocked.entries.is_empty() {
            h2 { (heads.title) }
            @let actions = [("Resume selected", "resume"), ("Skip selected…", "skip")];
            (selectable(request, "keys", &actions, &heads, Some(("dead letter", "dead-letters")), |row| {
                let key = &blocked.entries[row];
                let buttons = match key.is_retrying {
                    true => [("Retry now", "retry-head"), ("Dead-letter…", "dead-letter")],
                    false => [("Resume", "resume"), ("Skip…", "skip")],
                };
                html! { @for (label, action) in buttons { (button(request, label, action, Some(key.head.into()))) } }
            }))
            @if let Some(next) = blocked.next { p.pages { a href=(request.params.without("done").with("after", next).link()) { "More" } } }
            h2 { "Messages" }
        }
        @let actions = [("Retry selected", "retry-now"), ("Dead-letter selected…", "dead-letter")];
        (selectable(request, "messages", &actions, &entries, Some(("id", "waiting")), |row| run_button(request, &waiting[row])))
        @if waiting.len() == ROWS as usize { p.note { "Showing the first " (ROWS) ": those that block their keys, then new messages, then retries." } }
    };
    Ok(("Waiting".to_owned(), content))
}

async fn waiting_message<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    id: i64,
) -> View {
    let message = admin.messages().get(id).await?;
    let (entry, title) = (&message.entry, format!("Waiting message #{id}"));
    let content = html! {
        div.heading {
            h1 { (title) }
            (run_button(request, entry))
            (button(request, "Dead-letter…", "dead-letter", Some(id)))
        }
        (record(&tables::waiting_message(&message)))
        p.note { (with_code(tables::why_waiting(entry))) }
        @if let Some(failure) = &entry.failure {
            h2 { "Last failure" }
            pre.failure { (lines(failure)) }
        }
        h2 { "Payload" }
        pre tabindex="0" { (format::payload(&message.envelope)) }
        (section_if_any(&tables::headers(&message.envelope)))
    };
    Ok((title, content))
}

fn run_button(request: &PageRequest<'_>, entry: &WaitingEntry) -> Markup {
    match entry.state {
        WaitingState::Delayed => button(request, "Retry now", "retry-now", Some(entry.id.into())),
        WaitingState::Scheduled => button(request, "Run now…", "retry-now", Some(entry.id.into())),
        _ => html! {},
    }
}

async fn outbox<Db: InboxDatabase>(admin: &Admin<Db>, request: &PageRequest<'_>) -> View {
    let size = admin.outbox().size().await?;
    let unsent = unsent(admin, None, &Filter::new().limit(ROWS)).await?;
    let counts = [
        ("dead", size.dead),
        ("deferred", size.deferred),
        ("pending", size.pending),
        ("resending", size.resending),
        ("scheduled", size.scheduled),
    ];
    let content = html! {
        div.heading {
            h1 { "Outbox" }
            @if size.dead > 0 { (button(request, "Retry all dead letters…", "outbox-retry-all", None)) }
            @if size.resending > 0 { (button(request, "Cancel the resend…", "outbox-cancel-resend", None)) }
        }
        div.tiles {
            @for (state, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
                div.tile.bad[state == "dead"] { strong { (Cell::Count(count).to_text()) } " " (state) }
            }
        }
        @let actions = [("Retry selected", "outbox-retry"), ("Discard selected…", "outbox-discard")];
        (selectable(request, "unsent", &actions, &tables::outbox(&unsent), None, |row| {
            let Unsent { state, entry } = &unsent[row];
            html! {
                @if *state == "dead" { (button(request, "Retry", "outbox-retry", Some(entry.id.into()))) }
                (button(request, "Discard…", "outbox-discard", Some(entry.id.into())))
            }
        }))
        @if counts.iter().any(|(_, count)| *count > ROWS.into()) { p.note { "Showing the oldest " (ROWS) " in each state." } }
        @if let Some(token) = request.token {
            h2 { "Resend sent messages" }
            form.filter method="post" action="?view=outbox" {
                input type="hidden" name="token" value=(token);
                (filter_fields(&request.params, SENT_FIELDS, true))
                button name="action" value="outbox-resend" { "Resend…" }
            }
        }
    };
    Ok(("Outbox".to_owned(), content))
}
