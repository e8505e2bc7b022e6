//! Decides whether a handler is failing. A success of a healthy handler only reads two words.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// The number of failures that it takes.
const THRESHOLD: u32 = 10;

/// The bits for the recent messages. There are so many that the threshold is their majority.
const WINDOW: u32 = (1 << (2 * THRESHOLD - 1)) - 1;

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The failed runs since a message was last finished. This notices an outage that has few new messages.
    in_a_row: AtomicU32,
    /// One bit for each recent message, which is set if it failed. The retries of a few messages add no bits.
    recent: AtomicU32,
}

impl Failures {
    /// Returns `true` if the handler was failing before.
    pub(super) fn record_success(&self) -> bool {
        if self.in_a_row.load(Relaxed) == 0 && self.recent.load(Relaxed) == 0 {
            return false;
        }
        let was_failing = self.evidence().is_some();
        self.end_streak();
        self.push(0);
        was_failing
    }

    pub(super) fn record_failed_run(&self) {
        self.in_a_row.fetch_add(1, Relaxed);
    }

    /// Records a message's first failure.
    pub(super) fn record_failed_message(&self) {
        self.push(1);
    }

    pub(super) fn end_streak(&self) {
        self.in_a_row.store(0, Relaxed);
    }

    /// Says why the handler counts as failing, or returns `None` if it does not.
    pub(super) fn evidence(&self) -> Option<&'static str> {
        if self.recent.load(Relaxed).count_ones() >= THRESHOLD {
            return Some("most of its recent messages failed");
        }
        (self.in_a_row.load(Relaxed) >= THRESHOLD).then_some("its last ten runs failed")
    }

    fn push(&self, bit: u32) {
        let shifted = |bits: u32| Some((bits << 1 | bit) & WINDOW);
        let _ = self.recent.try_update(Relaxed, Relaxed, shifted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays successes (`.`), first failures (`x`) and failed retries (`r`).
    fn is_failing_after(events: &str) -> bool {
        let failures = Failures::default();
        for event in events.chars() {
            match event {
                '.' => _ = failures.record_success(),
                'x' => {
                    failures.record_failed_message();
                    failures.record_failed_run();
                }
                _ => failures.record_failed_run(),
            }
        }
        failures.evidence().is_some()
    }

    #[test]
    fn most_messages_must_fail_and_at_least_ten() {
        for (events, is_failing) in [
            ("x".repeat(9), false),
            ("xx.".repeat(7), true),
            ("x..".repeat(30), false),
            ("xrrrr..".repeat(30), false),
            ("x".to_owned() + &"r".repeat(9), true),
            ("x".to_owned() + &"r".repeat(30) + ".", false),
            ("x".repeat(30) + &".".repeat(9), true),
            ("x".repeat(30) + &".".repeat(10), false),
        ] {
            assert_eq!(is_failing_after(&events), is_failing, "{events}");
        }
    }
}
