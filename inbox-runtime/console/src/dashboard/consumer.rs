//! The list of consumers, and the page of one.

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, ConsumerStatus, Filter, Period, Status};
use maud::{Html, html};

use super::alerts::alerts;
use super::components::{button_for, cell, record, section_if_any, table};
use super::plot::charts;
use super::request::{PageError, PageRequest, Params};
use crate::format::{line, lines, number, plural};
use crate::queries::{has_open_breaker, narrowed, record_of, status_of};
use crate::table::Cell;
use crate::tables;

/// Every refresh counts the dead letters and blocked keys, so it stops at this number.
const MAX_COUNT: u32 = 100;

/// Unlike the overview, includes the consumers that have not run in the last hour.
pub(super) async fn consumers<Db: InboxDatabase>(
    admin: &Admin<Db>,
    status: Option<&Status>,
) -> Result<(String, Html), PageError> {
    let records = admin.consumers().await?;
    let list = match status.cloned() {
        Some(mut status) => {
            let all = records
                .iter()
                .map(|it| (it.name.clone(), status_of(it, &status)));
            status.consumers = all.collect();
            tables::consumers(&status)
        }
        None => tables::consumer_records(&records),
    };
    let content = html! {
        div.heading { h1 { (list.title) } }
        (table(&list, |_| html! {}))
    };
    Ok((list.title.to_owned(), content))
}

pub(super) async fn consumer<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    status: Option<&Status>,
) -> Result<(String, Html), PageError> {
    let name = request.params.get("name").unwrap_or_default();
    let found = record_of(admin, name).await?;
    let actions = |may_close_breaker: bool| {
        html! {
            @if may_close_breaker { (button_for(request, "Close breaker…", "close-breaker", Some(name))) }
            @match found.paused_at {
                Some(_) => (button_for(request, "Resume", "resume-consumer", Some(name))),
                None => (button_for(request, "Pause", "pause-consumer", Some(name))),
            }
        }
    };
    let Some(status) = status else {
        let heading = html! { div.heading { h1 { (line(name)) } (actions(true)) } };
        return Ok((line(name), heading));
    };
    let consumer = status_of(&found, status);
    let status = &narrowed(status.clone(), name, &consumer);
    let (links, history) = (
        links(admin, status, name).await?,
        history(admin, request, name).await?,
    );
    let schedules = schedules(admin, request, name).await?;
    let content = html! {
        div.consumer {
            div.heading {
                h1 { (line(name)) " " (whole(&tables::consumer_state(status, name, &consumer))) }
                (actions(has_open_breaker(status)))
            }
            (alerts(request, status, |_| true))
            (figures(&consumer))
            (links)
            @if let Some(error) = &consumer.last_error {
                h2 { "Last error " span.note { (whole(&Cell::Time(error.at))) } }
                pre.failure { (lines(&error.text)) }
            }
            (section_if_any(&tables::handlers(&consumer)))
            (history)
            (section_if_any(&tables::subscriptions(status, &consumer)))
            (section_if_any(&tables::sources(status)))
            (section_if_any(&tables::rate_limits(status)))
            (section_if_any(&tables::holds(status)))
            (schedules)
            (section_if_any(&tables::processes(status).without("sources up")))
            h2 { "Settings" }
            (record(&tables::consumer_records(&[found])))
        }
    };
    Ok((line(name), content))
}

/// Lists the consumer's schedules, each with a form that runs it.
async fn schedules<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    consumer: &str,
) -> Result<Html, PageError> {
    let mut schedules = admin.schedules().await?;
    schedules.retain(|it| it.consumer == consumer);
    let list = tables::schedules(&schedules).without("consumer");
    let form = |row: usize| {
        html! {
            @if let Some(token) = request.token {
                form method="post" {
                    input type="hidden" name="token" value=(token);
                    input type="hidden" name="target" value=(consumer);
                    input type="hidden" name="schedule" value=(schedules[row].name);
                    input name="at" size="26" placeholder="Now, or a skipped tick's time" aria-label="The time of a skipped tick, or nothing for now";
                    " " button name="action" value="run-schedule" { "Run…" }
                }
            }
        }
    };
    Ok(html! {
        @if !schedules.is_empty() {
            h2 { (list.title) }
            (table(&list, form))
        }
    })
}

fn whole(value: &Cell) -> Html {
    cell(value, &value.to_text())
}

fn figures(consumer: &ConsumerStatus) -> Html {
    let figures = [
        ("oldest message", tables::oldest(consumer)),
        (
            "backlog",
            tables::backlog(consumer.backlog, consumer.is_backlog_partial),
        ),
        (
            "processed per second",
            tables::throughput(consumer.per_second, consumer.processes),
        ),
        ("workers busy", tables::busy(consumer)),
        ("median handler time", tables::handler_time(consumer.median)),
        ("p99 handler time", tables::handler_time(consumer.p99)),
    ];
    html! {
        div.tiles {
            @for (label, value) in figures {
                div.tile { strong { (value.to_text()) } " " (label) }
                @if label == "backlog" && consumer.blocked > 0 {
                    div.tile { strong { (Cell::Count(consumer.blocked).to_text()) } " blocked" }
                }
            }
        }
    }
}

/// Links to the consumer's rows in the other views.
async fn links<Db: InboxDatabase>(
    admin: &Admin<Db>,
    status: &Status,
    name: &str,
) -> Result<Html, PageError> {
    let filter = Filter::new().consumer(name).limit(MAX_COUNT);
    let dead_letters = admin.dead_letters().count(&filter).await?;
    let blocked = match status.unfinished.blocked_keys {
        0 => 0,
        _ => admin.messages().blocked(&filter).await?.entries.len() as u64,
    };
    let waiting = admin.messages().waiting(&filter).await?.len() as u64;
    let counts = [
        (dead_letters, "dead letter", "dead-letters"),
        (blocked, "blocked key", "waiting"),
        (waiting, "waiting message", "waiting"),
    ];
    let link = |view| Params::view(view).with("consumer", name).link();
    Ok(html! {
        p.related {
            @for (count, noun, view) in counts.into_iter().filter(|(count, ..)| *count > 0) {
                a href=(link(view)) { (number(count)) @if count >= u64::from(MAX_COUNT) { "+" } " " (noun) (plural(count)) }
            }
        }
    })
}

async fn history<Db: InboxDatabase>(
    admin: &Admin<Db>,
    request: &PageRequest<'_>,
    name: &str,
) -> Result<Html, PageError> {
    let (current, period) = match request.params.get("period") {
        Some("day") => ("day", Period::Day),
        _ => ("hour", Period::Hour),
    };
    let (history, now) = (admin.history(name, period).await?, admin.now().await?);
    Ok(html! {
        div #history .periods {
            h2 { "History" }
            @for choice in ["hour", "day"] {
                a href={ (request.params.without("done").with("period", choice).link()) "#history" }
                    aria-current=[(choice == current).then_some("true")] { "Last " (choice) }
            }
        }
        (charts(&history, now))
    })
}
