//! Settings from a file or the environment. They only replace the builder's values, and have no defaults or checks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use inbox_core::__internal::HandlerSpec;
use serde::Deserialize;
use serde::de::{self, Deserializer, Unexpected, Visitor};

use super::values::Config;
use crate::db::InboxDatabase;
use crate::settings::{Durability, Rate};
use crate::wording::parse_duration;

/// Settings that are loaded with serde, for [`InboxBuilder::settings`](crate::InboxBuilder::settings).
///
/// Every field is optional, and is named after the builder method or handler option that it sets. The module's
/// documentation [lists them all](crate::config#files-and-environment-variables). A duration is a whole number and one
/// of the units `ms`, `s`, `m`, `h` and `d`. A retention or a redelivery window cannot have `m`, which could mean
/// months.
///
/// Deserializing fails for an unknown field or a malformed value. [`build`](crate::InboxBuilder::build) reports values
/// that are out of range, and unknown consumers and sources. Do not use `#[serde(flatten)]` on this type, because serde
/// then ignores unknown fields.
///
/// # Examples
///
/// ```
/// let settings: inbox_runtime::config::InboxSettings = serde_json::from_str(
///     r#"{ "concurrency": 8, "consumers": { "billing": { "timeout": "5s", "max_attempts": 10 } } }"#,
/// )?;
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InboxSettings {
    concurrency: Option<usize>,
    prefetch: Option<usize>,
    poll_interval: Option<Time>,
    report_interval: Option<Time>,
    behind_threshold: Option<Time>,
    claim_timeout: Option<Time>,
    commit_timeout: Option<Time>,
    shutdown_timeout: Option<Time>,
    lease: Option<Time>,
    listen_notify: Option<bool>,
    behind_transaction_pooler: Option<bool>,
    migrate_on_start: Option<bool>,
    namespace: Option<String>,
    durability: Option<DurabilitySettings>,
    retry: RetrySettings,
    circuit_breaker: Option<BreakerSettings>,
    retention: RetentionSettings,
    rate_limits: BTreeMap<String, RateSetting>,
    sources: BTreeMap<String, SourceSettings>,
    consumers: BTreeMap<String, ConsumerSettings>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "snake_case")]
enum DurabilitySettings {
    Primary,
    Standbys(usize),
    NamedStandbys(Vec<String>),
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table with `first_delay` or `max_delay`"
)]
struct RetrySettings {
    first_delay: Option<Time>,
    max_delay: Option<Time>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `enabled`")]
struct BreakerSettings {
    enabled: bool,
    failure_threshold: Option<u32>,
    probe_interval: Option<Time>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table with `processed`, `stored` or `sent`"
)]
struct RetentionSettings {
    processed: Option<Period>,
    stored: Option<Period>,
    sent: Option<Period>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `redelivery_window`")]
struct SourceSettings {
    redelivery_window: Option<Period>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table with the settings of a consumer"
)]
struct ConsumerSettings {
    concurrency: Option<usize>,
    calls_in_flight: Option<usize>,
    timeout: Option<Time>,
    max_attempts: Option<u32>,
    retry: RetrySettings,
}

impl InboxSettings {
    pub(super) fn apply<Db: InboxDatabase>(self, config: &mut Config<Db>) {
        let settings = &mut config.settings;
        set(&mut config.concurrency, self.concurrency);
        set(&mut config.prefetch, self.prefetch);
        set_time(&mut settings.poll_interval, self.poll_interval);
        set_time(&mut settings.report_interval, self.report_interval);
        set_time(&mut settings.behind_threshold, self.behind_threshold);
        set_time(&mut settings.claim_timeout, self.claim_timeout);
        set_time(&mut settings.commit_timeout, self.commit_timeout);
        set_time(&mut settings.shutdown_timeout, self.shutdown_timeout);
        set_time(&mut settings.lease, self.lease);
        set(&mut settings.listen_notify, self.listen_notify);
        set(&mut settings.behind_pooler, self.behind_transaction_pooler);
        set(&mut config.migrate, self.migrate_on_start);
        set(&mut config.namespace, self.namespace);
        let durability = self.durability.map(|durability| match durability {
            DurabilitySettings::Primary => Durability::primary(),
            DurabilitySettings::Standbys(count) => Durability::standbys(count),
            DurabilitySettings::NamedStandbys(names) => Durability::named_standbys(names),
        });
        set(&mut config.durability, durability.map(Some));
        set_time(&mut settings.retry.first_delay, self.retry.first_delay);
        set_time(&mut settings.retry.max_delay, self.retry.max_delay);
        if let Some(loaded) = self.circuit_breaker {
            let mut breaker = settings.breaker.unwrap_or_default();
            set(&mut breaker.failure_threshold, loaded.failure_threshold);
            set_time(&mut breaker.probe_interval, loaded.probe_interval);
            settings.breaker = loaded.enabled.then_some(breaker);
            config.is_breaker_chosen = true;
        }
        let (retention, loaded) = (&mut settings.retention, self.retention);
        set(&mut retention.processed, loaded.processed.map(|it| it.0));
        set(&mut retention.stored, loaded.stored.map(|it| it.0));
        set(&mut retention.sent, loaded.sent.map(|it| it.0));
        for (name, RateSetting(rate)) in self.rate_limits {
            config.rate_limits.insert(name, rate);
        }
        for (name, source) in self.sources {
            if let Some(Period(window)) = source.redelivery_window {
                config.redelivery_windows.insert(name, window);
            }
        }
        for (name, consumer) in self.consumers {
            if let Some(calls) = consumer.calls_in_flight {
                config.calls_in_flight.insert(name.clone(), calls);
            }
            if let Some(workers) = consumer.concurrency {
                config.consumer_concurrency.insert(name.clone(), workers);
            }
            config
                .consumer_settings
                .push((name, Box::new(move |spec| consumer.apply(spec))));
        }
    }
}

impl ConsumerSettings {
    fn apply(&self, spec: &mut HandlerSpec) {
        set_time(&mut spec.timeout, self.timeout);
        set(&mut spec.max_attempts, self.max_attempts);
        set_time(&mut spec.retry.first_delay, self.retry.first_delay);
        set_time(&mut spec.retry.max_delay, self.retry.max_delay);
    }
}

impl<Db: InboxDatabase> Config<Db> {
    /// Overrides the options of the handlers. Call this when all of them are registered.
    pub(super) fn with_consumer_settings(mut self) -> Self {
        for (consumer, apply) in &self.consumer_settings {
            for handler in &mut self.handlers {
                if handler.spec.consumer == consumer {
                    apply(&mut handler.spec);
                }
            }
        }
        self
    }
}

fn set<T>(target: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *target = value.into();
    }
}

fn set_time(target: &mut impl From<Duration>, value: Option<Time>) {
    set(target, value.map(|time| time.0));
}

/// A duration in the syntax of the handler attribute, which is extended with days.
#[derive(Debug, Clone, Copy)]
struct Time(Duration);

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(TimeVisitor)
    }
}

/// A [`Time`] that is usually days or months long.
#[derive(Debug, Clone, Copy)]
struct Period(Duration);

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Time(period) = deserializer.deserialize_str(PeriodVisitor)?;
        Ok(Self(period))
    }
}

struct PeriodVisitor;

impl Visitor<'_> for PeriodVisitor {
    type Value = Time;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a whole number and a unit, such as "12h" or "15d""#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Time, E> {
        let time =
            parse_duration(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))?;
        if text.ends_with('m') {
            let (days, seconds) = ((time.as_secs() / 60).saturating_mul(31), time.as_secs());
            return Err(E::custom(format_args!(
                r#"{text:?} could mean months or minutes; write "{days}d" or "{seconds}s""#
            )));
        }
        Ok(Time(time))
    }
}

struct TimeVisitor;

impl Visitor<'_> for TimeVisitor {
    type Value = Time;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a whole number and a unit, such as "200ms", "30s", "5m", "12h" or "15d""#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Time, E> {
        parse_duration(text)
            .map(Time)
            .ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[derive(Debug, Clone, Copy)]
struct RateSetting(Rate);

impl<'de> Deserialize<'de> for RateSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(RateVisitor).map(Self)
    }
}

struct RateVisitor;

impl Visitor<'_> for RateVisitor {
    type Value = Rate;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a whole number of calls and a period, such as "10/s", "600/m", "5000/h" or "100/10s""#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Rate, E> {
        Rate::parse(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(all(test, feature = "sqlite"))]
mod tests;
