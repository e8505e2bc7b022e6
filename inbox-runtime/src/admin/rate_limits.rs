//! Shows how the rate limits are used, and ends a hold.

use std::collections::BTreeMap;

use inbox_core::MessageId;
use serde::Serialize;

use super::{Admin, AdminError, CanChange};
use crate::db::{Bucket, InboxDatabase};
use crate::reports::documents::ProcessReport;
use crate::wording::quoted;

/// A [rate limit](crate::InboxBuilder::rate_limit) that running processes declare, and how much of it they use.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, limit) in admin.status().await?.limits {
///     let used: f64 = limit.per_second.values().sum();
///     println!("{name} allows {}, and has {used:.1} calls a second", limit.rates.join(" or "));
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RateLimitStatus {
    /// Its rate, such as `10/s`, which applies to each key. There are several while processes disagree.
    pub rates: Vec<String>,
    /// The recent calls of each consumer per second, over all keys.
    pub per_second: BTreeMap<String, f64>,
}

pub(super) fn limits_of(running: &[&ProcessReport]) -> BTreeMap<String, RateLimitStatus> {
    let mut limits = BTreeMap::<_, RateLimitStatus>::new();
    for (name, report) in running.iter().flat_map(|it| &it.rate_limits) {
        let limit = limits.entry(name.clone()).or_default();
        if !limit.rates.contains(&report.rate) {
            limit.rates.push(report.rate.clone());
        }
        for (consumer, calls) in &report.per_second {
            *limit.per_second.entry(consumer.clone()).or_default() += calls;
        }
    }
    limits
}

impl<Db: InboxDatabase, R: CanChange> Admin<Db, R> {
    /// Ends the [hold](super::Status::holds) that a service has put on a rate limit, or on one `key` of it.
    ///
    /// Calls resume within seconds. If the service still refuses them, the next message starts another hold.
    ///
    /// # Errors
    ///
    /// Returns an error if there is no such hold, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").end_hold("provider", Some("shop-17")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn end_hold(&self, limit: &str, key: Option<&str>) -> Result<(), AdminError> {
        let bucket = &Bucket::new(limit, key);
        let of_key = key
            .map(|key| format!(", key {}", quoted(key)))
            .unwrap_or_default();
        let not_held = || AdminError::NotHeld {
            limit: limit.to_owned(),
            key: key.map(str::to_owned),
        };
        let work = async {
            MessageId::new(limit).map_err(|_| not_held())?;
            let ending = self.write("the rate limit", |session, _| {
                Box::pin(async move { session.limits().end_hold(limit, bucket).await })
            });
            ending.await?.then_some(()).ok_or_else(not_held)
        };
        let action = format!("end the hold of rate limit {}{of_key}", quoted(limit));
        self.audited(action, work, |()| "done".to_owned()).await
    }
}
