//! Resumes a schedule after the last tick of the consumer that is furthest behind.
//!
//! A form of a schedule is its expression and time zone. Running processes record theirs, and the one that was seen
//! last is in force. A start with any other form begins at that time, so a failed deploy costs the running version no
//! tick.
//!
//! Each consumer takes only the ticks after its own beginning. One that takes over from another name begins after that
//! name's last tick, so neither a rename nor its rollback runs a tick twice.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::adapter::{Source, SourceError};

use super::checks::RETENTION_MARGIN;
use super::evidence::{Evidence, unreadable};
use crate::brokers::cron::{Cron, Resume};
use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{
    BuildRecord, ConsumerRow, ConsumerRows, InboxDatabase, Marks, ScheduleMark, SkippedTicks,
};
use crate::log_mask::masked;
use crate::routing::{Begins, Route};

/// How often a running process records its form.
const INTERVAL: Duration = Duration::from_mins(1);

/// Without an order, a tick can be unfinished although one that is this much later has been processed.
const MAX_OVERTAKING: Duration = Duration::from_hours(1);

fn as_cron(source: &dyn Source) -> Option<&Cron> {
    (source as &dyn Any).downcast_ref()
}

/// Returns a schedule that resumes where the claims end, and when it begins for each consumer. Returns `None` for any
/// other source.
pub(super) async fn resume<Db: InboxDatabase>(
    cx: &Context<Db>,
    route: &Route<Db>,
    source: &dyn Source,
) -> Result<Option<(Arc<dyn Source>, Begins)>, SourceError> {
    let Some(cron) = as_cron(source) else {
        return Ok(None);
    };
    let evidence = Evidence::read(cx, route).await.map_err(unreadable)?;
    // Ticks follow this machine's clock.
    let (now, retention) = (SystemTime::now(), cx.settings.retention.processed);
    let mut resume = Resume {
        since: now,
        after: now,
        reach: retention
            .saturating_sub(RETENTION_MARGIN)
            .max(retention / 2),
    };
    let (mut begins, mut skipped, mut watermark) = (Vec::new(), Vec::new(), UNIX_EPOCH);
    let horizon = now
        .checked_sub(cron.resumed(resume).reach())
        .unwrap_or(UNIX_EPOCH);
    for (consumer, marks) in &evidence.marks {
        let row = evidence.consumers.iter().find(|it| it.name == *consumer);
        watermark = watermark.max(row.and_then(|it| it.watermark).unwrap_or(UNIX_EPOCH));
        let last = last_tick(cx, row, cron)
            .await
            .map_err(unreadable)?
            .filter(|it| *it <= now);
        let handed_over = last_tick_of_other_names(&evidence, consumer, cron)
            .await
            .map_err(unreadable)?;
        let since = since(cron, marks, last, cron.is_resumed()).max(handed_over);
        let since = since.unwrap_or(now).min(now);
        let overtaken = if route.has_order() {
            Duration::ZERO
        } else {
            MAX_OVERTAKING
        };
        let after = last
            .and_then(|it| it.checked_sub(overtaken))
            .map_or(since, |it| it.max(since));
        (resume.since, resume.after) = (resume.since.min(since), resume.after.min(after));
        begins.push((consumer.as_str(), since));
        let after = last.map_or(since, |it| it.max(since));
        if cron.tick_after(after).is_some_and(|next| next <= horizon) {
            // An operator may have run one of the ticks that the last start has skipped, and not yet the others.
            let continued = marks.skipped.filter(|it| after <= it.until);
            let (after, seen_at) = continued.map_or((after, now), |it| (it.after, it.seen_at));
            skipped.push((
                consumer.as_str(),
                SkippedTicks {
                    after,
                    until: horizon,
                    seen_at,
                },
            ));
        }
    }
    // Another consumer's claims of earlier ticks may be gone.
    resume.after = resume.after.max(watermark);
    record(cx, &route.source, cron, &begins, &skipped)
        .await
        .map_err(unreadable)?;
    let of_others = evidence.other_marks.iter().filter_map(|(consumer, marks)| {
        Some((&**consumer, marks.schedules.get(&cron.form())?.since))
    });
    let begins = of_others
        .chain(begins)
        .map(|(consumer, since)| (consumer.to_owned(), since));
    Ok(Some((
        Arc::new(cron.resumed(resume)),
        Arc::new(begins.collect()),
    )))
}

/// Returns the last tick that this service has run in this form, in a build that had other consumers in place of this one.
async fn last_tick_of_other_names<Db: InboxDatabase>(
    evidence: &Evidence<'_, Db>,
    consumer: &str,
    cron: &Cron,
) -> sqlx::Result<Option<SystemTime>> {
    let Some(own) = evidence.route.builds.as_ref().map(|it| &it.own) else {
        return Ok(None);
    };
    let recorded = evidence.builds.by_name.values();
    let builds =
        Vec::from_iter(recorded.filter(|it| it.queues == own.queues && own.is_of_same_service(it)));
    let has =
        |build: &BuildRecord, name: &str| build.subscriptions.iter().any(|it| it.consumer == name);
    let mut last = None;
    for (name, marks) in &evidence.other_marks {
        let with_it = Vec::from_iter(builds.iter().filter(|it| has(it, name)));
        // A build with both names has run or kept the ticks for both.
        if marks.schedules.contains_key(&cron.form())
            && !with_it.is_empty()
            && !with_it.iter().any(|it| has(it, consumer))
        {
            let row = evidence.consumers.iter().find(|it| it.name == *name);
            last = last.max(last_tick(evidence.cx, row, cron).await?);
        }
    }
    Ok(last)
}

/// Returns since when a consumer has had this form of the schedule, or `None` if it is new or has changed.
fn since(
    cron: &Cron,
    marks: &Marks,
    last_tick: Option<SystemTime>,
    is_running: bool,
) -> Option<SystemTime> {
    let form = cron.form();
    let own = marks.schedules.get(&form);
    // A claim can show that the schedule has run before its form was recorded.
    let is_earlier = |tick: SystemTime| cron.ticks_at(tick) && own.is_none_or(|it| tick < it.since);
    if marks.schedules.keys().all(|it| *it == form) && last_tick.is_some_and(is_earlier) {
        return Some(UNIX_EPOCH);
    }
    let latest = marks.schedules.values().map(|it| it.seen_at).max();
    own.filter(|it| is_running || Some(it.seen_at) == latest)
        .map(|it| it.since)
}

async fn last_tick<Db: InboxDatabase>(
    cx: &Context<Db>,
    row: Option<&ConsumerRow>,
    cron: &Cron,
) -> sqlx::Result<Option<SystemTime>> {
    let Some(row) = row else { return Ok(None) };
    let reading = read(
        &cx.pool,
        cx.session_config.statements(),
        |conn, statements| {
            Box::pin(async move {
                ConsumerRows::<Db>::new(conn, *statements)
                    .last_tick_of(row, cron.name())
                    .await
            })
        },
    );
    with_timeout(STATEMENT_LIMIT, "reading the last tick", reading).await
}

/// Keeps recording that this process runs its form of a schedule, for the last time at the shutdown.
pub(super) async fn watch<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    name: String,
    source: Arc<dyn Source>,
) {
    let Some(cron) = as_cron(&*source) else {
        return;
    };
    let mut is_running = true;
    while is_running {
        is_running = cx.sleep(INTERVAL).await.is_some();
        if let Err(error) = record(&cx, &name, cron, &[], &[]).await {
            tracing::debug!(
                source = name,
                error = masked(&error),
                "the schedule was not recorded"
            );
        }
    }
}

/// Records the form as seen now, when it `begins` for each consumer, and the ticks that they have `skipped`.
async fn record<Db: InboxDatabase>(
    cx: &Context<Db>,
    source: &str,
    cron: &Cron,
    begins: &[(&str, SystemTime)],
    skipped: &[(&str, SkippedTicks)],
) -> sqlx::Result<()> {
    let writing = cx.transact("recording the schedule", |session, _| {
        Box::pin(async move {
            let (mut all, form) = (session.marks().locked(source).await?, cron.form());
            let seen_at = session.now().await?;
            for &(consumer, since) in begins {
                let marks = all.entry(consumer.to_owned()).or_default();
                marks
                    .schedules
                    .insert(form.clone(), ScheduleMark { since, seen_at });
            }
            for &(consumer, ticks) in skipped {
                all.entry(consumer.to_owned()).or_default().skipped = Some(ticks);
            }
            for (consumer, marks) in &mut all {
                if let Some(mark) = marks.schedules.get_mut(&form) {
                    mark.seen_at = seen_at;
                    session.marks().put(source, consumer, marks).await?;
                }
            }
            Ok(())
        })
    });
    writing.await
}
