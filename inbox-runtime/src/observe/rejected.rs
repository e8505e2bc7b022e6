//! Counts the requests that a webhook rejects, so that a wrong secret does not look like a quiet sender.

use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The requests that one [webhook](crate::brokers::webhooks) has rejected with one status, before they became messages.
///
/// # Examples
///
/// ```
/// # fn example(status: inbox_runtime::admin::Status) {
/// for rejected in status.rejected {
///     println!("{} got {} from {}", rejected.count, rejected.status, rejected.source);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RejectedRequests {
    /// The name of the source.
    pub source: String,
    /// The HTTP status, such as 401 for a wrong signature.
    pub status: u16,
    /// The number of requests since the processes started.
    pub count: u64,
    /// When the last one arrived, by the clock of its process.
    #[serde(with = "crate::serde_time")]
    pub last_at: SystemTime,
}

/// The rejected requests of one source.
#[derive(Debug, Default)]
pub(crate) struct Rejections(Mutex<Vec<RejectedRequests>>);

impl Rejections {
    #[cfg(feature = "webhooks")]
    pub(crate) fn record(&self, source: &str, status: u16) {
        super::metrics::count_rejected(source, status);
        let mut all = self.0.lock();
        let last_at = SystemTime::now();
        match all.iter_mut().find(|it| it.status == status) {
            Some(known) => (known.count, known.last_at) = (known.count + 1, last_at),
            None => all.push(RejectedRequests {
                source: source.to_owned(),
                status,
                count: 1,
                last_at,
            }),
        }
    }

    pub(super) fn all(&self) -> Vec<RejectedRequests> {
        self.0.lock().clone()
    }
}
