//! The views of the dashboard. Each returns its title and its content.

use axum::http::StatusCode;
use inbox_runtime::admin::{Admin, ReplayCase, Status, WaitingEntry, WaitingState};
use inbox_runtime::{Envelope, InboxDatabase};
use maud::{Html, html};

use super::alerts::resolved_here;
use super::audit::{audit_log, results};
use super::components::{
    button, message_content, record, section_if_any, selectable, table, with_code,
};
use super::consumer::{consumer, consumers};
use super::find::find;
use super::frame::{Refresh, frame};
use super::lists::{Form, ROWS, page_of, pages};
use super::outbox::{outbox, outbox_message};
use super::overview::{overview, system};
use super::request::{PageError, PageRequest, View};
use crate::format::{self, line, lines};
use crate::queries::{self, check_consumer};
use crate::tables;

/// The maximum number of dead letters counted.
const MAX_COUNT: u32 = 10_000;

const DEAD_LETTER_FORM: Form = Form {
    event: "failed",
    fields: &[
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
    ],
};
const WAITING_FORM: Form = Form {
    event: "received",
    fields: &[
        "consumer",
        "tenant",
        "source",
        "type",
        "state",
        "key",
        "message_id",
        "since",
        "until",
    ],
};

pub(super) async fn show<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    status: Result<&Status, &PageError>,
) -> Result<Html, PageError> {
    let required = || status.map_err(PageError::clone);
    let (title, content) = match (request.params.get("view"), request.params.number("id")?) {
        (None | Some("overview"), _) => overview(admin, request, required()?).await?,
        (Some("system"), _) => system(request, required()?.clone()),
        (Some("dead-letters"), None) => dead_letters(admin, request).await?,
        (Some("dead-letters"), Some(id)) => dead_letter(admin, request, id).await?,
        (Some("causes"), _) => causes(admin, request).await?,
        (Some("waiting"), None) => waiting(admin, request).await?,
        (Some("waiting"), Some(id)) => waiting_message(admin, request, id).await?,
        (Some("consumers"), _) => consumers(admin, status.ok()).await?,
        (Some("consumer"), _) => Box::pin(consumer(admin, request, status.ok())).await?,
        (Some("find"), _) => find(admin, request).await?,
        (Some("outbox"), None) => outbox(admin, request).await?,
        (Some("outbox"), Some(id)) => outbox_message(admin, request, id).await?,
        (Some("audit"), _) => audit_log(admin, request).await?,
        _ => {
            return Err(PageError(
                StatusCode::NOT_FOUND,
                "this page does not exist".to_owned(),
            ));
        }
    };
    let done = results(admin, request).await?;
    // The overview and a consumer's page place their alerts themselves.
    let is_list = !matches!(request.params.get("view"), None | Some("consumer"))
        && request.params.get("id").is_none();
    let content = html! {
        (done)
        @match status {
            Ok(status) => { @if is_list { (resolved_here(request, status)) } }
            Err(error) => p.banner.bad role="alert" { "Alerts and backlogs are unknown: " (with_code(&line(&error.1))) },
        }
        (content)
    };
    // Grouping, finding and paging by id scan tables, and the page of a message disappears when it runs or is sent.
    let has = |name| request.params.get(name).is_some();
    let refresh = match request.params.get("view") {
        Some("causes" | "find") => Refresh::Manual,
        Some("waiting") if has("id") || has("after") => Refresh::Manual,
        Some("outbox") if has("id") => Refresh::Manual,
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
    let page = letters
        .list(&page_of(filter.clone(), request, "after")?)
        .await?;
    check_consumer(admin, &filter, page.entries.len()).await?;
    let list = tables::dead_letters(&page.entries);
    let has_tenants = list.columns.contains(&"tenant");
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
        (DEAD_LETTER_FORM.filter(&request.params, has_tenants))
        (selectable(request, "letters", actions, &list, Some(("id", "dead-letters")), |_| html! {}))
        (pages(request, "after", page.next))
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
        (DEAD_LETTER_FORM.filter(&request.params, has_tenants))
        (table(&groups, |row| html! { a href=(list.with("cause", &causes[row].id).link()) { "Open" } }))
        @if causes.len() == ROWS as usize { p.note { "Showing the " (ROWS) " largest groups." } }
    };
    Ok(("Causes".to_owned(), content))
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

fn replay_case(case: &ReplayCase) -> Html {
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
    let after = request.params.number("after")?;
    let (waiting, next) = queries::waiting(admin, &filter, after, ROWS).await?;
    let of_keys = request.params.without("state").filter()?;
    let blocked = messages
        .blocked(&page_of(of_keys, request, "keys_after")?)
        .await?;
    check_consumer(admin, &filter, waiting.len() + blocked.entries.len()).await?;
    let (entries, heads) = (tables::waiting(&waiting), tables::blocked(&blocked.entries));
    let has_tenants = entries.columns.contains(&"tenant") || heads.columns.contains(&"tenant");
    let content = html! {
        div.heading {
            h1 { (entries.title) }
            @if !waiting.is_empty() { (button(request, "Retry all now…", "retry-all", None)) }
        }
        (WAITING_FORM.filter(&request.params, has_tenants))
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
            (pages(request, "keys_after", blocked.next))
            h2 { "Messages" }
        }
        @let actions = [("Retry selected", "retry-now"), ("Dead-letter selected…", "dead-letter")];
        (selectable(request, "messages", &actions, &entries, Some(("id", "waiting")), |row| run_button(request, &waiting[row])))
        @if next == Some(0) { p.note { "These are the most urgent " (ROWS) "." } }
        (pages(request, "after", next))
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
        (message_content(entry.failure.as_deref(), &message.envelope))
    };
    Ok((title, content))
}

fn run_button(request: &PageRequest<'_>, entry: &WaitingEntry) -> Html {
    match entry.state {
        WaitingState::Delayed => button(request, "Retry now", "retry-now", Some(entry.id.into())),
        WaitingState::Scheduled => button(request, "Run now…", "retry-now", Some(entry.id.into())),
        _ => html! {},
    }
}
