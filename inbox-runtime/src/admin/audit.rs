//! Writes and reads the audit log. An entry names messages only by their ids, because `erase` does not reach it.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::validate::{check_filter, check_name};
use super::{Admin, AdminError, CanChange, Filter, Page, Role};
use crate::db::{AuditEntry, AuditRows, FailureText, InboxDatabase};
use crate::log_mask::masked;
use crate::wording::quoted;

const AUDIT_LOG: &str = "the audit log";

/// The number of messages that the entry of a bulk action names.
pub(super) const MAX_NAMED: u32 = 10;

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns one page of the changes that operators made, newest first.
    ///
    /// The filter supports `containing`, `since`, `until`, `after` and `limit`. Entries that began at the same time stay
    /// on one page, which can then exceed its limit.
    ///
    /// Entries are kept in `inbox_audit` for 90 days. The entry that records a `Messages::rerun` is kept until you
    /// delete it.
    ///
    /// # Errors
    ///
    /// Returns an error if the filter is unsupported or the query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// for entry in admin.audit_log(&Filter::new().containing("order-17")).await?.entries {
    ///     println!("{}: {}", entry.by, entry.action);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn audit_log(&self, filter: &Filter) -> Result<Page<AuditEntry>, AdminError> {
        let supported = ["containing", "since", "until", "after", "limit"];
        check_filter(filter, "reading the audit log", &[&supported])?;
        let reading = self.read(|conn, statements| {
            Box::pin(async move { AuditRows::<Db>::new(conn, *statements).page(filter).await })
        });
        let (entries, next) = reading.await?;
        Ok(Page { entries, next })
    }
}

impl<Db: InboxDatabase, R: CanChange> Admin<Db, R> {
    /// Writes an audit entry, runs `work`, and adds the result. If the entry cannot be written, `work` does not run.
    #[inline(never)] // See `precompiled`.
    pub(super) fn audited<'a, T: Send + 'a>(
        &'a self,
        action: String,
        work: impl Future<Output = Result<T, AdminError>> + Send + 'a,
        summary: fn(&T) -> String,
    ) -> BoxFuture<'a, Result<T, AdminError>> {
        self.audited_boxed(action, work.boxed(), summary).boxed()
    }

    async fn audited_boxed<T>(
        &self,
        action: String,
        work: BoxFuture<'_, Result<T, AdminError>>,
        summary: fn(&T) -> String,
    ) -> Result<T, AdminError> {
        let by = self.role.name();
        check_name(by)?;
        let (id, action) = (
            &format!("{:032x}", fastrand::u128(..)),
            &FailureText::new(action),
        );
        self.record_start(id, by, action.as_str()).await?;
        let outcome = work.await;
        let result = match &outcome {
            Ok(value) => FailureText::new(summary(value)),
            Err(error) => FailureText::of_error(error),
        };
        self.record_result(id, by, action.as_str(), result.as_str())
            .await;
        outcome
    }

    async fn record_start(&self, id: &str, by: &str, action: &str) -> Result<(), AdminError> {
        let statements = self.statements();
        self.write(AUDIT_LOG, |session, _| {
            Box::pin(async move {
                AuditRows::<Db>::new(session.tx(), statements)
                    .start(id, by, action)
                    .await
            })
        })
        .await
    }

    /// The action has happened, so its caller gets the outcome even if that cannot be recorded.
    async fn record_result(&self, id: &str, by: &str, action: &str, result: &str) {
        tracing::info!(
            by,
            action,
            result = masked(result),
            "an admin action finished"
        );
        let statements = self.statements();
        let finishing = self.write(AUDIT_LOG, |session, _| {
            Box::pin(async move {
                AuditRows::<Db>::new(session.tx(), statements)
                    .finish(id, result)
                    .await
            })
        });
        if let Err(error) = finishing.await {
            tracing::warn!(
                error = FailureText::of_error(&error).masked(),
                "the result of an admin action could not be recorded"
            );
        }
    }
}

/// Returns a clause that names the message of an action on one row.
pub(super) fn one_message(
    consumer: Option<&str>,
    id: Option<&str>,
    tenant: Option<&str>,
) -> String {
    let parts = [("consumer", consumer), ("message", id), ("tenant", tenant)];
    let named = |(name, value): (_, Option<_>)| Some(format!("{name} {}", quoted(value?)));
    match Vec::from_iter(parts.into_iter().filter_map(named)) {
        parts if parts.is_empty() => String::new(),
        parts => format!(" ({})", parts.join(", ")),
    }
}

/// Returns a clause that names the first messages of a bulk action.
pub(super) fn some_messages<'a>(mut ids: impl Iterator<Item = &'a str>) -> String {
    let named = Vec::from_iter(ids.by_ref().take(MAX_NAMED as usize).map(quoted));
    let others = ids.next().map_or("", |_| " and others");
    match named.is_empty() {
        true => String::new(),
        false => format!(", namely {}{others}", named.join(", ")),
    }
}
