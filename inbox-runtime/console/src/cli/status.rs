//! `inbox status` and `inbox consumers show`. The text leaves out empty tables and columns, but the JSON does not.

use std::collections::BTreeSet;

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{
    Admin, AdminError, AuditEntry, Filter, History, Period, ProcessState, Status,
};
use inbox_runtime::monitor::{Alert, AlertKind};
use serde::Serialize;

use super::output::{Output, grid, list, record, terminal_width};
use crate::format::{self, line};
use crate::queries::{has_open_breaker, latest_changes, narrowed, record_of, status_of};
use crate::table::Cell::{self, Number, Rate, Time};
use crate::table::Table;
use crate::tables;

/// The width of output that does not go to a terminal.
const DEFAULT_WIDTH: u16 = 100;

/// The length of each list that is shown only in part.
const ROWS: u16 = 5;

#[derive(Serialize)]
pub(super) struct Overview {
    #[serde(flatten)]
    pub(super) status: Status,
    audit_log: Vec<AuditEntry>,
}

impl Overview {
    pub(super) async fn read<Db: InboxDatabase>(admin: &Admin<Db>) -> Result<Self, AdminError> {
        Ok(Self {
            status: Box::pin(admin.status()).await?,
            audit_log: latest_changes(admin, 10).await?,
        })
    }

    pub(super) fn to_text(&self) -> String {
        let mut status = self.status.clone();
        // Every deploy leaves stopped processes behind.
        status
            .processes
            .retain(|it| it.state != ProcessState::Stopped);
        heading(&status, "Nothing needs attention.", |alert| {
            command_for(alert, &status)
        }) + &sections([
            tables::consumers(&status),
            tables::sources(&status),
            tables::unfinished(&status.unfinished),
            tables::rate_limits(&status),
            tables::holds(&status),
            tables::ignored(&status),
            tables::rejected(&status),
            tables::unused_subscriptions(&status),
            tables::processes(&status),
            tables::audit_log(&self.audit_log),
        ]) + &format!("\n{}\n", format::counts_age(&status))
    }
}

/// Returns the command that shows more about an alert without a remedy.
fn command_for(alert: &Alert, status: &Status) -> Option<String> {
    match (alert.kind, &alert.subject.consumer) {
        (AlertKind::RelayFailed, _) => Some("outbox list".to_owned()),
        (_, Some(name)) if !name.is_empty() && status.consumers.contains_key(name) => {
            Some(format!("consumers show {}", line(name)))
        }
        _ => None,
    }
}

pub(super) async fn show_consumer<Db: InboxDatabase>(
    admin: &Admin<Db>,
    name: &str,
    output: &mut Output,
) -> Result<(), AdminError> {
    let status = Box::pin(admin.status()).await?;
    let settings = record_of(admin, name).await?;
    let consumer = status_of(&settings, &status);
    let status = narrowed(status, name, &consumer);
    let filter = Filter::new().consumer(name).limit(ROWS.into());
    let history = admin.history(name, Period::Hour).await?;
    let causes = admin.dead_letters().causes(&filter).await?;
    let blocked = admin.messages().blocked(&filter).await?.entries;

    output.print(
        &(heading(
            &status,
            "No alert names this consumer or its sources.",
            |_| None,
        ) + &sections([tables::consumers(&status)])),
    );
    if let Some(error) = &consumer.last_error {
        let row = [("when", Time(error.at)), ("error", Cell::text(&error.text))];
        output.print(&record(&Table::new("Last error", "", [row]), Some(width())));
    }
    let details = sections([
        tables::handlers(&consumer),
        tables::sources(&status),
        tables::rate_limits(&status),
        tables::holds(&status),
        timeline(&history),
        tables::causes(&causes),
        tables::blocked(&blocked),
        tables::subscriptions(&status, &consumer),
        tables::processes(&status),
    ]);
    output.print(details.trim_start());
    let actions = [
        settings.paused_at.map(|_| "resume"),
        has_open_breaker(&status).then_some("close-breaker"),
    ];
    for action in actions.into_iter().flatten() {
        output.print(&format!(
            "To continue, run `inbox consumers {action} {name}`."
        ));
    }

    output.value("installation", status.installation);
    output.value("alerts", status.alerts);
    output.value("blocking_sessions", status.blocking_sessions);
    output.value("last_hour", consumer.last_hour());
    output.value("consumer", consumer);
    output.value("record", settings);
    output.value("sources", status.sources);
    output.value("rate_limits", status.rate_limits);
    output.value("limits", status.limits);
    output.value("holds", status.holds);
    output.value("history", history);
    output.value("causes", causes);
    output.value("blocked", blocked);
    output.value("processes", status.processes);
    Ok(())
}

/// Lists the latest points, and those before and at the latest starts, which show the effect of a deploy.
fn timeline(history: &History) -> Table {
    let (points, limit) = (&history.points, usize::from(ROWS));
    let starts = (0..points.len())
        .rev()
        .filter(|index| points[*index].starts > 0)
        .take(limit);
    let mut shown = BTreeSet::from_iter(starts.flat_map(|index| [index.saturating_sub(1), index]));
    shown.extend((0..points.len()).rev().take(limit));
    let rows = shown.into_iter().map(|index| {
        let point = &points[index];
        [
            ("when", Time(point.time)),
            ("backlog", tables::backlog(point.backlog, false)),
            (
                "msg/s",
                Rate(point.counts.processed as f64 / point.duration.as_secs_f64()),
            ),
            ("median", tables::handler_time(point.median)),
            ("p99", tables::handler_time(point.p99)),
            ("failed attempts", Number(point.counts.failures)),
            ("dead letters", Number(point.counts.dead_letters)),
            ("process starts", tables::if_any(point.starts, Number)),
        ]
    });
    Table::new("History (recent, and around process starts)", "", rows)
}

/// Starts with the most urgent alert, then names the installation, and lists all alerts.
fn heading(status: &Status, when_none: &str, command: impl Fn(&Alert) -> Option<String>) -> String {
    let installation = format!("Installation: {}", line(&status.installation));
    let Some(worst) = status.alerts.first() else {
        let headline = format::lack_of_evidence(status).unwrap_or_else(|| when_none.to_owned());
        return format!("{headline}\n{installation}\n");
    };
    let mut alerts = grid(Some(width()));
    for alert in &status.alerts {
        let mut text = format::alert_title(alert);
        text.extend(format::alert_age(alert).map(|age| format!(" ({age})")));
        text.extend(format::alert_processes(alert).map(|it| format!(", {it}")));
        text.extend(
            command(alert)
                .filter(|_| alert.detail.remedy.is_none())
                .map(|it| format!(", see `inbox {it}`")),
        );
        if alert != worst {
            text.extend(
                format::alert_lines(alert)
                    .iter()
                    .map(|it| format!("\n{it}")),
            );
        }
        alerts.add_row(["-".to_owned(), text]);
    }
    // A script gets each part as one line.
    let mut headline = grid(terminal_width());
    headline.add_row([format::headlines(worst, status).join("\n")]);
    headline
        .column_iter_mut()
        .for_each(|it| _ = it.set_padding((0, 0)));
    format!(
        "{}\n{installation}\n\nNeeds attention\n{}\n",
        headline.trim_fmt(),
        alerts.trim_fmt()
    )
}

fn sections(tables: impl IntoIterator<Item = Table>) -> String {
    let tables = tables.into_iter().map(Table::without_empty_columns);
    let used = tables.filter(|table| !table.columns.is_empty());
    used.map(|table| "\n".to_owned() + &list(&table, Some(width())))
        .collect()
}

fn width() -> u16 {
    terminal_width().unwrap_or(DEFAULT_WIDTH)
}
