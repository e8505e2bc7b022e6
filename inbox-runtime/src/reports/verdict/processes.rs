//! The alerts that come from comparing the processes' reports. Each says what was seen, and not what it might mean.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::facts::{Facts, about};
use crate::db::Timestamped;
use crate::observe::{Alert, AlertDetail, AlertKind, Subject, stale_verdict};
use crate::reports::documents::{ProcessReport, elapsed};
use crate::settings::{Subscription, is_same_queue};
use crate::wording::{quoted, shell_word, span};

#[cfg(test)]
mod tests;

/// The time within which three ends without a shutdown are a crash loop.
const CRASH_PERIOD: Duration = Duration::from_mins(10);

/// How long a process must run not to be part of a crash loop, and to end one.
const STABLE_AFTER: Duration = Duration::from_mins(2);

/// How long before a shutdown the successor in a deploy can have started.
const MAX_OVERLAP: Duration = Duration::from_mins(10);

type Row = Timestamped<ProcessReport>;

/// Returns the reports of each consumer, in the same order. Those of relays without consumers have an empty name.
fn by_consumer(reports: &[Row]) -> BTreeMap<&str, Vec<&Row>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for row in reports {
        let names = row.report.consumers.keys();
        for name in names.filter(|name| !name.is_empty() || row.report.consumers.len() == 1) {
            all.entry(name.as_str()).or_default().push(row);
        }
    }
    all
}

/// Separates the processes that run or are about to be replaced from the others. Takes the latest report first.
///
/// A shutdown excuses the wait for a successor, but not a crash that came after it.
fn present_and_absent<'r>(
    reports: impl IntoIterator<Item = &'r Row>,
    now: SystemTime,
) -> (Vec<&'r Row>, Vec<&'r Row>) {
    let mut has_crashed_since = false;
    reports.into_iter().partition(|it| {
        has_crashed_since |= it.is_silent(now);
        it.is_running(now) || (it.has_just_stopped(now) && !has_crashed_since)
    })
}

/// Finds consumers and sources without a process, and tables without any.
pub(super) fn missing(reports: &[Row], now: SystemTime) -> Vec<Alert> {
    // The last report of each subject that has no process.
    let mut gone = BTreeMap::new();
    for (name, own) in by_consumer(reports) {
        let (present, absent) = present_and_absent(own, now);
        for row in absent.into_iter().filter(|_| !name.is_empty()) {
            if present.is_empty() {
                gone.entry(Subject::consumer(name)).or_insert(row);
                break;
            }
            for source in unread_sources(name, row, &present) {
                gone.entry(Subject::source(source)).or_insert(row);
            }
        }
    }
    if gone.is_empty() && present_and_absent(reports, now).0.is_empty() {
        let Some(last) = reports.first() else {
            let symptom = "no process has reported in the last hour, so the state of the consumers is unknown";
            let detail = AlertDetail::new(symptom)
                .remedy("start one, and check that its reports are not turned off with `report_interval(None)`");
            return vec![about("", AlertKind::NotReporting, None, detail)];
        };
        gone.insert(Subject::default(), last);
    }
    let alerts = gone.into_iter().map(|(subject, last)| {
        let (kind, event, unless) = match last.report.next_in {
            None => (AlertKind::NotRunning, "shut down", ""),
            Some(_) => (
                AlertKind::NotReporting,
                "stopped reporting without a shutdown",
                ", unless it runs and cannot write, as during a backup that locks tables",
            ),
        };
        let (what, process, ago) = (
            subject.describe(),
            &last.report.process,
            span(last.age(now)),
        );
        let detail = AlertDetail::new(format!(
            "the last process of {what} ({process}) {event} {ago} ago"
        ))
        .remedy(format!("start it again{unless}; if it was removed on purpose, this alert ends an hour after its last report"));
        Alert::new(kind, subject, Some(last.written_at), detail)
    });
    alerts.collect()
}

/// Returns the sources that an `absent` process read for a consumer, and that the `present` ones do not read. For
/// example, the workers of a stored consumer keep reporting after the only process that receives its messages has died.
fn unread_sources<'r>(consumer: &str, absent: &'r Row, present: &[&Row]) -> Vec<&'r String> {
    let last = &absent.report;
    // A deploy that removes or replaces a source has a successor that reads the others.
    let is_successor = |it: &Row| {
        let began = it
            .written_at
            .checked_sub(it.report.uptime)
            .unwrap_or(it.written_at);
        !it.report.sources.is_empty()
            && elapsed(began, absent.written_at) < MAX_OVERLAP.min(last.uptime)
    };
    let is_replaced = last.next_in.is_none() && present.iter().any(|it| is_successor(it));
    let is_read = |source: &String| {
        present.iter().any(|it| {
            let mut queues = it.report.queues.values();
            it.report.sources.contains_key(source)
                || last
                    .queues
                    .get(source)
                    .is_some_and(|own| queues.any(|other| is_same_queue(own, other)))
        })
    };
    let sources = last
        .sources
        .keys()
        .filter(|source| !is_replaced && !is_read(source));
    sources
        .filter(|source| {
            last.subscriptions_to(source)
                .any(|it| it.consumer == consumer)
        })
        .collect()
}

/// Finds the consumers whose processes keep dying. One of them is usually running, so nothing else would notice.
pub(super) fn crash_loops(reports: &[Row], now: SystemTime) -> Vec<Alert> {
    let follows = |later: &Row, earlier: &Row| {
        elapsed(earlier.written_at, later.written_at) > later.report.uptime
    };
    let alerts = by_consumer(reports).into_iter().filter_map(|(name, own)| {
        // The processes of a lost machine ran at the same time, so only one of them counts.
        let mut ends = Vec::<&Row>::new();
        let has_crashed = |it: &&&Row| it.is_silent(now) && it.report.uptime < STABLE_AFTER;
        for row in own.iter().rev().filter(has_crashed) {
            if ends.last().is_none_or(|previous| follows(row, previous)) {
                ends.push(row);
            }
        }
        let [first, _, _] = ends.array_windows().find(|[first, _, third]| {
            elapsed(first.written_at, third.written_at) <= CRASH_PERIOD
                && !own
                    .iter()
                    .any(|it| follows(it, third) && it.report.uptime >= STABLE_AFTER)
        })?;
        // A canary that crashed and was removed has no successor.
        let last = &ends.last().filter(|it| it.age(now) <= CRASH_PERIOD)?.report;
        let count = ends
            .iter()
            .filter(|it| it.written_at >= first.written_at)
            .count();
        let owner = match name {
            "" => Subject::default(),
            _ => Subject::consumer(name),
        };
        let symptom = format!(
            "{count} processes of {} have ended one after another without a shutdown",
            owner.describe()
        );
        let detail = AlertDetail::new(symptom)
            .cause(format!(
                "the last one ({}) reported for {}",
                last.process,
                span(last.uptime)
            ))
            .remedy("check its log and its exit status; this alert clears once a process has run for two minutes");
        Some(Alert::new(
            AlertKind::CrashLoop,
            owner,
            Some(first.written_at),
            detail,
        ))
    });
    alerts.collect()
}

/// Notices if processes report, but none takes its turn. The trends then stand still, and nobody is ever behind.
pub(super) fn not_counting(facts: &Facts<'_>) -> Option<Alert> {
    let age = facts
        .judged_at
        .map_or(Duration::MAX, |at| elapsed(at, facts.now));
    let mut running = facts.running().into_iter();
    running
        .any(|it| age.min(it.uptime) > it.limits.verdict_lifetime())
        .then(|| stale_verdict(facts.judged_at))
}

/// Finds each consumer for which messages are kept, and that no running process has.
pub(super) fn unsubscribed(running: &[&ProcessReport]) -> Vec<Alert> {
    let is_taken = |kept: &Subscription| {
        let mut leases = running.iter().flat_map(|it| &it.leases);
        let source = kept.source.clone().unwrap_or_default();
        let typed = kept.message_type.clone().map(|name| (source.clone(), name));
        leases.any(|it| {
            it.consumer == kept.consumer
                && (it.sources.contains(&source)
                    || typed.as_ref().is_some_and(|typed| it.types.contains(typed)))
        })
    };
    let mut missing = BTreeMap::<_, BTreeSet<_>>::new();
    for kept in running
        .iter()
        .flat_map(|it| &it.keeps)
        .filter(|it| !is_taken(it))
    {
        missing.entry(&kept.consumer).or_default().insert(kept);
    }
    let alerts = missing.into_iter().map(|(name, kept)| {
        let describe = |it: &&Subscription| {
            let types = it
                .message_type
                .as_deref()
                .map_or("all types".to_owned(), quoted);
            format!(
                "{types} from `{}`",
                it.source.as_deref().unwrap_or_default()
            )
        };
        let messages = Vec::from_iter(kept.iter().map(describe)).join(" and ");
        let mut command = format!("inbox consumers retire {}", shell_word(name));
        // The consumer's other subscriptions must stay.
        if let Some(first) = kept
            .first()
            .filter(|_| running.iter().any(|it| it.consumers.contains_key(name)))
        {
            let [source, message_type] = [&first.source, &first.message_type]
                .map(|it| shell_word(it.as_deref().unwrap_or("*")));
            command += &format!(" --source {source} --type {message_type}");
        }
        let detail = AlertDetail::new(format!(
            "no process runs the consumer `{name}` for {messages}"
        ))
        .cause("its messages are kept")
        .remedy(format!(
            "deploy it again, or if it was removed on purpose, run `{command}`"
        ));
        about(name, AlertKind::SubscriptionMissing, None, detail)
    });
    alerts.collect()
}

/// Finds each consumer that takes messages in only some of a queue's processes, unless the others keep them.
pub(super) fn partly_deployed(running: &[&ProcessReport]) -> Vec<Alert> {
    fn names<'a>(
        all: impl Iterator<Item = &'a Subscription>,
    ) -> BTreeSet<(&'a str, Option<&'a str>)> {
        all.map(|it| (it.consumer.as_str(), it.message_type.as_deref()))
            .collect()
    }
    let mut readers = BTreeSet::new();
    for report in running {
        for (source, queue) in &report.queues {
            let subscriptions = report.subscriptions_to(source);
            readers.insert((queue, names(subscriptions), names(report.keeps.iter())));
        }
    }
    let mut missing = BTreeMap::<_, BTreeSet<_>>::new();
    for (queue, own, _) in &readers {
        for (_, others, kept) in readers
            .iter()
            .filter(|(other, ..)| is_same_queue(other, queue))
        {
            for &(name, message_type) in own.difference(others) {
                // A handler for all types takes this one too.
                let is_kept = kept.contains(&(name, message_type));
                if !is_kept && !others.contains(&(name, None)) {
                    let what = message_type.map_or("all types".to_owned(), quoted);
                    missing
                        .entry(name)
                        .or_default()
                        .insert(format!("{what} from {queue}"));
                }
            }
        }
    }
    let alerts = missing.into_iter().map(|(name, messages)| {
        let messages = Vec::from_iter(messages).join(" and ");
        let detail = AlertDetail::new(format!(
            "only some processes run the consumer `{name}` for {messages}"
        ))
        .cause("it misses messages that the others receive")
        .remedy("finish the deploy, or give it a separate queue");
        about(name, AlertKind::PartlyDeployed, None, detail)
    });
    alerts.collect()
}
