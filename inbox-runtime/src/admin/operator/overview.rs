//! All processes at one glance, from what they have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::handle::Operator;
use crate::admin::error::OperatorError;
use crate::db::{Filed, InboxDatabase, SurveyRows};
use crate::maintenance::reports::{ActReport, Figures, ProcessReport, Survey};
use crate::model::list;

/// How many minutes the history has. The last is the one that has begun.
pub(crate) const MINUTES: usize = 60;

/// For how long a process that has gone is still listed.
const REMEMBERED: Duration = Duration::from_mins(10);

/// From when on the outbox is behind, and the purge.
const OUTBOX_LAG: Duration = Duration::from_mins(1);
const PURGE_LAG: Duration = Duration::from_hours(1);

pub(crate) struct Overview {
    /// The latest report of each.
    pub(crate) processes: Vec<(Presence, Filed<ProcessReport>)>,
    /// Messages that no handler takes have an empty name.
    pub(crate) consumers: BTreeMap<String, Consumer>,
    pub(crate) survey: Survey,
    pub(crate) acts: Vec<Filed<ActReport>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Running,
    Stopped,
    /// It has missed its reports without saying goodbye: it was killed, hangs, or does not reach the database.
    Silent,
}

pub(crate) struct Consumer {
    pub(crate) running: u64,
    pub(crate) per_second: f64,
    pub(crate) minutes: [Figures; MINUTES],
    /// Whether it has had no message in the processes that run now. What came before a deploy proves nothing.
    is_quiet: bool,
}

impl Consumer {
    pub(crate) fn last_hour(&self) -> Figures {
        let mut sum = Figures::default();
        self.minutes.iter().for_each(|minute| sum.add(*minute));
        sum
    }
}

impl<Db: InboxDatabase> Operator<Db> {
    pub(crate) async fn overview(&self) -> Result<Overview, OperatorError> {
        let reading = self.access.read(|conn, statements| {
            Box::pin(async move {
                Ok((
                    Db::now(conn).await?,
                    SurveyRows::<Db>::new(conn, *statements)
                        .unfinished()
                        .await?,
                ))
            })
        });
        let (now, unfinished) = reading.await?;
        // The sizes are dear, and change slowly.
        let is_recent = |filed: &Filed<Survey>| {
            now.duration_since(filed.written_at).unwrap_or_default() < REMEMBERED
        };
        let survey = match self.reports(1).await?.pop().filter(is_recent) {
            Some(filed) => filed.report,
            None => match &mut *self.own_survey.lock().await {
                Some((made, survey)) if made.elapsed() < REMEMBERED => survey.clone(),
                own => own.insert((Instant::now(), self.survey().await?)).1.clone(),
            },
        };
        let mut overview = Overview {
            processes: Vec::new(),
            consumers: BTreeMap::new(),
            survey: Survey {
                unfinished,
                ..survey
            },
            acts: self.reports(10).await?,
        };
        overview.add(self.reports(u32::MAX).await?, now);
        Ok(overview)
    }
}

impl Overview {
    /// `reports` has the latest first.
    fn add(&mut self, reports: Vec<Filed<ProcessReport>>, now: SystemTime) {
        let this_minute = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
        let (mut seen, mut running) = (BTreeSet::new(), BTreeSet::new());
        for filed in reports {
            let (report, age) = (
                &filed.report,
                now.duration_since(filed.written_at).unwrap_or_default(),
            );
            let ago = usize::try_from(this_minute.saturating_sub(report.minute));
            let Some(minute) = ago.ok().and_then(|ago| (MINUTES - 1).checked_sub(ago)) else {
                continue;
            };
            let presence = seen
                .insert(report.process.clone())
                .then(|| match report.next_in {
                    None => Presence::Stopped,
                    Some(next) if age > next.saturating_mul(3).max(Duration::from_secs(30)) => {
                        Presence::Silent
                    }
                    Some(_) => Presence::Running,
                });
            if presence == Some(Presence::Running) {
                running.insert(report.process.clone());
            }
            for (name, figures) in &report.consumers {
                let consumer = self.consumers.entry(name.clone()).or_insert(Consumer {
                    running: 0,
                    per_second: 0.0,
                    minutes: [Figures::default(); MINUTES],
                    is_quiet: true,
                });
                consumer.is_quiet &=
                    *figures == Figures::default() || !running.contains(&report.process);
                consumer.minutes[minute].add(*figures);
                if presence == Some(Presence::Running) {
                    consumer.running += 1;
                    consumer.per_second += report.rates.get(name).unwrap_or(&0.0);
                }
            }
            if let Some(presence) =
                presence.filter(|presence| *presence == Presence::Running || age < REMEMBERED)
            {
                self.processes.push((presence, filed));
            }
        }
        self.processes.sort_by_key(|(presence, filed)| {
            (*presence != Presence::Running, filed.report.process.clone())
        });
        self.consumers
            .retain(|name, consumer| !name.is_empty() || consumer.last_hour().dead_letters > 0);
    }

    /// What is not an alert, but all that shows of a wrong type, source or queue.
    pub(crate) fn hints(&self) -> BTreeSet<String> {
        let reports = || self.running().map(|filed| &filed.report);
        let mut hints = BTreeSet::new();
        let is_quiet = |(name, consumer): &(&String, &Consumer)| {
            !name.is_empty() && consumer.running > 0 && consumer.is_quiet
        };
        let quiet = Vec::from_iter(self.consumers.iter().filter(is_quiet));
        // A source that is down or paused is reason enough.
        if !quiet.is_empty() && reports().all(|report| report.alerts.is_empty()) {
            hints.insert(format!(
                "No message since the start, or for an hour: {}. If there should be some, check `on`, `from` and the name of the queue.",
                list(quiet.iter().map(|(name, _)| name.as_str()))
            ));
        }
        hints
    }

    fn running(&self) -> impl Iterator<Item = &Filed<ProcessReport>> {
        let all = self.processes.iter();
        all.filter_map(|(presence, filed)| (*presence == Presence::Running).then_some(filed))
    }

    /// Why somebody must look, one sentence each.
    pub(crate) fn alerts(&self) -> Vec<String> {
        let mut alerts = Vec::new();
        for Filed { report, .. } in self.running() {
            alerts.extend(
                report
                    .alerts
                    .iter()
                    .map(|alert| format!("{}: {alert}", report.process)),
            );
        }
        let is_orphan =
            |(name, consumer): &(&String, &Consumer)| !name.is_empty() && consumer.running == 0;
        let orphans = self.consumers.iter().filter(is_orphan);
        alerts.extend(
            orphans.map(|(name, _)| format!("no process runs the consumer `{name}` any more; if that is meant, this ends after an hour")),
        );
        let (unfinished, retentions) = (&self.survey.unfinished, &self.survey.retentions);
        let is_unpurged = self
            .survey
            .tables
            .iter()
            .any(|table| retentions.purge_lag(table) > Some(PURGE_LAG));
        let others = [
            (
                self.running().next().is_none(),
                "no inbox is running on these tables, or it has started within the last 5 s",
            ),
            (
                unfinished.dead_letters > 0,
                "dead letters wait for a decision",
            ),
            (
                unfinished.stopped_aggregates > 0,
                "aggregates are stopped behind a dead letter",
            ),
            (
                unfinished.outbox.dead > 0,
                "the outbox has set messages aside",
            ),
            (
                unfinished.outbox.lag > OUTBOX_LAG,
                "the outbox is behind: is there a relay, is its broker up, and are the destinations right (else `inbox outbox redirect`)?",
            ),
            (
                is_unpurged,
                "the purge is more than an hour behind, so the tables grow",
            ),
        ];
        alerts.extend(
            others
                .into_iter()
                .filter(|(is_so, _)| *is_so)
                .map(|(_, text)| text.to_owned()),
        );
        alerts
    }
}
