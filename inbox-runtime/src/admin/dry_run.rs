//! Runs handlers on stored messages without committing, and reports which messages would fail.

use std::fmt::{self, Write as _};

use super::messages::STORED;
use super::validate::check_filter;
use super::{Admin, AdminError, Filter, Progress};
use crate::db::{Ended, FailureText, InboxDatabase, RowKey, Scan, id_and_tenant};
use crate::dispatch::Route;
use crate::process;
use crate::process::{Connection, Context};

/// The number of messages held in memory at a time.
const BATCH_SIZE: usize = 32;

const MAX_FAILURES: usize = 1000;

const MAX_DISPLAYED: usize = 20;

/// The result of [`Inbox::dry_run`](crate::Inbox::dry_run).
///
/// The `Display` output shows the totals and the first 20 failures:
///
/// ```text
/// 298 of 300 would succeed, 2 would fail:
///   "m-17" (consumer `billing`): the account is closed
///   "m-80" (consumer `billing`): the amount is negative
/// ```
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::DryRunReport;
/// # fn example(report: DryRunReport) {
/// if report.succeeded < report.tried {
///     println!("{report}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DryRunReport {
    /// The number of messages that were run.
    pub tried: u64,
    /// The number of messages that would succeed.
    pub succeeded: u64,
    /// The first 1,000 failures, in the order in which the messages were received.
    pub failures: Vec<DryRunFailure>,
}

/// A message that failed in a dry run.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::DryRunReport;
/// # fn example(report: DryRunReport) {
/// for failed in report.failures {
///     println!("{}: {}", failed.message_id, failed.failure);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DryRunFailure {
    /// The consumer that the message is stored for.
    pub consumer: String,
    /// The message id.
    pub message_id: String,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The error text, as it would appear in a dead letter.
    pub failure: String,
}

pub(crate) async fn dry_run<Db: InboxDatabase>(
    cx: &Context<Db>,
    routes: &[&Route<Db>],
    filter: &Filter,
    ended: Ended,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<DryRunReport, AdminError> {
    check_filter(filter, "a dry run", &[STORED])?;
    let admin = Admin::of(cx);
    let filter = &admin.resolve_ids(filter).await?;
    let mut scan = Scan::new(filter, ended);
    let total = admin
        .read_messages(|rows, _| Box::pin(rows.measure(&mut scan)))
        .await?;
    let mut report = DryRunReport::default();
    loop {
        let batch = admin
            .read_messages(|rows, _| Box::pin(rows.next_rows(&scan, BATCH_SIZE)))
            .await?;
        let Some(last) = batch.last() else {
            return Ok(report);
        };
        scan.continue_after(last);
        let reading = admin.read_messages(|rows, _| Box::pin(rows.contents(&batch)));
        let mut conn = Connection::new(cx);
        for (row, content) in reading.await? {
            let source = &content.source;
            let Some(route) = routes.iter().rfind(|route| route.source == *source) else {
                let text = format!("this inbox has no source `{source}`");
                report.add(row, Err(FailureText::new(text)));
                continue;
            };
            let handlers = Vec::from_iter(route.handlers().cloned());
            let result = match content.received {
                Ok(mut received) => match route.format.apply(cx, &mut received).await {
                    Ok(()) => {
                        process::dry_run(&mut conn, &handlers, &row, source, received.content())
                            .await?
                    }
                    Err(error) => Err(FailureText::new(error.text())),
                },
                Err(error) => Err(FailureText::new(error)),
            };
            report.add(row, result);
            let done = report.tried;
            progress(Progress { done, total });
        }
        conn.release().await;
    }
}

impl DryRunReport {
    fn add(&mut self, row: RowKey, result: Result<(), FailureText>) {
        self.tried += 1;
        let (message_id, tenant) = id_and_tenant(&row.message_id);
        match result {
            Ok(()) => self.succeeded += 1,
            Err(_) if self.failures.len() == MAX_FAILURES => {}
            Err(text) => self.failures.push(DryRunFailure {
                consumer: row.consumer,
                message_id,
                tenant,
                failure: text.as_str().to_owned(),
            }),
        }
    }
}

impl fmt::Display for DryRunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} would succeed", self.succeeded, self.tried)?;
        let failed = self.tried.saturating_sub(self.succeeded);
        if failed > 0 {
            write!(f, ", {failed} would fail:")?;
        }
        for failure in self.failures.iter().take(MAX_DISPLAYED) {
            write!(f, "\n  {failure}")?;
        }
        match failed.saturating_sub(MAX_DISPLAYED as u64) {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

/// Writes one line. Control characters are escaped, because an error may quote the message.
impl fmt::Display for DryRunFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.message_id)?;
        if let Some(tenant) = &self.tenant {
            write!(f, " of tenant {tenant:?}")?;
        }
        write!(f, " (consumer `{}`): ", self.consumer)?;
        self.failure.chars().try_for_each(|character| {
            if character.is_control() {
                write!(f, "{}", character.escape_default())
            } else {
                f.write_char(character)
            }
        })
    }
}
