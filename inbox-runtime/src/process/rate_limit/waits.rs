//! Decides how long an attempt's steps may wait for permits in memory, before its message waits in the database.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::context::RateLimit;
use crate::db::{Bucket, PermitRequest, SHORT_WAIT, Standing};
use crate::process::message::Message;

/// For each of its handler's workers, a new message may wait this long in memory. Parking it would take about as long,
/// so a limit never slows down its consumer's queue much more than parking does.
const PATIENCE_PER_WORKER: Duration = Duration::from_millis(3);

/// The next attempt reads each stored result again. A handler with many steps would take quadratic time if it ended for
/// each of them.
const PATIENCE_PER_RESULT: Duration = Duration::from_millis(100);

/// How much longer than one interval an attempt waits in memory if ending it would repeat a failed call. A handler that
/// tolerates such a call might never get past it.
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Puts a message that has waited before ahead of all new ones in a queue.
const HEAD_START: Duration = Duration::from_hours(366 * 24);

/// What one attempt has had of the rate limits, and what ending it would cost.
pub(in crate::process) struct Waits {
    consumer: &'static str,
    standing: Standing,
    is_direct: bool,
    patience_if_new: Duration,
    /// How long the message has waited in its row. Otherwise, each message of an ordering key would have to pass through
    /// the whole queue in turn.
    age: Duration,
    /// The number of results that the attempt has read or stored.
    results: u32,
    /// By their buckets, when the steps that wait in memory ask again.
    promises: BTreeMap<String, Instant>,
    /// The steps that have their lease and have not been told to call, or may have been too late for this permit.
    pub(in crate::process) unstarted: BTreeMap<String, Option<u64>>,
}

impl Waits {
    pub(in crate::process) fn new(
        consumer: &'static str,
        workers: usize,
        message: &Message<'_>,
        is_direct: bool,
    ) -> Self {
        let patience = PATIENCE_PER_WORKER.saturating_mul(workers.try_into().unwrap_or(u32::MAX));
        // Nothing tells whether a direct call comes back from a wait, and its caller would never get a turn.
        let has_waited = is_direct || message.uncounted_try() > 1;
        Self {
            consumer,
            standing: if has_waited {
                Standing::Returned
            } else {
                Standing::New
            },
            is_direct,
            patience_if_new: patience.min(PATIENCE_PER_RESULT),
            age: message.origin.row().map_or(Duration::ZERO, |row| row.age),
            results: 0,
            promises: BTreeMap::new(),
            unstarted: BTreeMap::new(),
        }
    }

    /// Returns the request for a permit. The attempt cannot end while it `is_calling`, and ending it repeats a call that
    /// `has_failed`.
    pub(in crate::process) fn request(
        &self,
        limit: &RateLimit,
        [is_calling, has_failed, is_stopping]: [bool; 3],
        expired: Option<u64>,
    ) -> PermitRequest {
        let standing = match self.standing {
            Standing::New if is_calling || has_failed => Standing::Begun,
            other => other,
        };
        let for_results = PATIENCE_PER_RESULT.saturating_mul(self.results);
        let patience = match standing {
            _ if is_calling => Duration::MAX,
            _ if is_stopping => Duration::ZERO,
            _ if has_failed => for_results.max(limit.rate.interval() + PATIENCE_AFTER_FAILURE),
            Standing::New => self.patience_if_new,
            Standing::Returned | Standing::Begun => for_results.max(SHORT_WAIT),
        };
        PermitRequest {
            consumer: self.consumer,
            standing,
            lead: limit.lead(),
            patience,
            expired,
            may_queue: !self.is_direct,
        }
    }

    /// Returns how long the message counts as having waited, if it joins a queue.
    pub(in crate::process) fn head_start(&self) -> Duration {
        match self.standing {
            Standing::New => self.age.min(HEAD_START),
            Standing::Returned | Standing::Begun => HEAD_START,
        }
    }

    pub(in crate::process) const fn record_result(&mut self) {
        self.results = self.results.saturating_add(1);
    }

    pub(in crate::process) const fn record_permit(&mut self) {
        self.standing = Standing::Begun;
    }

    pub(in crate::process) fn record_promise(&mut self, bucket: &Bucket, due: Instant) {
        if self.standing == Standing::New {
            self.standing = Standing::Returned;
        }
        self.promises.insert(bucket.id.clone(), due);
    }

    /// Returns when another step asks this bucket again, if one waits for it.
    ///
    /// Concurrent steps wait together. The attempt may end before they all have a permit, and the limit would wait for
    /// them.
    pub(in crate::process) fn promise(&self, bucket: &Bucket) -> Option<Instant> {
        self.promises
            .get(&bucket.id)
            .copied()
            .filter(|due| *due > Instant::now())
    }
}
