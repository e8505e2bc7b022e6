//! The symptom that every fault has: some message gets old.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use super::facts::{Facts, about};
use crate::db::Age;
use crate::observe::{Alert, AlertDetail, AlertKind, OverdueDelivery};
use crate::wording::span;

/// Where an overdue message is.
pub(crate) enum Overdue<'a> {
    /// In the row with this id.
    Row(i64),
    /// In the process with this name.
    InProcess(&'a str, &'a OverdueDelivery),
}

impl Facts<'_> {
    fn rows_of(&self, consumer: &str) -> &[(i64, Age)] {
        self.counts.oldest.get(consumer).map_or(&[], |it| &it.rows)
    }

    /// Returns the age of a consumer's oldest unfinished message, or `None` if it has neither rows nor reports.
    pub(crate) fn oldest(&self, consumer: &str) -> Option<Duration> {
        let reports = self
            .running_rows()
            .filter_map(|it| it.report.consumers.get(consumer));
        let rows = self.rows_of(consumer).iter().map(|(_, age)| age.total);
        reports.map(|it| it.ages.oldest).chain(rows).max()
    }

    /// Returns a consumer's oldest overdue message, with its age and the time at which it had that age.
    pub(crate) fn overdue(&self, consumer: &str) -> Option<(Overdue<'_>, Duration, SystemTime)> {
        let threshold = self.threshold(consumer);
        let rows = self
            .rows_of(consumer)
            .iter()
            .filter(|(_, age)| age.is_overdue(threshold));
        let rows = rows.map(|(id, age)| (Overdue::Row(*id), age.total, self.counts.counted_at));
        let delivery = self.running_rows().filter_map(|row| {
            let delivery = row.report.consumers.get(consumer)?.ages.overdue.as_ref()?;
            Some((
                Overdue::InProcess(&row.report.process, delivery),
                delivery.age,
                row.written_at,
            ))
        });
        rows.chain(delivery)
            .min_by_key(|(_, age, at)| at.checked_sub(*age))
    }
}

pub(super) fn alerts(facts: &Facts<'_>) -> Vec<Alert> {
    let reported = facts
        .running_rows()
        .flat_map(|it| it.report.consumers.keys());
    let names = BTreeSet::from_iter(reported.chain(facts.counts.oldest.keys()));
    let alerts = names
        .into_iter()
        .filter(|name| !facts.paused.contains(*name))
        .filter_map(|name| {
            let (_, age, at) = facts.overdue(name)?;
            let message = match name.as_str() {
                "" => "a message without a handler",
                _ => &format!("a message of `{name}`"),
            };
            let detail =
                AlertDetail::new(format!("{message} has been unfinished for {}", span(age)));
            Some(about(name, AlertKind::Overdue, at.checked_sub(age), detail))
        });
    alerts.collect()
}
