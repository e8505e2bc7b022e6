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
}

impl Window {
    pub(super) fn new(min: usize, max: usize) -> Self {
        let min = min.min(max);
        Self {
            min,
            max,
            size: min,
            held: 0,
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

    /// Returns `true` if a message that has waited this long for a worker should be left to other processes.
    pub(super) fn is_hoarding(&self, waited: Duration) -> bool {
        self.held > self.min && waited >= FAST * 4
    }

    pub(super) const fn enter(&mut self) {
        self.held += 1;
    }

    /// Shrinks the window to its minimum, because messages have become slow.
    pub(super) const fn close(&mut self) {
        self.size = self.min;
    }

    pub(super) fn leave(&mut self, took: Duration) {
        self.held -= 1;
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
            (0..wanted).for_each(|_| window.enter());
            assert_eq!(window.wanted(), 0);
            (0..wanted).for_each(|_| window.leave(Duration::from_secs(seconds)));
            wanted
        });
        assert_eq!(leased, [4, 8, 16, 20, 20, 4]);
    }
}
