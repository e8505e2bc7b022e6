//! The view that finds a message, and offers to erase it.

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, AdminError, Filter, MessageRecord, RecordKind};
use maud::{Html, html};

use super::components::{button, section, table};
use super::request::{PageError, PageRequest};
use crate::found;

/// The maximum number of rows from each table.
const ROWS: u32 = 50;

pub(super) async fn find<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
) -> Result<(String, Html), PageError> {
    let (title, params) = ("Find a message", &request.params);
    let records = match params.filter()? {
        filter if filter == Filter::new() => None,
        filter => Some(admin.find(&filter.limit(ROWS)).await?),
    };
    let consumers = admin.consumers().await?;
    let content = html! {
        div.heading {
            h1 { (title) }
            @if records.as_ref().is_some_and(|records| !records.is_empty()) {
                (button(request, "Erase payloads…", "erase", None))
            }
        }
        form.filter role="search" {
            input type="hidden" name="view" value="find";
            label { "message id" input name="message_id" value=[params.get("message_id")]; }
            @if consumers.iter().any(|it| it.has_tenants) {
                label { "tenant (optional)" input name="tenant" value=[params.get("tenant")]; }
            }
            button { "Search" }
        }
        @if let Some(records) = &records {
            (table(&found::records(title, records), |row| link(&records[row])))
            @if let Some(warning) = found::truncation(records, ROWS) { p.note { (warning) } }
            @if records.is_empty() { (section(&found::retention(&consumers))) }
        }
    };
    Ok((title.to_owned(), content))
}

/// Lists the messages that prevent an erasure.
pub(super) fn unfinished(error: &AdminError, records: &[MessageRecord]) -> Html {
    html! {
        div.banner.bad role="alert" { h1 { "Nothing was erased" } p { (error) } }
        (table(&found::records("Unfinished", records), |row| link(&records[row])))
    }
}

fn link(record: &MessageRecord) -> Html {
    let view = match (record.kind, record.id) {
        (RecordKind::DeadLettered | RecordKind::Replayed, Some(id)) => {
            format!("dead-letters&id={id}")
        }
        (RecordKind::Waiting(_), Some(id)) => format!("waiting&id={id}"),
        (RecordKind::Blocking, _) => "waiting".to_owned(),
        (RecordKind::Unsent, Some(id)) => format!("outbox&id={id}"),
        _ => return html! {},
    };
    html! { a href={ "?view=" (view) } { "Open" } }
}
