//! Remembers which key of a rate limit an attempt's `throttled` is about. The error names only the limit.

use inbox_core::__internal::StepLimit;

/// One key for each limit: that of the last call that has failed, or else of the last step.
#[derive(Default)]
pub(super) struct LimitKeys(Vec<(StepLimit, bool)>);

impl LimitKeys {
    pub(super) fn record(&mut self, limit: &StepLimit, has_failed: bool) {
        match self
            .0
            .iter_mut()
            .find(|(known, _)| known.name == limit.name)
        {
            Some((_, true)) if !has_failed => {}
            Some(known) => *known = (limit.clone(), has_failed),
            None => self.0.push((limit.clone(), has_failed)),
        }
    }

    pub(super) fn of(&self, limit: &str) -> Option<&str> {
        let (found, _) = self.0.iter().find(|(known, _)| known.name == limit)?;
        found.key.as_deref()
    }
}
