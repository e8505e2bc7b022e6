//! Finds what a rerun cannot reach, because only the claims of those messages are left, or not even those.

use std::fmt;
use std::time::SystemTime;

use super::{Messages, PROCESSED};
use crate::admin::validate::check_filter;
use crate::admin::{AdminError, Filter, Role};
use crate::db::{BuildRows, ConsumerRows, InboxDatabase, OutboxSize};
use crate::wording::count_of;

/// The processed messages that match a filter, but that a [rerun](Messages::rerun) cannot queue.
///
/// The `Display` output describes them in one line.
///
/// # Examples
///
/// ```
/// # fn example(report: inbox_runtime::admin::RerunReport) {
/// if let Some(missing) = report.unreachable {
///     eprintln!("the rerun is incomplete: {missing}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unreachable {
    /// The number of messages that were purged, erased or processed inline, and still have a claim. It stops at 100,000.
    pub messages: u64,
    /// The purge has deleted claims from before this time too, so more messages may be missing.
    pub purged_before: Option<SystemTime>,
}

impl<Db: InboxDatabase, R: Role> Messages<Db, R> {
    /// Returns the processed messages that match the filter but are not retained, or `None` if a
    /// [rerun](Self::rerun) reaches them all.
    ///
    /// The filter is that of a rerun. Without a `consumer`, it covers those with a stored handler.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is invalid, or if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// let missing = admin.messages().unreachable(&Filter::new().consumer("billing")).await?;
    /// assert_eq!(missing, None);
    /// # Ok(()) }
    /// ```
    pub async fn unreachable(&self, filter: &Filter) -> Result<Option<Unreachable>, AdminError> {
        check_filter(filter, "counting processed messages", &[PROCESSED])?;
        let (filter, mut found) = (
            &self.admin.resolve_ids(filter).await?,
            Unreachable::default(),
        );
        let reading = self.admin.read(|conn, statements| {
            Box::pin(async move {
                let builds = BuildRows::<Db>::new(conn, *statements).all().await?;
                Ok((
                    builds,
                    ConsumerRows::<Db>::new(conn, *statements).all().await?,
                ))
            })
        });
        let (builds, records) = reading.await?;
        for record in records {
            let is_stored = (builds.by_name.values().flat_map(|it| &it.subscriptions))
                .any(|it| it.is_stored && it.consumer == record.name);
            let is_selected = match filter.selected_consumer() {
                Some(name) => name == record.name,
                None if is_stored => true,
                // A process of format 1 records no build.
                None => {
                    self.count_processed(&filter.clone().consumer(&record.name))
                        .await?
                        > 0
                }
            };
            if is_selected {
                let left = OutboxSize::MAX_COUNT - found.messages;
                let counting = self.admin.read_messages(|rows, _| {
                    Box::pin(rows.count_not_retained(filter, &record.name, left))
                });
                found.messages += counting.await?;
                found.purged_before = found
                    .purged_before
                    .max(record.watermark.filter(|it| filter.reaches_before(*it)));
            }
        }
        Ok(Some(found).filter(|it| *it != Unreachable::default()))
    }
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if self.messages > 0 {
            let count = count_of(self.messages, "matching message");
            parts.push(format!("the inbox no longer has the payload of {count}"));
        }
        if let Some(Ok(time)) = self.purged_before.map(jiff::Timestamp::try_from) {
            parts.push(format!(
                "the purge has deleted messages from before {time:.0}, which cannot be counted"
            ));
        }
        f.write_str(&parts.join(", and "))
    }
}
