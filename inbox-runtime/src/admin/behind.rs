//! Explains by how much a consumer is behind, and why.

use std::time::SystemTime;

use super::handlers::HandlerStatus;
use crate::db::OutboxSize;
use crate::observe::{AlertDetail, AlertKind, Histogram};
use crate::reports::estimate::Trend;
use crate::reports::fleet::{Consumer, Fleet, Reader};
use crate::reports::history::Bucket;
use crate::wording::{latency, number, span};

pub(super) fn explain_behind(
    name: &str,
    fleet: &Fleet<'_>,
    trend: &Trend,
    hour: &[Bucket],
) -> Option<String> {
    let (since, consumer) = (trend.behind_since()?, fleet.consumers.get(name)?);
    let sources = consumer.sources.iter().map(|(key, it)| (Some(key), *it));
    let (source, backlog) = sources
        .chain([(None, consumer.in_database())])
        .max_by_key(|(_, it)| (it.is_undelivered(), it.wait()))?;
    let count = number(backlog.count?);
    let place = match source {
        Some(source) => format!("wait in the source `{source}`"),
        None if consumer.stored.due >= OutboxSize::MAX_COUNT => {
            "or more are due in the database".to_owned()
        }
        None => "are due in the database".to_owned(),
    };
    if backlog.is_undelivered() {
        return Some(format!(
            "{count} messages {place}, but its processes are idle; check whether another client of that queue or \
             group holds them"
        ));
    }
    let work = match backlog.per_second > 0.0 {
        true => format!("{} of work", span(backlog.wait())),
        false => "none finished recently".to_owned(),
    };
    let cause = match source.and_then(|source| bottleneck(fleet, source)) {
        Some((other, slow)) if other != name => {
            format!(
                "it is held up by `{other}`, which {}",
                describe(other, slow, since, hour)
            )
        }
        _ => format!("it {}", describe(name, consumer, since, hour)),
    };
    Some(format!("{count} messages {place} ({work}); {cause}"))
}

/// Adds the rate limit that a consumer waits for to the explanation of its backlog.
pub(super) fn name_rate_limit(detail: &mut AlertDetail, name: &str, is_held: bool) {
    let rest = detail
        .cause
        .take()
        .map(|it| format!("; {it}"))
        .unwrap_or_default();
    detail.cause = Some(format!("its steps wait for the rate limit `{name}`{rest}"));
    let remedy = match is_held {
        true => "its service has asked for a wait, whose end `inbox status` shows",
        false => "if the service allows more calls, raise the rate",
    };
    detail.remedy = Some(remedy.to_owned());
}

/// Returns the inline consumer that sets a source's pace: one that has stopped, or else the busiest.
fn bottleneck<'f>(fleet: &'f Fleet<'_>, source: &str) -> Option<(&'f str, &'f Consumer<'f>)> {
    let readers = fleet.queues.get(source)?.running();
    readers
        .flat_map(Reader::inline_consumers)
        .filter_map(|name| Some((name, fleet.consumers.get(name)?)))
        .max_by_key(|(name, it)| (stoppage(name, it).is_some(), percent_busy(it)))
}

fn stoppage(name: &str, consumer: &Consumer<'_>) -> Option<&'static str> {
    [
        (AlertKind::Paused, "is paused"),
        (AlertKind::BreakerOpen, "has an open circuit breaker"),
        (AlertKind::Failing, "is failing"),
    ]
    .into_iter()
    .find_map(|(kind, text)| consumer.has_alert(name, kind).then_some(text))
}

fn describe(name: &str, consumer: &Consumer<'_>, since: SystemTime, hour: &[Bucket]) -> String {
    if let Some(text) = stoppage(name, consumer) {
        return text.to_owned();
    }
    let mut earlier = Histogram::default();
    let buckets = hour.iter().filter(|it| it.start < since);
    for point in buckets.filter_map(|it| it.consumers.get(name)) {
        earlier.add(&point.totals.handler_times);
    }
    let slowdown = match [consumer.handler_times(), earlier].map(|it| it.percentile(50)) {
        [Some(now), Some(before)] if now >= before * 2 => {
            format!("; its median handler time is up from {}", latency(before))
        }
        _ => String::new(),
    };
    let busy = percent_busy(consumer);
    let Some(busiest) = HandlerStatus::all_of(consumer)
        .into_iter()
        .find(|it| it.share > 0.0 || it.mean.is_some())
    else {
        return "has run no handler recently".to_owned();
    };
    let speed = match busiest.mean {
        Some(mean) => format!("takes {} per call", latency(mean)),
        None => "has finished no call recently".to_owned(),
    };
    format!(
        "keeps its workers {busy}% busy, and spends {:.0}% of that time in the handler {}, which {speed}{slowdown}",
        busiest.share * 100.0,
        busiest.name,
    )
}

fn percent_busy(consumer: &Consumer<'_>) -> u8 {
    (consumer.utilization().unwrap_or_default() * 100.0).round() as u8
}
