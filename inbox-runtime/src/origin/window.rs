//! Decides how many of a consumer's messages this process leases: enough for its workers, and more only while messages
//! finish quickly. A slow message that waits here could be running in another process.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A message is fast if it finishes within this time after it was leased.
const FAST: Duration = Duration::from_millis(250);

/// The limit on the payloads of a consumer's leased messages.
const MAX_BYTES: usize = 64 << 20;

pub(crate) struct Window {
    capacity: RangeInclusive<usize>,
    max: usize,
    size: usize,
    leased: usize,
    /// How many of those a worker has picked up.
    started: usize,
    /// How many of them are retries or replays.
    retries: usize,
    was_last_a_retry: bool,
    bytes: usize,
    /// The size expected of the next payload. It rises at once and falls slowly, and is never zero.
    expected_bytes: usize,
}

impl Window {
    pub(crate) fn new(capacity: RangeInclusive<usize>, max: usize) -> Self {
        Self {
            size: max.min(*capacity.start()),
            capacity,
            max,
            leased: 0,
            started: 0,
            retries: 0,
            was_last_a_retry: false,
            bytes: 0,
            expected_bytes: MAX_BYTES / 128,
        }
    }

    /// Returns how many messages to lease even if they are slow. A capacity that depends on the messages is only used
    /// while they find workers, so that those of a slow handler do not fill the room for calls.
    fn min(&self) -> usize {
        let usable = (2 * self.started).clamp(*self.capacity.start(), *self.capacity.end());
        usable.min(self.max)
    }

    /// Returns how many messages to lease now. Waits until half are finished or a worker is idle, to lease in bulk.
    pub(super) fn wanted(&self) -> usize {
        let size = self.size.max(self.min());
        if self.leased < self.min() || self.leased <= size / 2 {
            let free_bytes = MAX_BYTES.saturating_sub(self.bytes);
            (size - self.leased).min(free_bytes.div_ceil(self.expected_bytes))
        } else {
            0
        }
    }

    /// Divides `wanted` leases while both retries and new messages are due. Returns `true` if retries are next, and how
    /// many leases bring that kind up to half of the window.
    pub(super) fn share(&self, wanted: usize) -> (bool, usize) {
        let new = self.leased - self.retries;
        let is_retry = self.retries < new || (self.retries == new && !self.was_last_a_retry);
        let missing = (self.retries.abs_diff(new) + wanted).div_ceil(2);
        (is_retry, missing.min(wanted))
    }

    /// Returns `true` if a message that has waited this long for a worker should be left to other processes.
    pub(super) fn is_hoarding(&self, waited: Duration) -> bool {
        self.leased > self.min() && waited >= FAST * 4
    }

    pub(super) fn enter(&mut self, is_retry: bool, bytes: usize) {
        self.leased += 1;
        self.retries += usize::from(is_retry);
        self.was_last_a_retry = is_retry;
        self.bytes += bytes;
        self.expected_bytes = bytes.max(self.expected_bytes - self.expected_bytes / 8);
    }

    /// Records that a worker has picked up a message. Returns `true` if that makes room for more.
    pub(super) fn start(&mut self) -> bool {
        let before = self.wanted();
        self.started += 1;
        self.wanted() > before
    }

    /// Shrinks the window to its minimum, because messages have become slow.
    pub(super) fn close(&mut self) {
        self.size = self.max.min(*self.capacity.start());
    }

    pub(super) fn leave(&mut self, is_retry: bool, bytes: usize, is_started: bool, took: Duration) {
        self.leased -= 1;
        self.started -= usize::from(is_started);
        self.retries -= usize::from(is_retry);
        self.bytes -= bytes;
        let step = if took < FAST { 1 } else { -1 };
        let size = self.size.saturating_add_signed(step);
        self.size = size.max(*self.capacity.start()).min(self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(window: &mut Window, bytes: usize) -> usize {
        let wanted = window.wanted();
        (0..wanted).for_each(|_| window.enter(false, bytes));
        wanted
    }

    #[test]
    fn the_room_for_calls_is_used_only_while_messages_find_workers() {
        for (workers, expected) in [(4, 8), (1_000, 1_004)] {
            let mut window = Window::new(4..=1_004, 2_000);
            while fill(&mut window, 0) > 0 {
                while window.started < window.leased.min(workers) {
                    window.start();
                }
            }
            assert_eq!(window.leased, expected);
        }
    }

    #[test]
    fn large_payloads_limit_it_but_never_block_it() {
        let mut window = Window::new(1_000..=1_000, 2_000);
        let leased = [MAX_BYTES / 8, 2 * MAX_BYTES, 2 * MAX_BYTES].map(|bytes| {
            let wanted = fill(&mut window, bytes);
            assert_eq!(window.wanted(), 0);
            (0..wanted).for_each(|_| window.leave(false, bytes, false, FAST));
            wanted
        });
        assert_eq!(leased, [128, 8, 1]);
    }

    #[test]
    fn it_doubles_while_messages_are_fast_and_closes_when_they_are_slow() {
        let mut window = Window::new(4..=4, 20);
        let leased = [0, 0, 0, 0, 1, 1].map(|seconds| {
            let wanted = fill(&mut window, 0);
            assert_eq!(window.wanted(), 0);
            (0..wanted).for_each(|_| window.leave(false, 0, false, Duration::from_secs(seconds)));
            wanted
        });
        assert_eq!(leased, [4, 8, 16, 20, 20, 4]);
    }
}
