//! The overview, which says whether anything is wrong, and the system page, which has the details that it leaves out.

use std::time::Duration;

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, ProcessState, Status};
use maud::{Html, html};

use super::alerts::below_headline;
use super::components::{alert_line, section, section_if_any, table, with_code};
use super::frame::is_in_use;
use super::request::{PageError, PageRequest, Params};
use super::sparkline::{legend, sparkline};
use crate::format::{counts_age, headlines, lack_of_evidence, line};
use crate::queries::latest_changes;
use crate::table::Cell;
use crate::tables;

/// How long the overview lists a change by an operator, as a possible cause of what it shows.
const RECENT: Duration = Duration::from_hours(1);

pub(super) async fn overview<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    status: &Status,
) -> Result<(String, Html), PageError> {
    let mut changes = latest_changes(admin, 5).await?;
    changes.retain(|entry| entry.started_at.elapsed().unwrap_or_default() < RECENT);
    let (consumers, charts) = (tables::consumers(status), tables::by_urgency(status));
    let content = html! {
        @match (status.alerts.first(), lack_of_evidence(status)) {
            (None, None) => h1.banner.good { "Nothing needs attention" },
            (None, Some(text)) => h1.banner { (with_code(&text)) },
            (Some(worst), _) => {
                div.banner.bad {
                    @for (position, text) in headlines(worst, status).iter().enumerate() {
                        @if position == 0 { h1 { (with_code(text)) } } @else { p { (alert_line(worst, text)) } }
                    }
                }
                (below_headline(request, status))
            }
        }
        (tiles(status))
        p.note { (counts_age(status)) }
        h2 { (consumers.title) }
        (table(&consumers, |row| sparkline(&charts[row].1.minutes)))
        @if !charts.is_empty() { (legend()) }
        (section_if_any(&tables::sources(status)))
        (section_if_any(&tables::rate_limits(status)))
        (section_if_any(&tables::holds(status)))
        (section_if_any(&tables::ignored(status)))
        (section_if_any(&tables::rejected(status)))
        (section_if_any(&tables::audit_log(&changes)))
    };
    Ok(("Overview".to_owned(), content))
}

fn tiles(status: &Status) -> Html {
    let (rows, outbox) = (&status.unfinished, status.unfinished.outbox);
    let processes = |state| {
        status
            .processes
            .iter()
            .filter(|it| it.state == state)
            .count() as u64
    };
    let (running, silent) = (
        processes(ProcessState::Running),
        processes(ProcessState::Silent),
    );
    let noun = |count, one, many| if count == 1 { one } else { many };
    let figures = [
        (
            noun(running, "process running", "processes running"),
            running,
            "system",
        ),
        ("waiting in the database", rows.waiting, "waiting"),
        (
            "unsent in the outbox",
            outbox.pending + outbox.deferred + outbox.resending,
            "outbox",
        ),
    ];
    let problems = [
        (
            noun(rows.dead_letters, "dead letter", "dead letters"),
            rows.dead_letters,
            "dead-letters",
        ),
        (
            noun(rows.blocked_keys, "blocked key", "blocked keys"),
            rows.blocked_keys,
            "waiting",
        ),
        ("dead in the outbox", outbox.dead, "outbox"),
        (
            noun(silent, "process silent", "processes silent"),
            silent,
            "system",
        ),
    ];
    let tile = |label, count, view, is_bad| {
        html! {
            a.tile.bad[is_bad] href=(Params::view(view).link()) { strong { (Cell::Count(count).to_text()) } " " (label) }
        }
    };
    html! {
        div.tiles {
            @for (label, count, view) in figures { @if is_in_use(view, status) { (tile(label, count, view, false)) } }
            @for (label, count, view) in problems {
                // Neither a lost machine nor a key that a retry blocks briefly needs attention.
                @if count > 0 { (tile(label, count, view, !status.alerts.is_empty())) }
            }
        }
    }
}

pub(super) fn system(request: &PageRequest<'_>, mut status: Status) -> (String, Html) {
    let (consumer, source) = (request.params.get("consumer"), request.params.get("source"));
    status.processes.retain(|process| {
        consumer.is_none_or(|name| process.consumers.iter().any(|it| it == name))
            && source.is_none_or(|name| process.sources.contains_key(name))
    });
    // Among dozens of processes, the few with a problem come first.
    status.processes.sort_by_key(|it| match it.state {
        ProcessState::Running => it.alerts.is_empty(),
        ProcessState::Stopped => true,
        _ => false,
    });
    let content = html! {
        div.heading {
            h1 { "System" }
            @if let Some(name) = consumer.or(source) {
                span.note { "Showing only the processes with " code { (line(name)) } "." }
                a href="?view=system" { "Show all" }
            }
        }
        @if source.is_some() { (section_if_any(&tables::sources(&status))) }
        (section(&tables::processes(&status)))
        (section_if_any(&tables::unused_subscriptions(&status)))
        (section_if_any(&tables::table_stats(&status.tables)))
    };
    ("System".to_owned(), content)
}
