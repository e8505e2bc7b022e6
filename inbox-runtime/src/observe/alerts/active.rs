//! The active alerts of one inbox, by kind and subject.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::alert::{Alert, AlertKind, Subject};
use super::detail::AlertDetail;
use crate::log_limit::log_limited;
use crate::log_mask::masked;

/// How long a fault's alert lasts. A persistent fault recurs within this time.
const FAULT_LIFETIME: Duration = Duration::from_mins(1);

/// Subjects come from the configuration and never from messages, so the map is bounded even with expired entries.
type Entries = BTreeMap<(AlertKind, Arc<Subject>), Entry>;

#[derive(Debug)]
struct Entry {
    since: SystemTime,
    detail: AlertDetail,
    expires_at: Option<Instant>,
}

impl Entry {
    fn is_active(&self) -> bool {
        self.expires_at.is_none_or(|at| Instant::now() < at)
    }
}

/// A handle that raises and clears the alerts of one subject. The default is a new map, and the inbox as a whole.
#[derive(Debug, Clone, Default)]
pub(crate) struct Alerts {
    entries: Arc<Mutex<Entries>>,
    subject: Arc<Subject>,
}

impl Alerts {
    /// Returns a handle to the same map for another subject.
    pub(crate) fn about(&self, subject: Subject) -> Self {
        Self {
            entries: Arc::clone(&self.entries),
            subject: Arc::new(subject),
        }
    }

    pub(crate) fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Raises an alert until it is cleared, or clears it if there is no detail.
    pub(crate) fn set(&self, kind: AlertKind, detail: Option<AlertDetail>) {
        self.set_with(kind, None, || detail);
    }

    /// Like [`set`](Self::set), for a condition that several tasks change. `detail` runs under the map's lock, so an
    /// older reading cannot overwrite a newer one. With a `lifetime`, the alert also clears unless it is raised again.
    pub(crate) fn set_with(
        &self,
        kind: AlertKind,
        lifetime: Option<Duration>,
        detail: impl FnOnce() -> Option<AlertDetail>,
    ) {
        let expires_at = lifetime.map(|time| Instant::now() + time);
        let mut entries = self.entries.lock();
        match detail() {
            Some(detail) => self.insert(&mut entries, kind, detail, expires_at),
            None => _ = entries.remove(&self.key(kind)),
        }
    }

    /// Raises an alert that clears after `lifetime`, unless it is raised again.
    pub(crate) fn raise_for(&self, kind: AlertKind, detail: AlertDetail, lifetime: Duration) {
        self.set_with(kind, Some(lifetime), || Some(detail));
    }

    /// Raises the alert for a fault, which lasts while the fault recurs.
    pub(crate) fn raise_fault(&self, kind: AlertKind, detail: AlertDetail) {
        self.raise_for(kind, detail, FAULT_LIFETIME);
    }

    /// Logs a fault that an operator must fix, and raises its alert.
    pub(crate) fn report_fault(&self, kind: AlertKind, what: &str, error: &str) {
        self.report(kind, AlertDetail::new(what), error);
    }

    /// Like [`report_fault`](Self::report_fault), for a detail that has a remedy.
    pub(crate) fn report(&self, kind: AlertKind, detail: AlertDetail, error: &str) {
        log_limited!(
            error,
            (self.key(kind), &detail.symptom),
            error = masked(error),
            "{detail}; the message will be retried"
        );
        self.raise_fault(kind, detail.cause(error));
    }

    /// Returns the active alerts of all subjects.
    pub(crate) fn all(&self) -> Vec<Alert> {
        self.entries
            .lock()
            .iter()
            .filter(|(_, entry)| entry.is_active())
            .map(|((kind, subject), entry)| {
                Alert::new(
                    *kind,
                    Subject::clone(subject),
                    Some(entry.since),
                    entry.detail.clone(),
                )
            })
            .collect()
    }

    fn insert(
        &self,
        entries: &mut Entries,
        kind: AlertKind,
        detail: AlertDetail,
        expires_at: Option<Instant>,
    ) {
        let key = self.key(kind);
        let since = match entries.get(&key) {
            Some(entry) if entry.is_active() => entry.since,
            _ => SystemTime::now(),
        };
        let entry = Entry {
            since,
            detail,
            expires_at,
        };
        entries.insert(key, entry);
    }

    fn key(&self, kind: AlertKind) -> (AlertKind, Arc<Subject>) {
        (kind, Arc::clone(&self.subject))
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use tokio::time::advance;

    use super::AlertKind::{NotStored, SchemaMismatch};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_fault_lasts_and_keeps_its_start_only_while_it_recurs() {
        let billing = Alerts::default().about(Subject::consumer("billing"));
        let mail = billing.about(Subject::consumer("mail"));
        let details =
            || Vec::from_iter(billing.all().into_iter().map(|alert| alert.detail.symptom));
        billing.raise_fault(NotStored, AlertDetail::new("first"));
        mail.raise_fault(NotStored, AlertDetail::new("other subject"));
        billing.raise_fault(SchemaMismatch, AlertDetail::new("other kind"));
        assert_eq!(details(), ["first", "other subject", "other kind"]);

        billing
            .entries
            .lock()
            .values_mut()
            .for_each(|entry| entry.since = UNIX_EPOCH);
        advance(FAULT_LIFETIME / 2).await;
        billing.raise_fault(NotStored, AlertDetail::new("second"));
        advance(FAULT_LIFETIME / 2).await;
        assert_eq!(details(), ["second"]);
        assert_eq!(billing.all()[0].since, Some(UNIX_EPOCH));

        advance(FAULT_LIFETIME).await;
        billing.raise_fault(NotStored, AlertDetail::new("third"));
        assert!(billing.all()[0].since > Some(UNIX_EPOCH));
    }
}
