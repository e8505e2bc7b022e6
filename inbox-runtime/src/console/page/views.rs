//! What is shown: each view as its title and its content.

use axum::http::StatusCode;
use inbox_core::Envelope;
use maud::{Markup, html};

use super::chart::{chart, legend};
use super::parts::{button, cell, frame, section, table};
use super::view::{Problem, Visit};
use crate::admin::operator::{ActReport, Filter, Operator};
use crate::console::readable::{self, line, lines};
use crate::console::sheet::Cell;
use crate::console::sheets;
use crate::db::{DeadLetterReason, DeadLetterState, InboxDatabase, Sleepers};

/// How many rows a list has.
const ROWS: u32 = 50;

/// Where counting dead letters stops.
const MOST_COUNTED: u64 = 10_000;

type View = Result<(String, Markup), Problem>;

pub(super) async fn show<Db: InboxDatabase>(
    operator: &Operator<Db>,
    visit: &Visit<'_>,
) -> Result<Markup, Problem> {
    let (title, content) = match (visit.params.get("view"), visit.params.number("id")?) {
        (None | Some("overview"), _) => overview(operator).await?,
        (Some("dead-letters"), None) => dead_letters(operator, visit).await?,
        (Some("dead-letters"), Some(id)) => dead_letter(operator, visit, id).await?,
        (Some("waiting"), _) => waiting(operator, visit).await?,
        (Some("outbox"), _) => outbox(operator, visit).await?,
        _ => {
            return Err(Problem(
                StatusCode::NOT_FOUND,
                "there is no such view".to_owned(),
            ));
        }
    };
    // The address only names the act, so that no link can make the page say something else.
    let acts = match visit.params.get("done") {
        Some(_) => operator.reports::<ActReport>(ROWS).await?,
        None => Vec::new(),
    };
    let done = acts
        .iter()
        .find(|act| Some(&*act.name) == visit.params.get("done"));
    let content = html! {
        @if let Some(done) = done.map(|done| &done.report) {
            p.banner role="status" {
                "Asked to " (line(&done.what)) ": " (line(done.result.as_deref().unwrap_or("that goes on"))) "."
            }
        }
        (content)
    };
    Ok(frame(visit, &title, true, &content))
}

async fn overview<Db: InboxDatabase>(operator: &Operator<Db>) -> View {
    let overview = operator.overview().await?;
    let (alerts, consumers) = (overview.alerts(), sheets::consumers(&overview));
    let (unfinished, charts) = (
        sheets::unfinished(&overview.survey.unfinished),
        Vec::from_iter(overview.consumers.values()),
    );
    let view_of = |column: &str| match column {
        "dead letters" => "?view=dead-letters",
        _ if column.starts_with("outbox") => "?view=outbox",
        _ => "?view=waiting",
    };
    let is_bad = |column: &str, value: &Cell| {
        matches!(value, Cell::Count(1..)) && (column.contains("dead") || column.contains("stopped"))
    };
    let content = html! {
        @if alerts.is_empty() {
            h1.banner.good { "Nothing needs attention" }
        } @else {
            div.banner.bad {
                h1 { "Needs attention" }
                ul { @for alert in &alerts { li { (line(alert)) } } }
            }
        }
        @for hint in overview.hints() {
            p.banner { (line(&hint)) }
        }
        div.tiles {
            @for (column, value) in unfinished.columns.iter().zip(unfinished.rows.iter().flatten()) {
                a.tile.bad[is_bad(column, value)] href=(view_of(column)) { strong { (value.shown()) } " " (column) }
            }
        }
        h2 { (consumers.title) }
        (table(&consumers, None, |row| chart(&charts[row].minutes)))
        @if !charts.is_empty() { (legend()) }
        (section(&sheets::processes(&overview)))
        (section(&sheets::tables(&overview.survey)))
        (section(&sheets::acts(&overview.acts)))
    };
    Ok(("Overview".to_owned(), content))
}

async fn dead_letters<Db: InboxDatabase>(operator: &Operator<Db>, visit: &Visit<'_>) -> View {
    let (filter, is_replayed) = (
        visit.params.filter()?,
        visit.params.get("replayed").is_some(),
    );
    let query = filter.query().state(if is_replayed {
        DeadLetterState::Replayed
    } else {
        DeadLetterState::Open
    });
    let count = operator
        .dead_letters
        .count_up_to(&query, MOST_COUNTED)
        .await?;
    let query = visit
        .params
        .number("after")?
        .into_iter()
        .fold(query, |query, after| query.after(after));
    let page = operator.dead_letters.list(&query.page_size(ROWS)).await?;
    let here = visit.params.without("done");
    let content = html! {
        div.heading {
            h1 {
                (readable::number(count)) @if count == MOST_COUNTED { "+" }
                @if is_replayed { " replayed" } " dead letter" @if count != 1 { "s" }
            }
            @if count > 0 && !is_replayed {
                (button(visit, "Replay all…", "replay-all", None))
                (button(visit, "Discard all…", "discard-all", None))
            }
        }
        (filter_form(&filter, is_replayed))
        (table(&sheets::dead_letters(&page.entries), Some("number"), |_| html! {}))
        p.pages {
            @if here.get("after").is_some() { a href=(here.without("after").link()) { "Newest" } }
            @if let Some(next) = page.next { a href=(here.with("after", next).link()) { "Older" } }
        }
    };
    Ok(("Dead letters".to_owned(), content))
}

fn filter_form(filter: &Filter, is_replayed: bool) -> Markup {
    html! {
        form.filter {
            input type="hidden" name="view" value="dead-letters";
            @for (name, value) in filter.conditions() {
                label {
                    (name)
                    @if name == "reason" {
                        select name="reason" {
                            option value="" { "any" }
                            @for reason in DeadLetterReason::ALL {
                                option selected[filter.reason == Some(*reason)] { (reason.as_str()) }
                            }
                        }
                    } @else {
                        input name=(name.replace(' ', "_")) value=[value];
                    }
                }
            }
            label.check { input type="checkbox" name="replayed" checked[is_replayed]; "replayed" }
            button { "Filter" }
        }
    }
}

async fn dead_letter<Db: InboxDatabase>(
    operator: &Operator<Db>,
    visit: &Visit<'_>,
    id: i64,
) -> View {
    let letter = operator.dead_letters.show(id).await?;
    let (entry, title) = (&letter.entry, format!("Dead letter #{id}"));
    let envelope = letter
        .envelope()
        .unwrap_or_else(|_| Envelope::new(letter.payload.clone()));
    let facts = sheets::dead_letter(entry, operator.is_processed(entry).await?);
    let facts = facts.columns.iter().zip(facts.rows.iter().flatten());
    let reason = entry.reason.parse::<DeadLetterReason>().ok();
    let content = html! {
        div.heading {
            h1 { (title) }
            @if entry.is_open() && reason.is_some_and(DeadLetterReason::leaves_claim) {
                (button(visit, "Replay by force…", "replay-anyway", Some(id)))
            } @else if entry.is_open() {
                (button(visit, "Replay", "replay", Some(id)))
            }
            (button(visit, "Discard…", "discard", Some(id)))
        }
        dl {
            @for (name, value) in facts.filter(|(_, value)| !matches!(value, Cell::Id(_) | Cell::Empty)) {
                div { dt { (name) } dd { (cell(value, &value.shown())) } }
            }
        }
        h2 { "Failure, with its causes" }
        pre.failure { (lines(&entry.failure)) }
        @if entry.is_open() { p.note { (sheets::remedy(entry)) } }
        h2 { "Payload" }
        pre tabindex="0" { (readable::payload(&envelope)) }
        (section(&sheets::headers(&envelope)))
    };
    Ok((title, content))
}

async fn waiting<Db: InboxDatabase>(operator: &Operator<Db>, visit: &Visit<'_>) -> View {
    let consumer = visit.params.get("consumer");
    let which = Sleepers {
        consumer: consumer.map(str::to_owned),
        id: None,
    };
    let waiting = operator.waiting(&which, ROWS).await?;
    let stopped = operator
        .stored
        .stopped(consumer, visit.params.number("after")?)
        .await?;
    let (sleeping, heads) = (
        sheets::waiting(&waiting),
        sheets::stopped(&stopped.aggregates),
    );
    let content = html! {
        div.heading {
            h1 { (sleeping.title) }
            @if !waiting.is_empty() { (button(visit, "Try all now…", "now", None)) }
        }
        form.filter {
            input type="hidden" name="view" value="waiting";
            label { "consumer" input name="consumer" value=[consumer]; }
            button { "Filter" }
        }
        (table(&sleeping, None, |row| button(visit, "Try now", "now", Some(waiting[row].id))))
        @if waiting.len() == ROWS as usize { p.note { "These are the first " (ROWS) ", by consumer and time." } }
        h2 { (heads.title) }
        (table(&heads, Some("dead letter"), |row| {
            let head = Some(stopped.aggregates[row].head);
            html! { (button(visit, "Resume", "resume", head)) (button(visit, "Skip…", "skip", head)) }
        }))
        @if let Some(next) = stopped.next { p.pages { a href=(visit.params.without("done").with("after", next).link()) { "More" } } }
    };
    Ok(("Waiting".to_owned(), content))
}

async fn outbox<Db: InboxDatabase>(operator: &Operator<Db>, visit: &Visit<'_>) -> View {
    let (size, unsent) = (
        operator.outbox.size().await?,
        operator.unsent(None, ROWS).await?,
    );
    let counts = [
        ("dead", size.dead),
        ("waiting", size.waiting),
        ("pending", size.pending),
        ("delayed", size.delayed),
    ];
    let content = html! {
        div.heading {
            h1 { "Outbox" }
            @if size.dead > 0 { (button(visit, "Retry all dead…", "outbox-retry", None)) }
        }
        div.tiles {
            @for (state, count) in counts {
                div.tile.bad[state == "dead" && count > 0] { strong { (Cell::Count(count).shown()) } " " (state) }
            }
        }
        (table(&sheets::outbox(&unsent), None, |row| {
            let (state, entry) = &unsent[row];
            html! {
                @if *state == "dead" { (button(visit, "Retry", "outbox-retry", Some(entry.id))) }
                (button(visit, "Discard…", "outbox-discard", Some(entry.id)))
            }
        }))
        @if counts.iter().any(|(_, count)| *count > ROWS.into()) { p.note { "These are the oldest " (ROWS) " of each state." } }
    };
    Ok(("Outbox".to_owned(), content))
}
