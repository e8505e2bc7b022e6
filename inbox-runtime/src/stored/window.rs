//! Decides how many of a consumer's messages this process leases: enough for its workers, and more only while messages
//! finish quickly. A slow message that waits here could be running in another process.

use std::time::Duration;

/// A message is fast if it finishes within this time after it was leased.
const FAST: Duration = Duration::from_millis(250);

pub(super) struct Window {
    min: usize,
    max: usize,
    size: usize,
    held: usize,
    /// How many of those are retries or replays.
    retries: usize,
    was_last_a_retry: bool,
}

impl Window {
    pub(super) fn new(min: usize, max: usize) -> Self {
        let min = min.min(max);
        Self {
            min,
            max,
            size: min,
            held: 0,
            retries: 0,
            was_last_a_retry: false,
        }
    }

    /// Returns how many messages to lease now. Waits until half are finished or a worker is idle, to lease in bulk.
    pub(super) const fn wanted(&self) -> usize {
        if self.held < self.min || self.held <= self.size / 2 {
            self.size - self.held
        } else {
            0
        }
    }

    /// Divides `wanted` leases while both retries and new messages are due. Returns `true` if retries are next, and how
    /// many leases bring that kind up to half of the window.
    pub(super) fn share(&self, wanted: usize) -> (bool, usize) {
        let new = self.held - self.retries;
        let is_retry = self.retries < new || (self.retries == new && !self.was_last_a_retry);
        let missing = (self.retries.abs_diff(new) + wanted).div_ceil(2);
        (is_retry, missing.min(wanted))
    }

    /// Returns `true` if a message that has waited this long for a worker should be left to other processes.
    pub(super) fn is_hoarding(&self, waited: Duration) -> bool {
        self.held > self.min && waited >= FAST * 4
    }

    pub(super) fn enter(&mut self, is_retry: bool) {
        self.held += 1;
        self.retries += usize::from(is_retry);
        self.was_last_a_retry = is_retry;
    }

    /// Shrinks the window to its minimum, because messages have become slow.
    pub(super) const fn close(&mut self) {
        self.size = self.min;
    }

    pub(super) fn leave(&mut self, is_retry: bool, took: Duration) {
        self.held -= 1;
        self.retries -= usize::from(is_retry);
        let step = if took < FAST { 1 } else { -1 };
        self.size = self
            .size
            .saturating_add_signed(step)
            .clamp(self.min, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_while_messages_are_fast_and_closes_when_they_are_slow() {
        let mut window = Window::new(4, 20);
        let leased = [0, 0, 0, 0, 1, 1].map(|seconds| {
            let wanted = window.wanted();
            (0..wanted).for_each(|_| window.enter(false));
            assert_eq!(window.wanted(), 0);
            (0..wanted).for_each(|_| window.leave(false, Duration::from_secs(seconds)));
            wanted
        });
        assert_eq!(leased, [4, 8, 16, 20, 20, 4]);
    }
}
