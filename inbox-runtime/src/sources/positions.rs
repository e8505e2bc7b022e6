//! Keeps a source closed while its position in a log does not fit the claims.
//!
//! Each consumer records where it began in each partition, and from time to time how far the source has come. A
//! position outside those marks is only a doubt, because a crash leaves one too. `evidence.rs` decides it from the
//! messages in between.
//!
//! | the broker is | as after | so the source would |
//! |---|---|---|
//! | beyond what the database has | a restore without a rewind | lose those messages |
//! | before the consumer's first message | a reset, or a new group | run messages that other code has processed |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use inbox_core::adapter::{Gap, Log, LogPosition, Source, SourceError};
use parking_lot::Mutex;

use super::evidence::{Evidence, unreadable};
use super::gap::raise_alert;
use crate::context::Context;
use crate::db::{ConsumerRow, InboxDatabase, LogMark, Marks, Offset};
use crate::log_mask::masked;
use crate::routing::Route;
use crate::wording::{count_of, shell_word};

const INTERVAL: Duration = Duration::from_secs(15);

/// How often a mark that has not moved is written. Its time shows whether the purge has passed it.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);

/// A restore or a reset affects all partitions, so a few messages from some of them show it.
const SAMPLED_PARTITIONS: usize = 32;

/// A sample grows while it has only messages that leave no record, such as those of ignored types.
const SAMPLED_MESSAGES: [usize; 3] = [8, 128, 4096];

/// The number of partitions whose command an alert shows.
const SHOWN_PARTITIONS: usize = 3;

/// Some offsets of a partition.
type Doubt = (String, Range<u128>);

pub(crate) struct Positions {
    /// Whether the application has accepted that the database can lose its latest commits.
    accepts_failovers: bool,
    /// The consumers that had a record before this process started.
    existing: OnceLock<BTreeSet<String>>,
    /// The positions that this process has last recorded or found. The database must not go back behind them.
    reached: Mutex<BTreeMap<String, u128>>,
}

impl Positions {
    pub(crate) fn new(accepts_failovers: bool) -> Self {
        Self {
            accepts_failovers,
            existing: OnceLock::new(),
            reached: Mutex::default(),
        }
    }

    /// Takes the consumers' records as they were before this process wrote them.
    pub(crate) fn apply_records(&self, records: &[ConsumerRow]) {
        let existing = records.iter().filter(|it| !it.has_no_id_rules());
        let _ = self
            .existing
            .set(existing.map(|it| it.name.clone()).collect());
    }

    /// Fails if the source must stay closed. Otherwise, records its positions.
    pub(super) async fn check<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        route: &Route<Db>,
        source: &dyn Source,
    ) -> Result<(), SourceError> {
        match source.log() {
            Some(log) => self
                .find_misfit(cx, route, log, false)
                .await?
                .map_or(Ok(()), |why| Err(SourceError::new(why))),
            None => Ok(()),
        }
    }

    /// Records the positions of an open source, and closes it if the database has gone back meanwhile.
    pub(super) async fn watch<Db: InboxDatabase>(
        self: Arc<Self>,
        cx: Arc<Context<Db>>,
        route: Arc<Route<Db>>,
        source: Arc<dyn Source>,
    ) {
        let Some(log) = source.log() else { return };
        loop {
            tokio::time::sleep(INTERVAL).await;
            match self.find_misfit(&cx, &route, log, true).await {
                Ok(Some(_)) => return route.closed.cancel(),
                Ok(None) => {}
                // An older mark only widens the next doubt, and other tasks report the outage.
                Err(error) => tracing::debug!(
                    source = route.source,
                    error = masked(&error),
                    "the position was not recorded"
                ),
            }
        }
    }

    async fn find_misfit<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        route: &Route<Db>,
        log: &dyn Log,
        is_open: bool,
    ) -> Result<Option<String>, SourceError> {
        let positions = log.positions().await?;
        if positions.is_empty() {
            return Ok(None);
        }
        let evidence = Evidence::read(cx, route).await.map_err(unreadable)?;
        let recorded = evidence.marks.iter().filter(|(_, it)| !it.is_accepted);
        let recorded =
            Vec::from_iter(recorded.map(|(name, marks)| (name, marks_at(marks, &positions))));

        let (mut behind, mut is_behind, mut since) = (Vec::new(), false, evidence.now);
        for (index, position) in positions.iter().enumerate() {
            let marks = recorded.iter().filter_map(|(_, marks)| marks[index]);
            let Some(mark) = marks.max_by_key(|it| it.reached) else {
                continue;
            };
            // An open source is always ahead of its mark, so only what this process has seen recorded counts.
            let end = match is_open && !mark.is_behind {
                true => position.next.min(
                    self.reached
                        .lock()
                        .get(&position.partition)
                        .copied()
                        .unwrap_or(0),
                ),
                false => position.next,
            };
            if mark.reached.0 < end {
                behind.push((position.partition.clone(), mark.reached.0..end));
                (is_behind, since) = (is_behind || mark.is_behind, since.min(mark.at));
            }
        }
        for limit in SAMPLED_MESSAGES {
            if is_behind || behind.is_empty() {
                break;
            }
            let messages = sample(log, &mut behind, limit).await?;
            let lacks_any = evidence
                .lacks_any(&messages, since)
                .await
                .map_err(unreadable)?;
            is_behind = lacks_any == Some(true);
            if lacks_any.is_some() || messages.len() < limit {
                break;
            }
        }
        let accept = format!("`inbox accept-position {}`", shell_word(&route.source));
        if is_behind {
            let moves = moves(log, &behind, |range| range.start);
            let what = "the database lacks messages that the broker has acknowledged, as after a restore or a failover";
            if !self.accepts_failovers {
                self.record(&evidence, &positions, Some(&behind))
                    .await
                    .map_err(unreadable)?;
                return Ok(Some(format!(
                    "it stays closed, because {what} (see \"Restoring a backup\" in the guide); to run them, stop every \
                     process and move it back: {moves}; to go on without them, run {accept}"
                )));
            }
            let end = i64::try_from(behind[0].1.end % (1 << 62)).unwrap_or_default();
            let description =
                format!("{what}; to run them, stop every process and move it back: {moves}");
            raise_alert(
                cx,
                &route.source,
                &Gap::new("the database", end, description),
            )
            .await;
        }

        for (consumer, marks) in recorded.iter().filter(|_| !is_open) {
            let early = positions.iter().zip(marks).filter_map(|(it, mark)| {
                Some((it.partition.clone(), it.next..mark.as_ref()?.first?.0))
            });
            let mut early = Vec::from_iter(early.filter(|(_, range)| !range.is_empty()));
            if !early.is_empty()
                && evidence
                    .would_run(
                        consumer,
                        &sample(log, &mut early, SAMPLED_MESSAGES[0]).await?,
                    )
                    .await
                    .map_err(unreadable)?
            {
                return Ok(Some(format!(
                    "it stays closed, because it would start before the first message that consumer `{consumer}` \
                     received, and apply messages that earlier code may have processed (see \"Moving a source back\" in \
                     the guide); to skip them, stop every process and move it forward: {}; to run them, run {accept}",
                    moves(log, &early, |range| range.end)
                )));
            }
        }
        self.record(&evidence, &positions, None)
            .await
            .map_err(unreadable)?;
        *self.reached.lock() = positions
            .into_iter()
            .map(|it| (it.partition, it.next))
            .collect();
        Ok(None)
    }

    /// Moves the marks to these positions, or else notes the partitions in which the database is `behind`.
    async fn record<Db: InboxDatabase>(
        &self,
        evidence: &Evidence<'_, Db>,
        positions: &[LogPosition],
        behind: Option<&[Doubt]>,
    ) -> sqlx::Result<()> {
        let mut changes = Vec::new();
        for (consumer, before) in &evidence.marks {
            let mut marks = before.clone();
            if let Some(behind) = behind {
                for (partition, _) in behind {
                    marks
                        .partitions
                        .entry(partition.clone())
                        .and_modify(|it| it.is_behind = true);
                }
            } else {
                let existed = self.existing.get().is_none_or(|it| it.contains(consumer));
                let is_new =
                    marks.partitions.is_empty() && !(existed && evidence.has_run(consumer).await?);
                advance(&mut marks, positions, is_new, evidence.now);
            }
            changes.extend((marks != *before).then_some((consumer, before, marks)));
        }
        if changes.is_empty() {
            return Ok(());
        }
        let source = &evidence.route.source;
        let writing = evidence
            .cx
            .transact("recording the position", |session, _| {
                Box::pin(async move {
                    let current = session.marks().locked(source).await?;
                    for (consumer, before, marks) in changes {
                        // Another process or an operator may have come first.
                        if current.get(consumer).is_none_or(|it| it == before) {
                            session.marks().put(source, consumer, &marks).await?;
                        }
                    }
                    Ok(())
                })
            });
        writing.await
    }
}

/// Returns a consumer's mark for each position. A mark beyond the end belongs to a log that has been replaced.
fn marks_at(marks: &Marks, positions: &[LogPosition]) -> Vec<Option<LogMark>> {
    let mark = |it: &LogPosition| {
        marks
            .partitions
            .get(&it.partition)
            .filter(|mark| mark.reached.0 <= it.end)
            .copied()
    };
    positions.iter().map(mark).collect()
}

fn advance(marks: &mut Marks, positions: &[LogPosition], is_new: bool, now: SystemTime) {
    let is_accepted = std::mem::take(&mut marks.is_accepted);
    for (position, mark) in positions.iter().zip(marks_at(marks, positions)) {
        let next = Offset(position.next);
        let is_recent = |it: &LogMark| {
            now.duration_since(it.at)
                .is_ok_and(|age| age < IDLE_INTERVAL)
        };
        let at = mark
            .filter(|it| it.reached == next)
            .filter(is_recent)
            .map_or(now, |it| it.at);
        let first = mark.map_or(is_new.then_some(next), |it| it.first);
        let mark = LogMark {
            first: first.map(|first| if is_accepted { first.min(next) } else { first }),
            reached: next,
            at,
            is_behind: false,
        };
        marks.partitions.insert(position.partition.clone(), mark);
    }
}

/// Reads messages from the widest doubts, which it puts first.
async fn sample(
    log: &dyn Log,
    doubts: &mut [Doubt],
    limit: usize,
) -> Result<Vec<inbox_core::Envelope>, SourceError> {
    doubts.sort_by_key(|(_, range)| Reverse(range.end - range.start));
    let widest = &doubts[..doubts.len().min(SAMPLED_PARTITIONS)];
    Ok(log.sample(widest, limit).await?.concat())
}

fn moves(log: &dyn Log, doubts: &[Doubt], offset: fn(&Range<u128>) -> u128) -> String {
    let shown = doubts.iter().take(SHOWN_PARTITIONS);
    let mut moves =
        Vec::from_iter(shown.map(|(partition, range)| log.how_to_move(partition, offset(range))));
    if let Some(more @ 1..) = doubts.len().checked_sub(SHOWN_PARTITIONS) {
        moves.push(format!(
            "then likewise for {}, which this alert names next",
            count_of(more as u64, "partition")
        ));
    }
    moves.join(", and ")
}
