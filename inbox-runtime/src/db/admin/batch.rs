//! Limits the batches that can need several round trips for each row.
//!
//! From 20 ms away, 200 such rows would exceed the transaction's time limit, on every try.

use std::time::{Duration, Instant};

/// The number of rows that a batch selects.
pub(super) const MAX_ROWS: usize = 200;

/// When a batch takes no further row. Its consumer's ordering keys cannot advance until it commits.
const MAX_TIME: Duration = Duration::from_millis(500);

/// Yields the first row or run of rows, and then more until the time is up. The next batch selects the rest again.
pub(super) fn until_time_is_up<T>(rows: &[T]) -> impl Iterator<Item = &T> {
    let (mut rows, mut started) = (rows.iter(), None);
    std::iter::from_fn(move || {
        if started.is_some_and(|at: Instant| at.elapsed() >= MAX_TIME) {
            return None;
        }
        started.get_or_insert_with(Instant::now);
        rows.next()
    })
}

/// Splits rows into runs that start with one row, so that the time is up before a run that would take far too long.
pub(super) fn growing<T>(mut rows: &[T]) -> impl Iterator<Item = &[T]> {
    let sizes = std::iter::successors(Some(1_usize), |size| Some(size.saturating_mul(4)));
    sizes.map_while(move |size| rows.split_off(..size.min(rows.len()).max(1)))
}
