//! The audit log, and the results of the operator's last action, which are read from it.

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, Filter};
use maud::{Html, html};

use super::components::{table, with_code};
use super::lists::{Form, ROWS, page_of, pages};
use super::request::{PageError, PageRequest, View};
use super::started::Stage;
use crate::format::line;
use crate::tables;

const FORM: Form = Form {
    event: "started",
    fields: &["containing", "since", "until"],
};

const NO_RESULT: &str = "no result yet. If the dashboard has restarted since, the action was interrupted, and has \
    kept its changes so far";

pub(super) async fn audit_log<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
) -> View {
    let filter = page_of(request.params.filter()?, request, "after")?;
    let page = admin.audit_log(&filter).await?;
    let list = tables::audit_log(&page.entries);
    let content = html! {
        div.heading { h1 { (list.title) } }
        (FORM.filter(&request.params, false))
        (table(&list, |_| html! {}))
        (pages(request, "after", page.next))
    };
    Ok((list.title.to_owned(), content))
}

/// The URL has only the time of the action, so that a link cannot make the page show arbitrary text.
pub(super) async fn results<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
) -> Result<Html, PageError> {
    let Some((time, by)) = request.params.time("done")?.zip(request.by) else {
        return Ok(html! {});
    };
    let filter = Filter::new().since(time).containing(by).limit(ROWS);
    let mut entries = admin.audit_log(&filter).await?.entries;
    entries.retain(|entry| entry.by == by);
    let stage = request.started.stage(time);
    let unfinished = match stage {
        Some(Stage::Running) => "still running",
        _ => NO_RESULT,
    };
    Ok(html! {
        @match stage.filter(|_| entries.iter().all(|it| it.result.is_none())) {
            Some(Stage::Running) if entries.is_empty() => p.banner role="status" { "The action is waiting for the database." },
            Some(Stage::Failed(error)) => p.banner.bad role="alert" { "The action failed: " (with_code(&line(&error))) "." },
            _ => {},
        }
        @if !entries.is_empty() {
            div.banner role="status" {
                @for entry in &entries {
                    div { "Asked to " (line(&entry.action)) ": " (with_code(&line(entry.result.as_deref().unwrap_or(unfinished)))) "." }
                }
            }
        }
    })
}
