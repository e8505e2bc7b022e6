//! Replays and discards all dead letters that match a filter, on one session.
//!
//! Dead letters share a transaction while that works. If one of a group is not simply changed, the group rolls back,
//! and each of its dead letters gets a transaction and a result of its own.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::change::{Record, can_join, subject};
use super::handle::{DeadLetters, ReplayOutcome};
use super::policy::Force;
use crate::admin::{AdminError, BulkReport, CanChange, Filter, Progress};
use crate::db::{DeadLetterEntry, DeadLetterReason, InboxDatabase, Session};

const PAGE_SIZE: u32 = 1_000;

/// A group doubles up to this size, while its transaction stays below the time limit. Deliveries wait for its locks.
const MAX_GROUP: usize = 100;
const MAX_GROUP_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    Replay(Force),
    Discard(Record),
}

/// One run of a bulk action.
struct Bulk<'a, Db: InboxDatabase, R: CanChange> {
    letters: &'a DeadLetters<Db, R>,
    change: Change,
    session: Option<Session<Db>>,
    group_size: usize,
    report: BulkReport,
    /// The dead letters that wait for later ones with their id to be replayed. `None` during their second try.
    conflicts: Option<Vec<DeadLetterEntry>>,
    total: u64,
    progress: &'a mut (dyn FnMut(Progress) + Send),
}

impl<Db: InboxDatabase, R: CanChange> DeadLetters<Db, R> {
    /// Changes the dead letters that match now. Each consumer's are changed oldest first.
    pub(super) async fn change_all(
        &self,
        filter: &Filter,
        change: Change,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<BulkReport, AdminError> {
        let Some(newest) = self.list(&filter.clone().limit(1)).await?.entries.pop() else {
            return Ok(BulkReport::default());
        };
        let mut bulk = Bulk {
            letters: self,
            change,
            session: None,
            group_size: 1,
            report: BulkReport::default(),
            conflicts: Some(Vec::new()),
            total: self.count(filter).await?,
            progress,
        };
        let result = bulk.change_pages(filter, newest.id.0).await;
        self.admin.release(bulk.session).await;
        result.and(Ok(bulk.report))
    }
}

impl<Db: InboxDatabase, R: CanChange> Bulk<'_, Db, R> {
    async fn change_pages(&mut self, filter: &Filter, newest: i64) -> Result<(), AdminError> {
        let mut filter = filter.clone().oldest_first().limit(PAGE_SIZE);
        loop {
            let mut page = self.list(&filter).await?;
            page.retain(|entry| entry.id.0 <= newest);
            let Some(last) = page.last() else {
                break;
            };
            filter = filter.after(last.id.0);
            page.sort_by(|one, other| one.consumer.cmp(&other.consumer));
            let mut rest = &page[..];
            while !rest.is_empty() {
                let limit = rest.len().min(self.group_size);
                let size = (1..limit).find(|&size| !can_join(&rest[..size], &rest[size]));
                let group;
                (group, rest) = rest.split_at(size.unwrap_or(limit));
                self.change_group(group).await?;
            }
        }
        for entry in self.conflicts.take().unwrap_or_default() {
            self.change_group(&[entry]).await?;
        }
        Ok(())
    }

    async fn list(&mut self, filter: &Filter) -> Result<Vec<DeadLetterEntry>, AdminError> {
        let admin = &self.letters.admin;
        let listing = admin.with_kept_session(
            &mut self.session,
            "the list of dead letters",
            |session, _| {
                Box::pin(async move {
                    if Db::is_behind_pooler(admin.statements()) {
                        admin.begin(session).await?;
                    }
                    Ok(session.dead_letters().list(filter).await?)
                })
            },
        );
        listing.await
    }

    async fn change_group(&mut self, group: &[DeadLetterEntry]) -> Result<(), AdminError> {
        let (began, before) = (Instant::now(), self.report.changed);
        let mut is_quick = false;
        if group.len() > 1 && self.try_together(group).await? {
            is_quick = began.elapsed() < MAX_GROUP_TIME;
            for _ in group {
                self.report.changed += 1;
                self.show_progress();
            }
            self.leave_room(began).await;
        } else {
            self.group_size = if group.len() > 1 { 1 } else { self.group_size };
            for entry in group {
                let began = Instant::now();
                match self.change_alone(entry).await {
                    Ok(true) => self.report.changed += 1,
                    Ok(false) => self.report.skipped += 1,
                    Err(AdminError::Conflict { .. }) if let Some(later) = &mut self.conflicts => {
                        later.push(entry.clone());
                    }
                    Err(error) if error.concerns_one_entry() => {
                        self.report.errors.push((entry.id, error))
                    }
                    Err(error) => return Err(error),
                }
                is_quick = began.elapsed() < MAX_GROUP_TIME;
                self.show_progress();
                self.leave_room(began).await;
            }
        }
        let are_all_changed = self.report.changed - before == group.len() as u64;
        self.group_size = match is_quick && are_all_changed {
            true => MAX_GROUP.min(self.group_size * 2),
            false => self.group_size.div_ceil(2),
        };
        Ok(())
    }

    /// Returns `false` if none of the dead letters was changed.
    async fn try_together(&mut self, group: &[DeadLetterEntry]) -> Result<bool, AdminError> {
        let (letters, change) = (self.letters, self.change);
        let changing = letters.admin.with_kept_session(
            &mut self.session,
            "a group of dead letters",
            |session, _| {
                Box::pin(async move {
                    let result = match change {
                        Change::Replay(_) if group.iter().any(is_late) => Ok(false),
                        Change::Replay(force) => {
                            let replaying = letters.try_replay(session, group, force);
                            replaying.await.map(|it| it == ReplayOutcome::Queued)
                        }
                        Change::Discard(record) => letters
                            .try_discard(session, group, record)
                            .await
                            .and(Ok(true)),
                    };
                    match result {
                        Err(error @ AdminError::CommitInDoubt { .. }) => Err(error),
                        // Any other error occurs again for the dead letter that it is about.
                        result => Ok(result.unwrap_or(false)),
                    }
                })
            },
        );
        changing.await
    }

    /// Returns whether the dead letter was changed.
    async fn change_alone(&mut self, entry: &DeadLetterEntry) -> Result<bool, AdminError> {
        let (letters, change) = (self.letters, self.change);
        let (id, subject) = (entry.id.0, subject(entry.id.0));
        let changing =
            letters
                .admin
                .with_kept_session(&mut self.session, &subject, |session, _| {
                    Box::pin(async move {
                        match change {
                            Change::Replay(_) if is_late(entry) => Ok(false),
                            Change::Replay(force) => {
                                let outcome = letters.find_and_replay(session, id, force).await?;
                                Ok(outcome == ReplayOutcome::Queued)
                            }
                            Change::Discard(record) => {
                                match letters
                                    .find_and_discard(session, id, Some(entry), record)
                                    .await
                                {
                                    // Forgetting a message deletes all of its records at once.
                                    Err(AdminError::DeadLetterNotFound { .. })
                                        if entry.discarded_at.is_some() =>
                                    {
                                        Ok(false)
                                    }
                                    result => result.and(Ok(true)),
                                }
                            }
                        }
                    })
                });
        changing.await
    }

    fn show_progress(&mut self) {
        let (report, total) = (&self.report, self.total);
        let done = report.changed + report.skipped + report.errors.len() as u64;
        (self.progress)(Progress { done, total });
    }

    /// Pauses for half as long as the last transaction took, so that deliveries get the locks and SQLite's writer. If
    /// the pool is shared with an inbox and has no other connection left, they also get this one.
    async fn leave_room(&mut self, began: Instant) {
        let admin = &self.letters.admin;
        if admin.pool.is_exhausted() {
            admin.release(self.session.take()).await;
        }
        sleep(MAX_GROUP_TIME.min(began.elapsed() / 2)).await;
    }
}

fn is_late(entry: &DeadLetterEntry) -> bool {
    entry.reason == DeadLetterReason::Late
}
