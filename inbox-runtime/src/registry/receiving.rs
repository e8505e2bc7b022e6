//! Records that consumers are receiving, where no report does. Otherwise a stop would not hold their claims.

use indexmap::IndexMap;

use crate::context::Context;
use crate::db::{CatchUp, ConsumerRow, InboxDatabase};
use crate::maintenance::turn::write_reports;

/// Updates the holds of the consumers that are `receiving`. With reports, it only adds those that no merge has.
pub(super) async fn record<Db: InboxDatabase>(
    cx: &Context<Db>,
    records: &[ConsumerRow],
    receiving: &[&str],
) -> sqlx::Result<()> {
    if receiving.is_empty() {
        return Ok(());
    }
    let has_reports = cx.settings.report_interval.is_some();
    let writing = write_reports(cx, |mut rows, _| {
        Box::pin(async move {
            let (before, written_at) = rows.holds().await?;
            let own = receiving
                .iter()
                .filter(|name| !has_reports || !before.knows(name));
            // Only reports count a backlog.
            let progress = IndexMap::from_iter(own.map(|name| (*name, CatchUp::Unclear)));
            if progress.is_empty() {
                return Ok(());
            }
            let mut holds = before.clone();
            holds.observe(records, rows.now().await?, &progress);
            match holds == before {
                true => Ok(()),
                false => rows.put_holds(&holds, written_at).await,
            }
        })
    });
    writing.await
}
