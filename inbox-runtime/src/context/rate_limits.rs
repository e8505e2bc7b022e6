//! The declared rate limits, and this process's requests that have not reached the database yet.

use std::time::{Duration, Instant};

use indexmap::IndexMap;

use super::writer::Writer;
use crate::db::{Grant, PermitRequest, StepKey};
use crate::settings::Rate;
use crate::wording::list;

pub(crate) struct RateLimits(IndexMap<String, RateLimit>);

pub(crate) struct RateLimit {
    pub(crate) name: String,
    /// The time between two permits.
    pub(crate) interval: Duration,
    pub(crate) writer: Writer<LimitRequest, LimitReply>,
}

pub(crate) enum LimitRequest {
    /// Takes a permit or a ticket, unless a step is named that would make no call.
    Take(PermitRequest, Option<StepKey>),
    /// Stops giving out permits for this time, because a call of this consumer was refused.
    Throttle(&'static str, Duration),
}

/// The turn that a request got, if any, and the moment from which its time counts.
pub(crate) type LimitReply = Option<(Grant, Instant)>;

impl RateLimits {
    pub(crate) fn new(rates: IndexMap<String, Rate>) -> Self {
        let limits = rates.into_iter().map(|(name, rate)| {
            let limit = RateLimit {
                name: name.clone(),
                interval: rate.interval(),
                writer: Writer::new(1),
            };
            (name, limit)
        });
        Self(limits.collect())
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
