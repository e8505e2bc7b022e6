//! Records what this build reads from a source, when the process first opens it. `routing/builds.rs` uses the records.
//!
//! That happens once, so only a new start brings back a subscription that an operator has retired.

use std::time::{Duration, Instant, SystemTime};

use inbox_core::adapter::SourceError;

use crate::backoff;
use crate::context::Context;
use crate::db::{BuildRecord, BuildRecords, InboxDatabase};
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::registry::foreign_consumers;
use crate::routing::Builds;

/// The longest time for which a new subscription waits for the other processes to notice it.
const MAX_NOTICE: Duration = Duration::from_secs(5);

/// Allows for the statements of a poll.
const POLL_TIME: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Start {
    #[default]
    Unrecorded,
    /// Another service, which started at the same time, has one of the source's consumers.
    Refused,
    Recorded,
}

impl Start {
    /// Fails while the source must stay closed. Opening it again would only use up deliveries.
    pub(super) async fn check<Db: InboxDatabase>(
        self,
        cx: &Context<Db>,
        builds: &Builds,
    ) -> Result<(), SourceError> {
        if self != Self::Refused {
            return Ok(());
        }
        let reading = async { Ok((cx.build_records().await?, cx.consumer_records().await?)) };
        let (records, rows) = reading.await.map_err(|error: sqlx::Error| {
            SourceError::with_source("the records of the builds cannot be read", error)
        })?;
        refuse(&foreign_consumers(&builds.all_own(), &records, &rows))
    }

    /// Records the build, and waits until the other processes keep messages for its subscriptions. Retries until the
    /// database is available.
    ///
    /// Cancel safety: the write is one transaction, which the next call finds or repeats.
    pub(super) async fn record<Db: InboxDatabase>(
        &mut self,
        cx: &Context<Db>,
        builds: &Builds,
    ) -> Result<(), SourceError> {
        let (mut tries, mut health) = (0_u32, cx.task_health("builds"));
        while *self != Self::Recorded {
            let written = write(cx, builds).await;
            cx.record_run(&mut health, &written);
            match written {
                Ok(Ok(notice)) => {
                    *self = Self::Recorded;
                    tokio::time::sleep(notice).await;
                }
                Ok(Err(refused)) => {
                    *self = Self::Refused;
                    return Err(refused);
                }
                Err(error) => {
                    let source = &builds.own.source;
                    log_limited!(
                        warn,
                        source,
                        source,
                        error = masked(&error),
                        "the build cannot be recorded; trying again"
                    );
                    tries = tries.saturating_add(1);
                    tokio::time::sleep(backoff::reconnect(tries)).await;
                }
            }
        }
        Ok(())
    }
}

fn refuse(problems: &[String]) -> Result<(), SourceError> {
    match problems.is_empty() {
        true => Ok(()),
        false => Err(SourceError::new(problems.join("; "))),
    }
}

/// Returns how long the other processes may still need to notice this build.
async fn write<Db: InboxDatabase>(
    cx: &Context<Db>,
    builds: &Builds,
) -> sqlx::Result<Result<Duration, SourceError>> {
    let (name, read_at) = (&builds.own.name(), Instant::now());
    let records = cx.build_records().await?;
    builds.apply(&records, read_at);
    let recorded = records.by_name.get(name);
    let is_latest =
        readers(builds, &records).all(|other| Some(other.started) <= recorded.map(|it| it.started));
    // A restart needs no write, which on SQLite could wait for a long transaction.
    if let Some(recorded) =
        recorded.filter(|it| is_latest && **it == stamped(builds, it.since, it.started))
    {
        return Ok(Ok(notice(
            builds,
            &records,
            recorded.since,
            cx.now().await?,
        )));
    }
    let writing = cx.transact("recording the build", |session, _| {
        Box::pin(async move {
            let mut records = session.builds().locked().await?;
            let recorded = records.by_name.get(name);
            // `build()` could not see a service that started at the same time.
            let rows = session.consumers().all().await?;
            if let Err(refused) = refuse(&foreign_consumers(&builds.all_own(), &records, &rows)) {
                return Ok(Err(refused));
            }
            let now = session.now().await?;
            let whole = recorded.filter(|it| it.subscriptions == builds.own.subscriptions);
            let since = whole.map_or(now, |it| it.since);
            let record = stamped(builds, since, records.revision + 1);
            session.builds().put(&mut records, name, record).await?;
            Ok(Ok(notice(builds, &records, since, now)))
        })
    });
    writing.await
}

fn stamped(builds: &Builds, since: SystemTime, started: i64) -> BuildRecord {
    BuildRecord {
        since,
        started,
        ..builds.own.clone()
    }
}

fn readers<'a>(
    builds: &'a Builds,
    records: &'a BuildRecords,
) -> impl Iterator<Item = &'a BuildRecord> {
    let queues = builds.own.queues.iter();
    queues
        .flat_map(|queue| builds.readers_of(queue, records))
        .map(|(_, it)| it)
}

fn notice(builds: &Builds, records: &BuildRecords, since: SystemTime, now: SystemTime) -> Duration {
    let smaller = readers(builds, records)
        .filter(|other| !builds.own.subscriptions.iter().all(|it| other.covers(it)));
    let longest = smaller
        .map(|it| it.poll_interval.saturating_add(POLL_TIME))
        .max();
    let passed = now.duration_since(since).unwrap_or_default();
    longest
        .unwrap_or_default()
        .min(MAX_NOTICE)
        .saturating_sub(passed)
}
