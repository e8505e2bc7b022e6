//! Lists alerts, each with a link to the page that resolves it.

use std::collections::BTreeMap;

use inbox_runtime::admin::Status;
use inbox_runtime::monitor::{Alert, AlertKind};
use maud::{Html, html};

use super::components::{alert_line, button_for};
use super::request::{PageRequest, Params};
use crate::format::{alert_age, alert_lines, alert_processes, alert_title, timestamp};

/// Keeps a problem that affects every consumer from pushing the others off the screen.
const MAX_OF_A_KIND: usize = 3;

/// The page that resolves a kind of alert. If only the CLI can, the alert's detail has the command.
enum Page {
    Causes,
    Waiting,
    Outbox,
    Consumer,
    Overview,
    System,
    /// The system page without a filter.
    AllProcesses,
}

impl Page {
    /// `AlertKind` is `#[non_exhaustive]`, so a test checks that no kind is missing here.
    const fn of(kind: AlertKind) -> Option<Self> {
        use AlertKind as K;
        Some(match kind {
            K::DeadLetters => Self::Causes,
            K::BlockedKeys | K::MessageBlocking => Self::Waiting,
            K::OutboxDeadLetters | K::OutboxBehind | K::RelayFailed => Self::Outbox,
            K::Behind
            | K::Overdue
            | K::BreakerOpen
            | K::SourceHeld
            | K::Paused
            | K::Failing
            | K::PartitionsMissing
            | K::PartitionsRunningOut
            | K::CreatedAtMissing
            | K::ClaimFailed
            | K::ClaimWithoutPartition
            | K::SchemaMismatch
            | K::HandlerFault => Self::Consumer,
            K::Throttled => Self::Overview,
            K::SourceDown
            | K::MessagesMissed
            | K::TransformFailed
            | K::CrashLoop
            | K::NotReporting
            | K::NotRunning
            | K::PoolExhausted
            | K::DatabaseUnavailable
            | K::DatabaseNodeDown
            | K::CommitsStalled
            | K::StandbysBehind
            | K::UnsafeSetup
            | K::NotStored
            | K::LeasingFailed
            | K::PurgeBehind
            | K::TaskFailing
            | K::Unknown => Self::System,
            // A filter would hide the processes that lack the consumer.
            K::PartlyDeployed | K::SubscriptionMissing => Self::AllProcesses,
            _ => return None,
        })
    }
}

/// Returns the page that resolves an alert, filtered by its subject.
fn page_for(alert: &Alert, status: &Status) -> Params {
    let (consumer, source) = (
        alert.subject.consumer.as_ref(),
        alert.subject.source.as_ref(),
    );
    let page = |view, filters: &[(&str, Option<&String>)]| {
        let filters = filters
            .iter()
            .filter_map(|(name, value)| Some((name, (*value)?)));
        filters.fold(Params::view(view), |page, (name, value)| {
            page.with(name, value)
        })
    };
    let subject = [("consumer", consumer), ("source", source)];
    match Page::of(alert.kind).unwrap_or(Page::System) {
        Page::Causes => page("causes", &subject),
        Page::Waiting => page("waiting", &[("consumer", consumer)]),
        Page::Outbox => page("outbox", &[]),
        Page::Overview => page("overview", &[]),
        // Closing the breaker of any consumer of a source also releases that source.
        Page::Consumer => match consumer.or_else(|| status.sources.get(source?)?.consumers.first())
        {
            Some(name) => page("consumer", &[("name", Some(name))]),
            None => page("system", &subject),
        },
        Page::System => page("system", &subject),
        Page::AllProcesses => page("system", &[]),
    }
}

/// Lists the alerts that link to the current page, so that their advice stays in sight.
pub(super) fn resolved_here(request: &PageRequest<'_>, status: &Status) -> Html {
    alerts(request, status, |alert| {
        page_for(alert, status).agrees_with(&request.params)
    })
}

pub(super) fn alerts(
    request: &PageRequest<'_>,
    status: &Status,
    includes: impl Fn(&Alert) -> bool,
) -> Html {
    list(request, status, includes, None)
}

/// Lists all alerts, without repeating the detail of the first.
pub(super) fn below_headline(request: &PageRequest<'_>, status: &Status) -> Html {
    list(request, status, |_| true, status.alerts.first())
}

fn list(
    request: &PageRequest<'_>,
    status: &Status,
    includes: impl Fn(&Alert) -> bool,
    headline: Option<&Alert>,
) -> Html {
    let mut counts = BTreeMap::new();
    let all = status.alerts.iter().filter(|alert| includes(alert));
    let (shown, hidden): (Vec<_>, Vec<_>) = all.partition(|alert| {
        let count = counts.entry(alert.kind).or_insert(0);
        *count += 1;
        *count <= MAX_OF_A_KIND || request.params.get("alerts").is_some()
    });
    html! {
        @if !shown.is_empty() {
            ul.alerts {
                @for alert in shown { (item(request, status, alert, Some(alert) == headline)) }
                @if !hidden.is_empty() {
                    li { a href=(request.params.with("alerts", "all").link()) { (hidden.len()) " more of these kinds" } }
                }
            }
        }
    }
}

fn item(request: &PageRequest<'_>, status: &Status, alert: &Alert, is_headline: bool) -> Html {
    html! {
        li {
            a href=(page_for(alert, status).link()) {
                (alert_title(alert))
            }
            div.note {
                @if !is_headline { @for text in alert_lines(alert) { div { (alert_line(alert, &text)) } } }
                @if let Some(processes) = alert_processes(alert) { div { "Reported " (processes) } }
                @if alert.kind == AlertKind::MessagesMissed {
                    (button_for(request, "Clear…", "clear-missed", alert.subject.source.as_deref()))
                }
            }
            @if let Some((since, age)) = alert.since.zip(alert_age(alert)) {
                time title=(timestamp(since)) { (age) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde::de::value::{Error, U32Deserializer};

    use super::*;

    #[test]
    fn every_kind_of_alert_has_a_page() {
        // serde also knows the variants by position, and the last one stands for all that follow.
        let kind_at = |position| AlertKind::deserialize(U32Deserializer::<Error>::new(position));
        let kinds = (0..).map(|position| kind_at(position).unwrap());
        let kinds = Vec::from_iter(kinds.take_while(|kind| *kind != AlertKind::Unknown));
        assert!(kinds.contains(&AlertKind::PurgeBehind), "{kinds:?}");
        for kind in kinds {
            assert!(Page::of(kind).is_some(), "add {kind:?} to `Page::of`");
        }
    }
}
