//! The counts that a consumer process collects and reports to its parent.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The counts of one process, or the sum of several. Counts that a killed process had not reported are lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) processed: u64,
    pub(crate) duplicates: u64,
    /// Failed attempts that were scheduled for a retry.
    pub(crate) retries: u64,
    pub(crate) redelivered: u64,
    /// Rows from `SELECT *` that included the column added during the run.
    pub(crate) wider_rows: u64,
    pub(crate) clock_warnings: u64,
    /// Batches of the purge, including those that removed nothing.
    pub(crate) purge_batches: u64,
    pub(crate) outage_calls: u64,
    pub(crate) fail_points: u64,
    /// Times that a stored or parked message was leased.
    pub(crate) leases: u64,
    /// Times that a whole [`WAVE`](crate::calls::WAVE) of steps was in flight.
    pub(crate) full_waves: u64,
}

impl Tally {
    pub(crate) const fn add(&mut self, other: &Self) {
        self.processed += other.processed;
        self.duplicates += other.duplicates;
        self.retries += other.retries;
        self.redelivered += other.redelivered;
        self.wider_rows += other.wider_rows;
        self.clock_warnings += other.clock_warnings;
        self.purge_batches += other.purge_batches;
        self.outage_calls += other.outage_calls;
        self.fail_points += other.fail_points;
        self.leases += other.leases;
        self.full_waves += other.full_waves;
    }

    /// Returns the increase since an earlier tally of the same process.
    pub(crate) const fn since(&self, earlier: &Self) -> Self {
        Self {
            processed: self.processed - earlier.processed,
            duplicates: self.duplicates - earlier.duplicates,
            retries: self.retries - earlier.retries,
            redelivered: self.redelivered - earlier.redelivered,
            wider_rows: self.wider_rows - earlier.wider_rows,
            clock_warnings: self.clock_warnings - earlier.clock_warnings,
            purge_batches: self.purge_batches - earlier.purge_batches,
            outage_calls: self.outage_calls - earlier.outage_calls,
            fail_points: self.fail_points - earlier.fail_points,
            leases: self.leases - earlier.leases,
            full_waves: self.full_waves - earlier.full_waves,
        }
    }
}

static PROCESSED: AtomicU64 = AtomicU64::new(0);
static DUPLICATES: AtomicU64 = AtomicU64::new(0);
static RETRIES: AtomicU64 = AtomicU64::new(0);
pub(crate) static WIDER_ROWS: AtomicU64 = AtomicU64::new(0);
static CLOCK_WARNINGS: AtomicU64 = AtomicU64::new(0);
static PURGE_BATCHES: AtomicU64 = AtomicU64::new(0);
pub(crate) static FAIL_POINTS: AtomicU64 = AtomicU64::new(0);
pub(crate) static LEASES: AtomicU64 = AtomicU64::new(0);
pub(crate) static FULL_WAVES: AtomicU64 = AtomicU64::new(0);
pub(crate) static OUTAGE_CALLS: AtomicU64 = AtomicU64::new(0);

/// Returns the counts of this process, except for redeliveries.
pub(crate) fn of_this_process() -> Tally {
    Tally {
        processed: PROCESSED.load(Ordering::Relaxed),
        duplicates: DUPLICATES.load(Ordering::Relaxed),
        retries: RETRIES.load(Ordering::Relaxed),
        redelivered: 0,
        wider_rows: WIDER_ROWS.load(Ordering::Relaxed),
        clock_warnings: CLOCK_WARNINGS.load(Ordering::Relaxed),
        purge_batches: PURGE_BATCHES.load(Ordering::Relaxed),
        outage_calls: OUTAGE_CALLS.load(Ordering::Relaxed),
        fail_points: FAIL_POINTS.load(Ordering::Relaxed),
        leases: LEASES.load(Ordering::Relaxed),
        full_waves: FULL_WAVES.load(Ordering::Relaxed),
    }
}

/// A tracing layer that counts the runtime's attempt outcomes, clock warnings and purge batches.
pub(crate) struct Counting;

impl Counting {
    /// Returns `true` for the events that this layer needs.
    pub(crate) fn needs(event: &Metadata<'_>) -> bool {
        event.target().starts_with("inbox_runtime")
            && (*event.level() <= Level::DEBUG || is_purge_batch(event))
    }
}

fn is_purge_batch(event: &Metadata<'_>) -> bool {
    event.target().ends_with("::sweep") && *event.level() == Level::TRACE
}

impl<S: Subscriber> Layer<S> for Counting {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target().ends_with("::clock") {
            CLOCK_WARNINGS.fetch_add(1, Ordering::Relaxed);
        }
        if is_purge_batch(event.metadata()) {
            PURGE_BATCHES.fetch_add(1, Ordering::Relaxed);
        }
        event.record(&mut Outcome);
    }
}

struct Outcome;

impl Visit for Outcome {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() != "outcome" {
            return;
        }
        let count = match value {
            "processed" => &PROCESSED,
            "duplicate" => &DUPLICATES,
            "retry" => &RETRIES,
            _ => return,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}
