//! Finished jobs, until their commits are durable. That is at once, except with `ack_after_flush`.
//!
//! With it a commit does not wait for the disk while more messages follow; the next one that does makes all before it
//! durable. That holds only on the same session: a new one may be on a server that recovered without those commits.

use std::time::{Duration, Instant};

use super::verdicts::ack;
use crate::db::InboxDatabase;
use crate::model::{Context, Job};

/// How many jobs may wait for a flush, and for how long.
const MOST: usize = 64;
const LONGEST: Duration = Duration::from_millis(50);

pub(crate) struct Unacked<'cx, Db: InboxDatabase> {
    cx: &'cx Context<Db>,
    jobs: Vec<Job<Db>>,
    /// Since when something may not be durable.
    unflushed_since: Option<Instant>,
}

impl<'cx, Db: InboxDatabase> Unacked<'cx, Db> {
    pub(super) const fn new(cx: &'cx Context<Db>) -> Self {
        Self {
            cx,
            jobs: Vec::new(),
            unflushed_since: None,
        }
    }

    pub(crate) fn push(&mut self, job: Job<Db>) {
        self.jobs.push(job);
    }

    pub(crate) async fn ack_if_durable(&mut self) {
        if !self.needs_flush() {
            ack(self.cx, &mut self.jobs).await;
        }
    }

    /// Whether the commit of so many more messages may leave the flush to a later one.
    pub(crate) fn may_defer_flush(&self, messages: usize) -> bool {
        self.cx.settings.ack_after_flush
            && self.jobs.len() + messages < MOST
            && self
                .unflushed_since
                .is_none_or(|since| since.elapsed() < LONGEST)
    }

    pub(super) const fn needs_flush(&self) -> bool {
        self.unflushed_since.is_some()
    }

    /// The session has made or seen a commit that may not be durable.
    pub(crate) fn note_unflushed(&mut self) {
        if self.cx.settings.ack_after_flush {
            self.unflushed_since.get_or_insert_with(Instant::now);
        }
    }

    pub(crate) const fn note_flushed(&mut self) {
        self.unflushed_since = None;
    }

    /// The session is gone. Jobs that waited for its flush run again, and are duplicates if their commits survived.
    pub(super) fn note_session_lost(&mut self) {
        if self.unflushed_since.take().is_none() || self.jobs.is_empty() {
            return;
        }
        tracing::warn!(
            deliveries = self.jobs.len(),
            "the session was lost before its commits were flushed; their messages are tried again"
        );
        for mut job in self.jobs.drain(..) {
            job.reopen();
            self.cx.delayed.push(job, LONGEST);
        }
    }
}
