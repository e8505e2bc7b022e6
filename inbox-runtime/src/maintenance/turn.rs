//! Lets one process at a time do work that is the same for all of them. There is no leader: a turn is a row in
//! `inbox_reports`, and whichever process finds it expired takes it.
//!
//! A turn only saves work. If it expires early, two processes do the same work, which must be harmless.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::connection::{Checkout, with_timeout};
use crate::context::{Context, is_busy};
use crate::db::{InboxDatabase, Report, ReportRows};
use crate::observe::TaskHealth;

/// How long a write may take before its commit counts as stalled.
const WRITE_LIMIT: Duration = Duration::from_secs(30);

/// Up to this limit, work that has failed is repeated only after 20 times as long as it took.
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(5);

/// One process's part in one kind of shared work.
pub(crate) struct Turn {
    health: TaskHealth,
    /// Set while this process's last turn is unfinished. It repeats the work without asking, because only its own
    /// success can clear its alert.
    retry_at: Option<Instant>,
}

impl Turn {
    pub(crate) fn new<Db: InboxDatabase>(cx: &Context<Db>, task: &str) -> Self {
        Self {
            health: cx.task_health(task),
            retry_at: None,
        }
    }

    /// Lets the next call repeat failed work, for a caller that has its own backoff.
    pub(crate) fn end_pause(&mut self) {
        self.retry_at = self.retry_at.map(|_| Instant::now());
    }

    /// Runs `work` if `taking` gets the turn, or if the last run has failed.
    pub(crate) async fn run<Db: InboxDatabase>(
        &mut self,
        cx: &Context<Db>,
        taking: BoxFuture<'_, sqlx::Result<bool>>,
        work: BoxFuture<'_, sqlx::Result<()>>,
    ) -> sqlx::Result<()> {
        let is_ours = match self.retry_at {
            Some(at) if Instant::now() < at => return Ok(()),
            Some(_) => Ok(true),
            None => taking.await,
        };
        let result = match is_ours {
            Ok(true) => {
                let began = Instant::now();
                let result = work.await;
                self.retry_at = result
                    .as_ref()
                    .err()
                    .map(|error| match is_busy::<Db>(error) {
                        true => Instant::now(),
                        false => Instant::now() + MAX_RETRY_PAUSE.min(began.elapsed() * 20),
                    });
                result
            }
            other => other.map(drop),
        };
        cx.record_run(&mut self.health, &result);
        result
    }
}

/// Returns `true` if this process gets the turn that belongs to a report, for `time` or until it writes that report.
///
/// The turn is committed before the work begins. Behind a pooler, every other process would otherwise wait for its row.
pub(crate) async fn take_turn<R: Report, Db: InboxDatabase>(
    cx: &Context<Db>,
    name: &str,
    time: Duration,
) -> sqlx::Result<bool> {
    write_reports(cx, |mut rows, _| {
        Box::pin(async move { rows.take_turn::<R>(name, time).await })
    })
    .await
}

/// Runs statements that write to the reports. The second parameter of `write` only bounds its borrows.
pub(crate) async fn write_reports<'a, Db: InboxDatabase, T: Send>(
    cx: &'a Context<Db>,
    write: impl for<'c> FnOnce(ReportRows<'c, Db>, &'c &'a ()) -> BoxFuture<'c, sqlx::Result<T>> + Send,
) -> sqlx::Result<T> {
    // While commits stall, each write would leave a session on the server. Opening a session checks for that.
    if cx.session_config.has_stalled_commit() {
        cx.open_session().await?.release().await;
    }
    let statements = cx.session_config.statements();
    let (_permit, mut conn) = cx
        .write_permit_with(Checkout::new(&cx.pool, statements))
        .await?;
    let writing = async move {
        let result = write(ReportRows::new(conn.get(), statements), &&()).await?;
        conn.finish().await.and(Ok(result))
    };
    let result = with_timeout(WRITE_LIMIT, "writing a report", writing).await;
    if matches!(&result, Err(sqlx::Error::Io(it)) if it.kind() == io::ErrorKind::TimedOut) {
        cx.session_config.set_stalled_commit(true);
    }
    result
}
