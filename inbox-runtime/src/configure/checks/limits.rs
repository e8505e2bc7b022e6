//! What can be wrong with sizes and times.

use std::time::Duration;

use crate::model::{LONGEST_RETENTION, SHORTEST_RETENTION, Settings, in_words, out_of_range};

/// How many connections the runtime needs besides one per worker: start-up and maintenance.
const MAINTENANCE_CONNECTIONS: usize = 1;

/// And in stored mode: one stores, one leases.
const STORED_CONNECTIONS: usize = 2;

pub(super) fn times(settings: &Settings) -> Vec<String> {
    let (ms, minutes, hours) = (
        Duration::from_millis,
        Duration::from_mins,
        Duration::from_hours,
    );
    let in_memory = settings.longest_delay_in_memory;
    let problems = [
        out_of_range("claim_timeout", settings.claim_timeout, ms(1), minutes(10)),
        out_of_range("commit_timeout", settings.commit_timeout, ms(10), hours(1)),
        out_of_range(
            "keep_stored",
            settings.keep_stored,
            ms(0),
            LONGEST_RETENTION,
        ),
        out_of_range("grace", settings.grace, ms(0), hours(24)),
        out_of_range("poll_interval", settings.poll_interval, ms(10), hours(1)),
        out_of_range("lease", settings.lease, ms(1000), hours(7 * 24)),
        out_of_range("longest_delay_in_memory", in_memory, ms(1), hours(24)),
    ];
    problems.into_iter().flatten().collect()
}

/// Sizes that do not fit together.
pub(super) fn sizes(
    concurrency: usize,
    prefetch: usize,
    pool: usize,
    has_stored: bool,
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
    let (more, purpose) = if has_stored {
        (
            MAINTENANCE_CONNECTIONS + STORED_CONNECTIONS,
            "storing, leases and maintenance",
        )
    } else {
        (MAINTENANCE_CONNECTIONS, "maintenance")
    };
    let needed = concurrency.saturating_add(more);
    if pool < needed {
        problems.push(format!(
            "the pool has at most {pool} connections, but {concurrency} workers and {more} for \
             {purpose} need {needed}; raise `max_connections` or lower the concurrency"
        ));
    }
    problems
}

/// How long claims are kept must make sense by itself.
pub(super) fn retention(retention: Duration) -> Vec<String> {
    let given = in_words(retention);
    if retention < SHORTEST_RETENTION {
        return vec![format!(
            "retention({given}) is shorter than {}: messages would be forgotten while they are delivered again; the \
             default is 15 days, and `.without_purge()` keeps everything",
            in_words(SHORTEST_RETENTION)
        )];
    }
    if retention > LONGEST_RETENTION {
        return vec![format!(
            "retention({given}) is longer than {}; to keep everything use `.without_purge()`",
            in_words(LONGEST_RETENTION)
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
            for word in [word, "without_purge"] {
                assert!(found[0].contains(word), "{word}: {found:?}");
            }
        }
        assert!(retention(LONGEST_RETENTION).is_empty());
    }

    #[test]
    fn sizes_that_do_not_fit_are_named_with_both_values() {
        let found = sizes(8, 4, 5, false, Some(1), "SQLite").join("\n");
        for word in [
            "prefetch(4)",
            "concurrency(8)",
            "at most 5 connections",
            "need 9",
        ] {
            assert!(found.contains(word), "{word}: {found}");
        }
        assert!(sizes(4, 8, 5, false, None, "PostgreSQL").is_empty());
    }
}
