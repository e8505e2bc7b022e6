//! The order in which a purge examines one owner's expired rows in one table. Nothing here reads the database.
//!
//! Open dead letters and waiting messages can make the purge keep very many rows for months. A run therefore leaves a
//! [`Bookmark`] behind them. The next run examines only a few of those again, in rotation, and continues among them
//! only while it finds rows to remove.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::db::{Bookmark, Expiry, PurgeBatch, PurgePosition, Purged};
use crate::settings::PurgePolicy;

/// The number of kept rows that a run examines again. Fewer than that need no bookmark.
const REVISITED_ROWS: u32 = 100;

pub(crate) struct Sweep {
    expiry: Expiry,
    max_limit: u32,
    limit: u32,
    from: Option<PurgePosition>,
    bookmark: Option<Bookmark>,
    /// Whether the next batch is among the rows before the bookmark.
    is_revisiting: bool,
    /// Whether some of those rows are left out.
    has_skipped: bool,
    /// Whether any row after the bookmark was examined.
    has_advanced: bool,
    examined: u64,
    pub(crate) removed: u64,
    batches: u64,
}

pub(crate) enum Swept {
    Partly,
    Wholly,
    /// Another process is purging.
    Elsewhere,
}

impl Sweep {
    /// Without a bookmark, the sweep examines all expired rows.
    pub(crate) fn new(expiry: Expiry, policy: PurgePolicy, bookmark: Option<Bookmark>) -> Self {
        let from = bookmark.as_ref().and_then(|it| it.revisit.clone());
        Self {
            expiry,
            max_limit: policy.rows,
            limit: match bookmark {
                Some(_) => policy.rows.min(REVISITED_ROWS),
                None => policy.rows,
            },
            is_revisiting: bookmark.is_some(),
            has_skipped: from.is_some(),
            has_advanced: false,
            from,
            bookmark,
            examined: 0,
            removed: 0,
            batches: 0,
        }
    }

    /// Returns the next batch. `cutoff` is the current time minus the retention.
    pub(crate) fn batch(&self, cutoff: SystemTime) -> PurgeBatch<'_> {
        let (expired, until) = (
            self.with_margin(cutoff),
            self.bookmark.as_ref().map(|it| it.until),
        );
        PurgeBatch {
            expiry: &self.expiry,
            cutoff: until
                .filter(|_| self.is_revisiting)
                .map_or(expired, |it| it.min(expired)),
            watermark: cutoff,
            limit: self.limit,
            since: until.filter(|_| !self.is_revisiting),
            from: self.from.as_ref(),
        }
    }

    pub(crate) fn record(&mut self, purged: Purged) -> Swept {
        let Purged::Rows {
            examined,
            removed,
            next,
        } = purged
        else {
            tracing::debug!("another process is purging");
            return Swept::Elsewhere;
        };
        let (rows, consumer) = (self.expiry.rows, self.expiry.consumer.as_deref());
        tracing::trace!(?rows, consumer, examined, removed, "purged a batch");
        self.examined += examined;
        self.removed += removed;
        self.batches += 1;
        // `removed` cannot tell, because expired rows are interleaved with rows that are still needed.
        let has_more = examined >= self.limit.into();
        // Either no kept row is left, or the purge may not delete anything now. That must not reset the rotation.
        if self.is_revisiting && self.examined == 0 {
            self.has_skipped = true;
            if self.from.take().is_none() {
                (self.is_revisiting, self.limit) = (false, self.max_limit);
            }
            return Swept::Partly;
        }
        (self.from, self.limit) = (next.filter(|_| has_more), self.max_limit);
        if let Some(bookmark) = self.bookmark.as_mut().filter(|_| self.is_revisiting) {
            if !has_more || removed == 0 {
                bookmark.revisit = self.from.take();
                self.has_skipped |= has_more;
                self.is_revisiting = false;
            }
            return Swept::Partly;
        }
        self.has_advanced |= examined > 0;
        if has_more {
            return Swept::Partly;
        }
        if self.has_advanced || self.removed > 0 {
            tracing::info!(
                ?rows,
                consumer,
                removed = self.removed,
                kept = self.examined - self.removed,
                batches = self.batches,
                "purged expired rows"
            );
        }
        Swept::Wholly
    }

    /// Returns the bookmark for the next run, if it needs one. No batch of this sweep had an earlier `cutoff`.
    pub(crate) fn into_bookmark(self, cutoff: SystemTime) -> Option<Bookmark> {
        if !self.has_skipped && self.examined - self.removed < REVISITED_ROWS.into() {
            return None;
        }
        let until = self.with_margin(cutoff);
        match self.bookmark {
            // A batch also finds nothing while it may not delete anything, so only examined rows move the bookmark.
            Some(bookmark) if !self.has_advanced => Some(bookmark),
            earlier => Some(Bookmark {
                until,
                revisit: earlier.and_then(|it| it.revisit),
            }),
        }
    }

    fn with_margin(&self, cutoff: SystemTime) -> SystemTime {
        let earlier = cutoff.checked_sub(self.expiry.margin);
        earlier.map_or(UNIX_EPOCH, |it| it.max(UNIX_EPOCH))
    }
}
