//! How many messages of a consumer this process leases: what its workers take at once, and more only while messages
//! are fast. A slow message that waited here could be in work in another process.

use std::time::Duration;

/// From its lease to its end, a message that is fast takes less.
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

    /// How many to lease now. None until half is used up or a worker runs dry, because a lease of many is cheaper.
    pub(super) const fn wanted(&self) -> usize {
        if self.held < self.min || self.held <= self.size / 2 {
            self.size - self.held
        } else {
            0
        }
    }

    /// Whether a message that has waited so long for a worker should be left to other processes.
    pub(super) fn is_hoarding(&self, waited: Duration) -> bool {
        self.held > self.min && waited >= FAST * 4
    }

    pub(super) const fn enter(&mut self) {
        self.held += 1;
    }

    /// Its messages have turned slow.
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
