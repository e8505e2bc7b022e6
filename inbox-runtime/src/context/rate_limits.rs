//! The declared rate limits, and this process's requests that have not reached the database yet.

use std::time::{Duration, Instant};

use indexmap::IndexMap;
use parking_lot::Mutex;

use super::writer::Writer;
use crate::db::{Bucket, Grant, PermitRequest, QueuedMessage, StepKey};
use crate::settings::Rate;
use crate::wording::list;

pub(crate) struct RateLimits(IndexMap<String, RateLimit>);

pub(crate) struct RateLimit {
    pub(crate) name: String,
    pub(crate) rate: Rate,
    pub(crate) writer: Writer<LimitRequest, LimitReply>,
    /// How long it has recently taken from the decision about a permit until its step could call.
    latency: Mutex<Duration>,
    /// The permits of each consumer, since the process started.
    calls: Mutex<IndexMap<&'static str, u64>>,
}

pub(crate) struct LimitRequest {
    pub(crate) bucket: Bucket,
    pub(crate) message: QueuedMessage,
    pub(crate) kind: LimitRequestKind,
}

pub(crate) enum LimitRequestKind {
    /// Asks for a permit, unless a step is named that would make no call.
    Take(PermitRequest, Option<StepKey>),
    /// Starts a hold of this length, because a call of the message was refused.
    Throttle { time: Duration, may_queue: bool },
}

/// The response to a request for a permit, if any, and the moment from which its time counts.
pub(crate) type LimitReply = Option<(Grant, Instant)>;

impl RateLimits {
    pub(crate) fn new(rates: IndexMap<String, Rate>) -> Self {
        let limits = rates.into_iter().map(|(name, rate)| {
            let limit = RateLimit {
                name: name.clone(),
                rate,
                writer: Writer::new(1),
                latency: Mutex::default(),
                calls: Mutex::default(),
            };
            (name, limit)
        });
        Self(limits.collect())
    }

    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &RateLimit> {
        self.0.values()
    }

    /// Returns a limit, or the error for a handler that has named an unknown one.
    pub(crate) fn get(&self, name: &str) -> Result<&RateLimit, String> {
        self.0.get(name).ok_or_else(|| {
            format!(
                "the rate limit {name:?} is unknown; declare it with the builder's `rate_limit`, or correct its name. \
                 The declared limits are: {}",
                list(self.0.keys().map(String::as_str))
            )
        })
    }
}

impl RateLimit {
    /// Returns how far ahead a permit must be, so that it has not expired when its step can call.
    pub(crate) fn lead(&self) -> Duration {
        self.latency
            .lock()
            .saturating_sub(Rate::PERMIT_LIFETIME / 2)
    }

    /// Follows a lasting latency within a few permits. A single stall must not put the next ones far ahead.
    pub(crate) fn record_latency(&self, time: Duration) {
        let mut latency = self.latency.lock();
        let highest = latency.saturating_mul(2).max(Rate::PERMIT_LIFETIME);
        *latency = time.min(highest).max(*latency - *latency / 8);
    }

    pub(crate) fn record_call(&self, consumer: &'static str) {
        *self.calls.lock().entry(consumer).or_default() += 1;
    }

    pub(crate) fn calls(&self) -> IndexMap<&'static str, u64> {
        self.calls.lock().clone()
    }
}
