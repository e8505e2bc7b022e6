//! What can be wrong with sizes and times.

use std::time::Duration;

use crate::settings::{MAX_RETENTION, MIN_RETENTION, Settings};
use crate::wording::{in_words, out_of_range};

pub(super) fn times(settings: &Settings) -> Vec<String> {
    let (ms, minutes, hours) = (
        Duration::from_millis,
        Duration::from_mins,
        Duration::from_hours,
    );
    let in_memory = settings.retry.max_delay_in_memory;
    let problems = [
        out_of_range("claim_timeout", settings.claim_timeout, ms(1), minutes(10)),
        out_of_range("commit_timeout", settings.commit_timeout, ms(10), hours(1)),
        out_of_range(
            "Retention::stored",
            settings.retention.stored,
            ms(0),
            MAX_RETENTION,
        ),
        out_of_range(
            "Retention::sent",
            settings.retention.sent,
            ms(0),
            MAX_RETENTION,
        ),
        out_of_range(
            "shutdown_timeout",
            settings.shutdown_timeout,
            ms(0),
            hours(24),
        ),
        out_of_range("poll_interval", settings.poll_interval, ms(10), hours(1)),
        settings
            .report_interval
            .and_then(|interval| out_of_range("report_interval", interval, ms(100), minutes(1))),
        out_of_range("lease", settings.lease, ms(1000), hours(7 * 24)),
        out_of_range("max_delay_in_memory", in_memory, ms(1), hours(24)),
    ];
    problems.into_iter().flatten().collect()
}

/// Sizes that do not fit together.
pub(super) fn sizes(
    concurrency: usize,
    prefetch: usize,
    limit: Option<usize>,
    database: &str,
) -> Vec<String> {
    let mut problems = Vec::new();
    if concurrency == 0 {
        problems.push("concurrency(0): nothing would be processed; give 1 or more".to_owned());
    }
    if prefetch == 0 {
        problems.push(
            "prefetch(0): nothing would be delivered; give at least the concurrency".to_owned(),
        );
    } else if prefetch < concurrency {
        problems.push(format!(
            "prefetch({prefetch}) is less than the concurrency of {concurrency}: workers would idle"
        ));
    }
    if let Some(limit) = limit.filter(|limit| concurrency > *limit) {
        problems.push(format!(
            "concurrency({concurrency}): {database} writes one transaction at a time, so at most {limit} is of use"
        ));
    }
    problems
}

/// A pool that is too small for all who take connections from it.
pub(super) fn connections(
    pool: usize,
    workers: usize,
    has_stored: bool,
    has_relay: bool,
) -> Vec<String> {
    let others = [
        has_stored.then_some("storing"),
        has_stored.then_some("leases"),
        has_relay.then_some("the relay"),
        Some("maintenance"),
    ];
    let others = Vec::from_iter(others.into_iter().flatten());
    let needed = workers.saturating_add(others.len());
    Vec::from_iter((pool < needed).then(|| {
        format!(
            "the pool has at most {pool} connections, but {workers} workers and {} for {} need {needed}; raise \
             `max_connections` or lower the concurrency",
            others.len(),
            others.join(", ")
        )
    }))
}

/// How long claims are kept must make sense by itself.
pub(super) fn retention(retention: Duration) -> Vec<String> {
    let given = in_words(retention);
    if retention < MIN_RETENTION {
        return vec![format!(
            "retention({given}) is shorter than {}: messages would be forgotten while they are delivered again; the \
             default is 15 days, and `Retention::forever()` keeps everything",
            in_words(MIN_RETENTION)
        )];
    }
    if retention > MAX_RETENTION {
        return vec![format!(
            "retention({given}) is longer than {}; to keep everything use `Retention::forever()`",
            in_words(MAX_RETENTION)
        )];
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_that_cannot_be_meant_is_named_with_the_remedy() {
        for (value, word) in [
            (Duration::ZERO, "retention(0ns)"),
            (Duration::from_secs(59), "retention(59 seconds)"),
            (
                Duration::from_secs(1_000_000 * 24 * 60 * 60),
                "retention(1000000 days)",
            ),
            (Duration::MAX, "retention("),
        ] {
            let found = retention(value);
            assert_eq!(found.len(), 1, "{found:?}");
            for word in [word, "forever"] {
                assert!(found[0].contains(word), "{word}: {found:?}");
            }
        }
        assert!(retention(MAX_RETENTION).is_empty());
    }

    #[test]
    fn sizes_that_do_not_fit_are_named_with_both_values() {
        let found = [
            sizes(8, 4, Some(1), "SQLite"),
            connections(5, 8, false, false),
        ]
        .concat()
        .join("\n");
        for word in [
            "prefetch(4)",
            "concurrency(8)",
            "at most 5 connections",
            "need 9",
        ] {
            assert!(found.contains(word), "{word}: {found}");
        }
        assert!(sizes(4, 8, None, "PostgreSQL").is_empty());
        assert!(connections(5, 4, false, false).is_empty());
        assert!(connections(5, 4, false, true)[0].contains("the relay"));
    }
}
