//! Checks a broker's settings, so that no message is lost or processed twice.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::__internal::HandlerSpec;
use inbox_core::adapter::{BrokerInfo, Capabilities, ConsumerLimits, Source, SourceError};

use crate::context::Context;
use crate::db::{ConsumerRow, InboxDatabase};
use crate::observe::Subject;
use crate::registry::{recheck_interval, report_risks};
use crate::settings::{MAX_RETENTION, MIN_RETENTION};
use crate::task::timeout;
use crate::wording::{format_duration, place};

/// How much longer than the redelivery window a claim is kept, to allow for clock skew and messages in transit.
pub(super) const RETENTION_MARGIN: Duration = Duration::from_secs(60 * 60);

/// These checks run in `build()`, when the source opens and while it is open, because a broker may start late or be
/// reconfigured.
#[derive(Debug, Clone)]
pub(crate) struct SourceChecks {
    pub(crate) source: String,
    pub(crate) limits: ConsumerLimits,
    /// The inline handlers that listen to the source.
    pub(crate) handlers: Vec<HandlerSpec>,
    /// The stored handlers that listen to the source.
    pub(crate) stored: Vec<HandlerSpec>,
    pub(crate) retention: Duration,
    pub(crate) wants_whole_history: bool,
    /// Whether handlers with an ordering key rely on the broker's order.
    pub(crate) needs_order: bool,
    /// The latest watermark of the source's consumers, when their records were last read.
    pub(crate) watermark: Option<SystemTime>,
    /// The largest payload that the database stores, once that is known.
    pub(crate) payload_limit: Option<PayloadLimit>,
    /// The warnings of the last check.
    pub(crate) warned: Vec<String>,
}

/// The largest payload that a database stores.
#[derive(Debug, Clone)]
pub(crate) struct PayloadLimit {
    pub(crate) database: &'static str,
    pub(crate) bytes: u64,
    pub(crate) limited_by: &'static str,
}

impl SourceChecks {
    /// Logs the warnings that the last check did not have.
    pub(crate) fn warn(&mut self, info: &BrokerInfo) {
        let mut warnings = info.warnings.clone();
        if !info.capabilities.reorders {
            warnings.extend(self.check_order(&info.capabilities));
        }
        for warning in &warnings {
            if !self.warned.contains(warning) {
                tracing::warn!(source = %self.source, "{warning}");
            }
        }
        self.warned = warnings;
    }

    pub(crate) fn problems(&self, info: &BrokerInfo) -> Vec<String> {
        let of_broker = info.problems.iter();
        let mut problems: Vec<_> = of_broker
            .map(|problem| format!("source `{}`: {problem}", self.source))
            .collect();
        problems.extend(self.check_ack_deadline(&info.capabilities));
        if info.capabilities.reorders {
            let order = self.check_order(&info.capabilities);
            problems.extend(order.map(|problem| format!("source `{}`: {problem}", self.source)));
        }
        problems.extend(self.check_retention(info));
        problems.extend(self.check_payload_limit(&info.capabilities));
        problems
    }

    /// Repeats the checks of an open source. A problem only raises an alert, because closing would not undo the change.
    pub(super) async fn watch<Db: InboxDatabase>(
        mut self,
        cx: Arc<Context<Db>>,
        source: Arc<dyn Source>,
    ) {
        loop {
            tokio::time::sleep(recheck_interval(&cx.settings)).await;
            // A check that fails has not passed, so the alert stays.
            if let Ok(info) = ask(source.inspect(&self.limits)).await {
                self.warn(&info);
                self.report(&cx, &self.problems(&info));
            }
        }
    }

    pub(super) fn report<Db: InboxDatabase>(&self, cx: &Context<Db>, problems: &[String]) {
        let alerts = cx.monitor.alerts().about(Subject::source(&self.source));
        report_risks(&alerts, "a source's broker", problems);
    }

    pub(crate) fn apply_records(&mut self, records: &[ConsumerRow]) {
        let own = records
            .iter()
            .filter(|record| self.specs().any(|spec| spec.consumer == record.name));
        self.watermark = own.filter_map(|record| record.watermark).max();
    }

    /// Fails if the source would choose a start that reruns messages whose claims may be gone.
    pub(super) async fn check_start<Db: InboxDatabase>(
        &mut self,
        cx: &Context<Db>,
        source: &dyn Source,
    ) -> Result<(), SourceError> {
        if self.detects_late_messages() {
            return Ok(());
        }
        let now = SystemTime::now();
        // A source that has a position, or nothing to read, opens even while the database is down.
        if source.old_history(now).await?.is_some() {
            let records = cx.consumer_records().await.map_err(|error| {
                SourceError::with_source("the consumer records cannot be read", error)
            })?;
            self.apply_records(&records);
        }
        let expired = now
            .checked_sub(self.retention)
            .unwrap_or(UNIX_EPOCH)
            .max(UNIX_EPOCH);
        let (cutoff, limit) = match self.watermark {
            // A longer retention does not bring back the claims that were purged under a shorter one.
            Some(watermark) if watermark > expired => {
                (watermark, "claims that have been purged".to_owned())
            }
            _ => (
                expired,
                format!("the retention of {}", format_duration(self.retention)),
            ),
        };
        // Every source gets the cutoff, because Kafka also applies it to partitions that appear later.
        let Some(missing) = source.old_history(cutoff).await? else {
            return Ok(());
        };
        let option = match (self.watermark.is_some(), self.wants_whole_history) {
            (false, true) => return Ok(()),
            (false, false) => "; a new service can instead call `SourceConfig::whole_history`",
            (true, true) => "; `whole_history` no longer applies, because claims have been purged",
            (true, false) => "",
        };
        Err(SourceError::new(format!(
            "it stays closed, because it would start at a message that is older than {limit}, and could process it \
             twice (see \"Moving a source back\" in the guide): {missing}{option}"
        )))
    }

    fn specs(&self) -> impl Iterator<Item = &HandlerSpec> {
        self.handlers.iter().chain(&self.stored)
    }

    /// Returns `true` if a message that has outlived its claim is dead-lettered as late.
    fn detects_late_messages(&self) -> bool {
        self.specs().all(|spec| spec.created_at.is_some())
    }

    /// Returns a handler that relies on the broker's order.
    pub(crate) fn ordered_handler(&self, capabilities: &Capabilities) -> Option<&HandlerSpec> {
        let has_key = |spec: &&HandlerSpec| spec.order_by.is_some() || capabilities.orders_by_key;
        self.specs().find(has_key).filter(|_| self.needs_order)
    }

    /// The messages of a key run in the order in which they arrive, which must be the producer's.
    fn check_order(&self, capabilities: &Capabilities) -> Option<String> {
        if capabilities.redelivers_in_order {
            return None;
        }
        let handler = place(self.ordered_handler(capabilities)?);
        let does = if capabilities.reorders { "does" } else { "may" };
        let keep = capabilities
            .order_remedy
            .map(|remedy| format!("\n  To keep the order, {remedy}."));
        Some(format!(
            "{handler} has an ordering key, but the source {does} not redeliver messages in order.{}\n  \
             If their order does not matter, call `SourceConfig::unordered()`.",
            keep.unwrap_or_default()
        ))
    }

    /// A handler must be able to finish before the broker redelivers its message.
    fn check_ack_deadline(&self, capabilities: &Capabilities) -> Vec<String> {
        let Some(window) = capabilities.settle_window else {
            return Vec::new();
        };
        let slow = self.handlers.iter().filter(|spec| spec.timeout > window);
        slow.map(|spec| {
            format!(
                "source `{}`: the broker redelivers an unacknowledged message after {}{}, but {} may run for {}; \
                 raise the broker's limit, or lower the handler's `timeout`",
                self.source,
                format_duration(window),
                setting(capabilities.settle_setting),
                place(spec),
                format_duration(spec.timeout),
            )
        })
        .collect()
    }

    /// Claims must outlive the last redelivery of their message, unless its creation time shows that it is late.
    fn check_retention(&self, info: &BrokerInfo) -> Option<String> {
        if self.detects_late_messages() {
            return None;
        }
        if let (Some(why), None) = (&info.unknown_window, self.limits.redelivery_window) {
            return Some(format!(
                "the redelivery window of source `{}` is unknown, because {why}, so a message could outlive its claim \
                 and be processed twice; call `SourceConfig::redelivery_window` with the age of the oldest message \
                 that could be redelivered or replayed",
                self.source
            ));
        }
        let capabilities = &info.capabilities;
        let (stated, known) = (
            self.limits.redelivery_window,
            capabilities.redelivery_window,
        );
        let window = stated.max(known).filter(|window| !window.is_zero())?;
        let needed = window.saturating_add(RETENTION_MARGIN);
        let is_possible = (MIN_RETENTION..=MAX_RETENTION).contains(&self.retention);
        if self.retention >= needed || !is_possible {
            return None;
        }
        let remedy = if needed <= MAX_RETENTION {
            format!(
                "set `.retention(..)` to at least {}",
                format_duration(needed)
            )
        } else {
            let remedy = capabilities
                .redelivery_remedy
                .filter(|_| known == Some(window));
            remedy
                .unwrap_or("shorten the broker's retention once its older messages are processed")
                .to_owned()
        };
        Some(format!(
            "source `{}` can redeliver a message {}{}, but the retention of {} does not cover that plus a margin of \
             {}, so the message could be processed twice; {remedy}",
            self.source,
            if window == Duration::MAX {
                "forever".to_owned()
            } else {
                format!("for {}", format_duration(window))
            },
            setting(
                capabilities
                    .redelivery_setting
                    .filter(|_| known == Some(window))
            ),
            format_duration(self.retention),
            format_duration(RETENTION_MARGIN),
        ))
    }

    /// A message that the database cannot store can be neither parked nor dead-lettered.
    fn check_payload_limit(&self, capabilities: &Capabilities) -> Option<String> {
        let payload_limit = self.payload_limit.as_ref()?;
        let bytes = capabilities.max_payload?;
        (bytes > payload_limit.bytes).then(|| {
            format!(
                "source `{}` delivers payloads of up to {bytes} bytes, but {} stores at most {} ({}), so a larger \
                 one could be neither parked nor dead-lettered; raise that limit, or lower the broker's \
                 (for a webhook, `max_body`)",
                self.source, payload_limit.database, payload_limit.bytes, payload_limit.limited_by
            )
        })
    }
}

/// Formats the name of a broker's setting, to follow its value.
fn setting(name: Option<&str>) -> String {
    name.map(|name| format!(" (`{name}`)")).unwrap_or_default()
}

/// Limits the time of a request that processing does not depend on.
pub(super) async fn ask<T>(
    request: impl Future<Output = Result<T, SourceError>> + Send,
) -> Result<T, SourceError> {
    const LIMIT: Duration = Duration::from_secs(5);
    let timed_out = |_| SourceError::new(format!("the broker did not respond within {LIMIT:?}"));
    timeout(LIMIT, request).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use super::*;

    fn checks(retention: Duration) -> SourceChecks {
        SourceChecks {
            source: "orders".to_owned(),
            limits: ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_secs(30), 5),
            handlers: vec![HandlerSpec::new("billing", "app::handler")],
            stored: Vec::new(),
            retention,
            wants_whole_history: false,
            needs_order: true,
            watermark: None,
            warned: Vec::new(),
            payload_limit: None,
        }
    }

    #[test]
    fn a_retention_within_the_redelivery_window_is_rejected_with_both_values() {
        let days = |days: u64| Duration::from_secs(days * 24 * 60 * 60);
        let found = |retention: Duration, window: Option<Duration>| {
            let mut capabilities = Capabilities::new().redelivery_setting("max_age");
            capabilities.redelivery_window = window;
            let of_broker = checks(retention).problems(&BrokerInfo::new(capabilities));
            let mut stated = checks(retention);
            stated.limits.redelivery_window = window;
            let stated = stated.problems(&BrokerInfo::new(Capabilities::new()));
            assert_eq!(of_broker.len(), stated.len());
            for (of_broker, stated) in of_broker.iter().zip(&stated) {
                assert_eq!(*stated, of_broker.replace(" (`max_age`)", ""));
            }
            of_broker
        };
        let five_minutes = found(Duration::from_secs(300), Some(days(14)));
        assert_eq!(five_minutes.len(), 1, "{five_minutes:?}");
        for word in [
            "`orders`",
            "14 days (`max_age`)",
            "5 minutes",
            "337 hours",
            ".retention(",
        ] {
            assert!(five_minutes[0].contains(word), "{word}: {five_minutes:?}");
        }
        // The window alone is not enough, and the margin is.
        assert_eq!(found(days(14), Some(days(14))).len(), 1);
        let enough = days(14) + RETENTION_MARGIN;
        assert!(found(enough, Some(days(14))).is_empty());
        assert_eq!(
            found(enough - Duration::from_nanos(1), Some(days(14))).len(),
            1
        );
        assert!(found(MIN_RETENTION, None).is_empty());
        let never = found(days(365), Some(Duration::MAX));
        assert_eq!(never.len(), 1);
        assert!(never[0].contains("a message forever"), "{never:?}");
    }

    #[test]
    fn a_handler_timeout_beyond_the_ack_deadline_is_rejected_with_both_values() {
        let window = Duration::from_secs(20);
        let capabilities = Capabilities::new()
            .settle_window(window)
            .settle_setting("ack_wait");
        let of = |timeout| SourceChecks {
            handlers: vec![HandlerSpec::new("billing", "app::handler").timeout(timeout)],
            ..checks(Duration::MAX)
        };
        let found = of(window * 2).problems(&BrokerInfo::new(capabilities.clone()));
        assert_eq!(found.len(), 1, "{found:?}");
        for word in [
            "`orders`",
            "20 seconds (`ack_wait`)",
            "app::handler",
            "40 seconds",
        ] {
            assert!(found[0].contains(word), "{word}: {found:?}");
        }
        assert!(
            of(window)
                .problems(&BrokerInfo::new(capabilities))
                .is_empty()
        );
    }

    #[test]
    fn broker_problems_are_reported_with_the_source_name() {
        let info = BrokerInfo::new(Capabilities::new()).problems(["no ack policy".to_owned()]);
        assert_eq!(
            checks(Duration::MAX).problems(&info),
            ["source `orders`: no ack policy"]
        );
    }
}
