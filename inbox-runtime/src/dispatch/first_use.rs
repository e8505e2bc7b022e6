//! Records the first use of a consumer's id rules, before any message is claimed, stored or dead-lettered under them.
//!
//! Until then, a starting process may replace the rules, so that a wrong first guess needs no operator. Both changes
//! lock the consumer's record, so only one of them succeeds. No timeout is involved: a process that was frozen, or that
//! writes no reports, finds its rules replaced, and its messages wait. The mark also outlasts the purge of the claims.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, with_causes};

use super::dispatcher::Dispatcher;
use super::id_rules::{IdChange, Rules};
use super::job::Job;
use super::settle::nack;
use crate::backoff;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::context::Context;
use crate::db::{ConsumerRow, InboxDatabase};
use crate::observe::{AlertKind, Subject};
use crate::settings::RoutingEntry;
use crate::task::spawn;

/// One consumer's id rules in this process.
pub(crate) struct FirstUse<Db: InboxDatabase> {
    consumer: String,
    rules: Rules,
    is_recorded: AtomicBool,
    /// Makes concurrent calls of `process` share one transaction.
    recording: tokio::sync::Mutex<()>,
    /// The jobs that wait for the record, in order. A task is releasing them unless this is empty.
    held: Mutex<Vec<Job<Db>>>,
    /// Whether the use is recorded and no job is held, which then stays so.
    is_open: AtomicBool,
}

impl<Db: InboxDatabase> FirstUse<Db> {
    pub(crate) fn new(consumer: &str, table: &BTreeSet<RoutingEntry>) -> Self {
        let is_own =
            |it: &&RoutingEntry| it.subscription.consumer == consumer && it.id_rule.is_some();
        Self {
            consumer: consumer.to_owned(),
            rules: table.iter().filter(is_own).cloned().collect(),
            is_recorded: false.into(),
            recording: tokio::sync::Mutex::default(),
            held: Mutex::default(),
            is_open: false.into(),
        }
    }

    /// Records the use unless that is done. Returns `false` if the message must wait.
    pub(super) async fn record(&self, cx: &Context<Db>) -> bool {
        if self.is_recorded.load(Acquire) {
            return true;
        }
        let recording = async {
            let _recording = self.recording.lock().await;
            if self.is_recorded.load(Acquire) {
                return Ok(None);
            }
            let change = self.write(cx).await?;
            self.is_recorded.store(change.is_none(), Release);
            Ok::<_, sqlx::Error>(change)
        };
        let problem = match cx.unless_stopped(recording.boxed()).await {
            None => return false,
            Some(Ok(None)) => {
                cx.monitor.database().record_up();
                return true;
            }
            Some(Ok(Some(change))) => {
                format!("another version has replaced them, so stop this process; {change}")
            }
            Some(Err(error)) => match Db::classify(&error) {
                ErrorClass::Outage | ErrorClass::Connection => {
                    cx.monitor.database().record_down(&error);
                    return false;
                }
                _ => with_causes(&error),
            },
        };
        let alerts = cx.monitor.alerts().about(Subject::consumer(&self.consumer));
        alerts.report_fault(
            AlertKind::ClaimFailed,
            "the id rules cannot be recorded",
            &problem,
        );
        false
    }

    /// Returns the change instead, if the rules were replaced.
    async fn write(&self, cx: &Context<Db>) -> sqlx::Result<Option<IdChange>> {
        // Another process may have been first. Its handlers can hold shared locks on the record for a long time.
        let records = cx.consumer_records().await?;
        let is_done = |row: &ConsumerRow| {
            row.name == self.consumer && !row.is_unused() && row.has_id_rules(&self.rules)
        };
        if records.iter().any(is_done) {
            return Ok(None);
        }
        let _turn = cx.write_permit().await;
        let mut session = cx.open_session().await?;
        let writing = async {
            session.begin(&cx.begin).await?;
            let mut row = session.consumers().locked(&self.consumer).await?;
            let change = row.id_change(&self.rules);
            if change.is_none() {
                row.add_id_rules(&self.rules);
                row.set_unused(false);
                session.consumers().update(&row).await?;
            }
            session.commit().await?;
            session.release().await;
            Ok(change)
        };
        let limit = STATEMENT_LIMIT.saturating_add(cx.settings.claim_timeout);
        with_timeout(limit, "writing the consumer record", writing).await
    }

    fn held(&self) -> MutexGuard<'_, Vec<Job<Db>>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<Db: InboxDatabase> Dispatcher<Db> {
    /// Notes which rules were used before this process started. It must have been allowed to start with `records`.
    pub(crate) fn apply_uses(&self, records: &[ConsumerRow], are_all_used: bool) {
        let is_used = |row: &&ConsumerRow| !row.is_unused() && !row.has_no_id_rules();
        for first_use in &self.first_uses {
            let mut used = records.iter().filter(is_used);
            if are_all_used || used.any(|row| row.name == first_use.consumer) {
                first_use.is_recorded.store(true, Release);
                first_use.is_open.store(true, Release);
            }
        }
    }

    /// Submits a new job. If it has an id, the use of its consumer's rules is recorded first.
    pub(super) fn submit_new(self: &Arc<Self>, job: Job<Db>) {
        let lane = match (&job.subscriber, &job.id) {
            (Ok(subscriber), Ok(_)) => subscriber.lane,
            _ => return self.submit(job),
        };
        let first_use = &self.first_uses[lane];
        if first_use.is_open.load(Acquire) {
            return self.submit(job);
        }
        let mut held = first_use.held();
        // The held jobs may have been released during the wait for the lock. Later jobs would overtake this one.
        if first_use.is_open.load(Acquire) {
            return self.submit(job);
        }
        if held.is_empty() {
            // The prefetch bounds the jobs, and the shutdown waits for their slots.
            spawn(Arc::clone(self).release(lane));
        }
        held.push(job);
    }

    /// Submits the held jobs once the use is recorded, or nacks them at the shutdown.
    async fn release(self: Arc<Self>, lane: usize) {
        let (first_use, mut tries) = (&self.first_uses[lane], 0_u32);
        while !first_use.record(&self.cx).await {
            tries = tries.saturating_add(1);
            if self.cx.sleep(backoff::temporary(tries)).await.is_none() {
                let jobs = std::mem::take(&mut *first_use.held());
                nack(jobs, None).await;
                return;
            }
            let mut held = first_use.held();
            held.retain(|job| !job.is_revoked());
            if held.is_empty() {
                return;
            }
        }
        // Under the lock, so that no later job overtakes these.
        let mut held = first_use.held();
        held.drain(..).for_each(|job| self.submit(job));
        first_use.is_open.store(true, Release);
    }
}
