//! Lists alerts, each with a link to the page that resolves it.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::components::{button_for, with_code};
use super::request::{PageRequest, Params};
use crate::admin::Status;
use crate::console::format::{alert_age, alert_title, line, timestamp};
use crate::observe::{Alert, AlertKind};

/// Keeps a problem that affects every consumer from pushing the others off the screen.
const MAX_OF_A_KIND: usize = 3;

/// Returns the page that resolves an alert, filtered by its subject. If only the CLI can, the detail has the command.
fn page_for(alert: &Alert, status: &Status) -> Params {
    use AlertKind as K;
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
    match alert.kind {
        K::DeadLetters | K::ManyDeadLetters => page("causes", &subject),
        K::BlockedKeys
        | K::MessageUnmatched
        | K::MessageOverdue
        | K::MessageDelayed
        | K::MessageBlocking => page("waiting", &[("consumer", consumer)]),
        K::OutboxDeadLetters | K::OutboxBehind | K::RelayFailed | K::DestinationMoving => {
            page("outbox", &[])
        }
        K::Behind
        | K::BreakerOpen
        | K::SourceHeld
        | K::Paused
        | K::Failing
        | K::PartitionsMissing
        | K::PartitionsRunningOut
        | K::CreatedAtMissing
        | K::ClaimFailed
        | K::ClaimWithoutPartition
        | K::ArgumentMissing
        | K::ConnectionLost
        | K::SchemaMismatch
        | K::WriteRejected
        | K::HookFailed => {
            // Closing the breaker of any consumer of a source also releases that source.
            match consumer.or_else(|| status.sources.get(source?)?.consumers.first()) {
                Some(name) => page("consumer", &[("name", Some(name))]),
                None => page("system", &subject),
            }
        }
        K::SourceDown
        | K::MessagesMissed
        | K::TransformFailed
        | K::NotRunning
        | K::DatabaseDown
        | K::DatabaseNodeDown
        | K::CommitsStalled
        | K::StandbysBehind
        | K::NotStored
        | K::LeasingFailed
        | K::PurgeBehind
        | K::Unknown => page("system", &subject),
        // A filter would hide the processes that lack the consumer.
        K::PartlyDeployed => page("system", &[]),
    }
}

/// Lists the alerts that link to the current page, so that their advice stays in sight.
pub(super) fn resolved_here(request: &PageRequest<'_>, status: &Status) -> Markup {
    alerts(request, status, |alert| {
        page_for(alert, status).agrees_with(&request.params)
    })
}

pub(super) fn alerts(
    request: &PageRequest<'_>,
    status: &Status,
    includes: impl Fn(&Alert) -> bool,
) -> Markup {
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
                @for alert in shown { (item(request, status, alert)) }
                @if !hidden.is_empty() {
                    li { a href=(request.params.with("alerts", "all").link()) { (hidden.len()) " more of these kinds" } }
                }
            }
        }
    }
}

fn item(request: &PageRequest<'_>, status: &Status, alert: &Alert) -> Markup {
    html! {
        li {
            a href=(page_for(alert, status).link()) {
                (alert_title(alert))
            }
            div.note {
                (with_code(&line(&alert.to_string())))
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
