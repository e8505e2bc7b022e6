//! Checks times, sizes, and the settings that depend on the database.

use std::time::Duration;

use inbox_core::MessageId;

use crate::builder::values::Config;
use crate::db::InboxDatabase;
use crate::settings::{CircuitBreaker, Settings};
use crate::wording::{list, out_of_range};

/// Each call has a task, which exists even while it is idle.
const MAX_CALLS_IN_FLIGHT: usize = 10_000;

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    let settings = &config.settings;
    check_times(settings, problems);
    check_sizes(config, problems);
    check_pool(config, problems);
    check_rate_limits(config, problems);
    problems.extend(settings.retention.problems());
    problems.extend(settings.retry.problems());
    problems.extend(settings.breaker.iter().flat_map(CircuitBreaker::problems));
    problems.extend(config.durability().problem());
    if config.durability().has_standbys() && !Db::HAS_BARRIER {
        problems.push(format!(
            "standby durability requires PostgreSQL and does not work on {}; remove `.durability(..)`, and see \
             \"Durability\" in the guide for the server settings to use instead",
            Db::NAME
        ));
    }
    if config
        .namespace
        .as_ref()
        .is_some_and(|name| name.trim().is_empty())
    {
        problems.push(
            "the namespace is blank; pass the one that this installation has used so far, because another would change \
             its idempotency keys and outgoing ids. If it has never set one, remove `.namespace(..)`"
                .to_owned(),
        );
    }
    if settings.listen_notify && !Db::HAS_NOTIFY {
        problems.push(format!(
            "listen_notify() requires PostgreSQL and does not work on {}; remove it",
            Db::NAME
        ));
    }
    if settings.listen_notify && settings.behind_pooler {
        problems.push(
            "listen_notify() needs a dedicated server session, so it cannot be combined with \
             behind_transaction_pooler(); remove one of them"
                .to_owned(),
        );
    }
    if config.broker_name.as_deref().map(str::trim) == Some("") {
        problems.push(
            "`broker_name` is blank; pass a name, or remove it to use the address".to_owned(),
        );
    }
    if config.publishers.len() > 1 {
        problems.push(
            "`.relay(..)` was called more than once, but an outbox has one publisher; for several brokers, implement \
             a `Publisher` that routes by destination"
                .to_owned(),
        );
    }
}

fn check_times(settings: &Settings, problems: &mut Vec<String>) {
    let (ms, minutes) = (Duration::from_millis, Duration::from_mins);
    let (hour, day) = (minutes(60), minutes(24 * 60));
    for (name, value, min, max) in [
        ("claim_timeout", settings.claim_timeout, ms(1), minutes(10)),
        ("commit_timeout", settings.commit_timeout, ms(10), hour),
        ("shutdown_timeout", settings.shutdown_timeout, ms(0), day),
        ("poll_interval", settings.poll_interval, ms(10), hour),
        (
            "behind_threshold",
            settings.behind_threshold,
            ms(100),
            7 * day,
        ),
        ("lease", settings.lease, ms(1000), 7 * day),
    ] {
        problems.extend(out_of_range(name, value, min, max));
    }
    if let Some(value) = settings.report_interval {
        problems.extend(out_of_range("report_interval", value, ms(100), minutes(1)));
    }
}

fn check_sizes<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    for (name, size) in [
        ("concurrency", config.concurrency),
        ("prefetch", config.prefetch),
    ] {
        problems.extend(zero_problem(name, size));
    }
    for (name, source) in config.all_sources() {
        let problem = zero_problem("prefetch", source.prefetch);
        problems.extend(problem.map(|problem| format!("source `{name}`: {problem}")));
    }
    let (consumers, concurrency) = (config.consumers(), config.concurrency());
    if let Some(limit) = Db::MAX_CONCURRENCY.filter(|limit| concurrency > *limit) {
        problems.push(format!(
            "concurrency({concurrency}): {} writes one transaction at a time; set the concurrency to {limit}{}",
            Db::NAME, hint_for_steps(config)
        ));
    }
    for (name, calls) in &config.calls_in_flight {
        let call = format!("calls_in_flight({name:?}, {calls})");
        if !config
            .specs()
            .any(|spec| spec.consumer == name && spec.has_steps)
        {
            problems.push(format!(
                "{call} names no consumer with a handler that takes `Steps`; correct the name, or use \
                 `consumer_concurrency`"
            ));
        } else if !(1..=MAX_CALLS_IN_FLIGHT).contains(calls) {
            problems.push(format!(
                "{call} must be between 1 and {MAX_CALLS_IN_FLIGHT}"
            ));
        }
    }
    for (name, workers) in &config.consumer_concurrency {
        let call = format!("consumer_concurrency({name:?}, {workers})");
        if !consumers.contains(&name.as_str()) {
            let known = list(consumers.iter().copied());
            problems.push(format!(
                "{call} names an unknown consumer; the consumers are {known}"
            ));
        } else if !(1..=concurrency).contains(workers) {
            problems.push(format!(
                "{call} must be between 1 and the concurrency of {concurrency}"
            ));
        }
    }
}

fn check_rate_limits<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    let declared = &config.declared_rate_limits;
    for (name, rate) in &config.rate_limits {
        // The name is a key in a table, like an id.
        let problem = match MessageId::new(name) {
            Ok(_) if !declared.is_empty() && !declared.contains(name) => Some(format!(
                "is in the settings, but the builder declares only {}; correct the name, or declare it there too",
                list(declared.iter().map(String::as_str))
            )),
            Ok(_) => rate.problem(),
            Err(_) => Some(
                "needs a name of 1 to 255 bytes that is not blank and does not contain U+0000"
                    .to_owned(),
            ),
        };
        problems.extend(problem.map(|problem| format!("the rate limit {name:?} {problem}")));
    }
}

fn zero_problem(name: &str, size: Option<usize>) -> Option<String> {
    (size == Some(0)).then(|| format!("{name}(0) must be at least 1"))
}

/// The pool needs a connection for each worker and each background task.
fn check_pool<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    let tasks = config.background_tasks();
    let workers = if config.is_relay_only() {
        0
    } else {
        config.concurrency()
    };
    let pool = Db::pool_size(&config.pool);
    let needed = workers.saturating_add(tasks.len());
    if pool < needed {
        problems.push(format!(
            "the pool has at most {pool} connections, but the inbox needs {needed}: {workers} for workers and {} for \
             background tasks ({}); raise `max_connections` or lower the concurrency{}",
            tasks.len(),
            tasks.join(", "), hint_for_steps(config)
        ));
    }
}

fn hint_for_steps<Db: InboxDatabase>(config: &Config<Db>) -> &'static str {
    if config.specs().any(|spec| spec.has_steps) {
        "; for more concurrent steps, use `calls_in_flight`, which needs no connections"
    } else {
        ""
    }
}
