//! The alerts that each process keeps up to date for itself, and that `Admin` must also find while none is running.

use std::collections::BTreeSet;

use super::{Admin, AdminError, Role};
use crate::db::{ConsumerRow, InboxDatabase};
use crate::maintenance::{nodes, partitions};
use crate::observe::{Alert, AlertDetail, AlertKind, Subject};
use crate::reports::documents::ProcessReport;
use crate::reports::verdict::about;
use crate::wording::{list, quoted};

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Finds the database's nodes that are down, even if no process is running to report them.
    pub(super) async fn node_alert(&self) -> Result<Option<Alert>, AdminError> {
        let probing = self
            .pool
            .with(|pool| nodes::outage(pool, self.statements()));
        Ok(probing.await?.map(|detail| {
            Alert::new(
                AlertKind::DatabaseNodeDown,
                Subject::default(),
                None,
                detail,
            )
        }))
    }

    /// Finds paused consumers and problems with partitions.
    pub(super) async fn consumer_alerts(
        &self,
        records: &[ConsumerRow],
        running: &[&ProcessReport],
    ) -> Result<Vec<Alert>, AdminError> {
        let mut alerts = Vec::new();
        for record in records {
            let name = &record.name;
            if record.paused_at.is_some() {
                let by = quoted(record.paused_by.as_deref().unwrap_or_default());
                let effect = match stopped_with(name, running) {
                    others if others.is_empty() => String::new(),
                    others => format!(", which also stops {}", list(others.into_iter())),
                };
                let detail =
                    AlertDetail::new(format!("the consumer `{name}` was paused by {by}{effect}"))
                        .remedy(format!("run `inbox consumers resume {name}` to resume it"));
                alerts.push(about(name, AlertKind::Paused, record.paused_at, detail));
            }
            if record.partitioned_from.is_some() {
                let problems = self
                    .pool
                    .with(|pool| partitions::problems(pool, self.statements(), name))
                    .await?;
                for (kind, detail) in problems {
                    alerts.extend(detail.map(|detail| about(name, kind, None, detail)));
                }
            }
        }
        Ok(alerts)
    }
}

/// Returns the other consumers of the sources that close when `consumer` is paused.
pub(super) fn stopped_with<'r>(consumer: &str, running: &[&'r ProcessReport]) -> BTreeSet<&'r str> {
    let mut stopped = BTreeSet::new();
    for report in running {
        let inline = report.inline.iter().filter(|it| it.consumer == consumer);
        let sources = inline.filter_map(|it| it.source.as_deref());
        for source in sources.filter(|it| !report.senders.contains(*it)) {
            stopped.extend(
                report
                    .subscriptions_to(source)
                    .map(|it| it.consumer.as_str()),
            );
        }
    }
    stopped.remove(consumer);
    stopped
}
