//! Checks the handlers, their options and their state.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::__internal::{ConsumerName, HandlerSpec};
use inbox_core::Place;
use inbox_core::handler::RetryDelays;

use crate::builder::values::{Candidate, Config};
use crate::db::InboxDatabase;
use crate::wording::{format_duration, list, place};

// The attribute has the same limits.
const MAX_TIMEOUT: Duration = Duration::from_hours(12);
const MAX_ATTEMPTS: u32 = 1000;
const MAX_SHARED: usize = 10_000;

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    if config.handlers.is_empty() && !config.is_relay_only() {
        problems.push("no handler is registered; add `.register(name::handler())`".to_owned());
    }
    for (index, candidate) in config.handlers.iter().enumerate() {
        let (spec, handler) = (&candidate.spec, place(&candidate.spec));
        for problem in handler_problems(config, candidate) {
            problems.push(format!("{handler}: {problem}"));
        }
        for earlier in config.specs().take(index) {
            if earlier.consumer == spec.consumer
                && earlier.created_at.is_some() != spec.created_at.is_some()
            {
                problems.push(format!(
                    "only one of {} and {handler} has `created_at`, but they share the claims of consumer `{}`; add it \
                     to both, or remove it",
                    place(&earlier),
                    spec.consumer,
                ));
            }
            if overlap(&earlier, spec) {
                problems.push(format!(
                    "two handlers of consumer `{}` match the same messages, but only one of them could process each: \
                     {} and {handler}; give each its own message types with `on`, as in `on = \"OrderPlaced\"`, or its \
                     own sources with `from`. Under different consumers, both would run for every message",
                    spec.consumer,
                    place(&earlier),
                ));
            }
        }
    }
    if config.settings.retention.partitions.is_some()
        && !config.handlers.is_empty()
        && config.specs().all(|spec| spec.created_at.is_none())
    {
        problems.push(
            "`Retention::partitioned` needs a creation time; add `created_at` to a handler"
                .to_owned(),
        );
    }
    if !config.is_breaker_chosen
        && let Some(hooked) = config
            .handlers
            .iter()
            .find(|it| it.hooks.dead_letter.is_some())
    {
        problems.push(format!(
            "{} has a dead-letter hook, which a bad deploy could run for every message, and which a replay does not \
             undo; add `.circuit_breaker(CircuitBreaker::default())` to stop after repeated failures, or \
             `.circuit_breaker(None)` to keep going",
            place(&hooked.spec)
        ));
    }
    let consumers = config.consumers();
    for (name, _) in &config.consumer_settings {
        if !consumers.contains(&name.as_str()) {
            problems.push(format!(
                "the setting `consumers.{name}` names an unknown consumer; the consumers are {}",
                list(consumers.iter().copied())
            ));
        }
    }
    for repeated in &config.repeated_state {
        problems.push(format!(
            "`.state(..)` was given two values of type `{repeated}`; wrap one of them in a newtype"
        ));
    }
}

fn handler_problems<Db: InboxDatabase>(
    config: &Config<Db>,
    candidate: &Candidate<Db>,
) -> Vec<String> {
    let spec = &candidate.spec;
    let mut problems = Vec::new();
    if let Err(error) = ConsumerName::new(spec.consumer) {
        problems.push(error.to_string());
    }
    for missing in candidate.requirements.missing(&config.state) {
        let given = config.state.type_names();
        let remedy = match given.is_empty() {
            true => "add `.state(value)`".to_owned(),
            false => format!(
                "`.state(..)` was given {}, so take exactly such a type, or add another `.state(value)`",
                list(given.into_iter())
            ),
        };
        problems.push(format!(
            "it needs `State<{}>`, which was not provided; {remedy}",
            missing.type_name()
        ));
    }
    if spec.is_stored() && config.source_names().next().is_none() {
        problems.push(
            "it is stored, but the inbox has no source; to run the messages that other processes store, add \
             `.source(name, SourceConfig::without_broker())` for each of their sources"
                .to_owned(),
        );
    }
    // The attribute makes the same checks, but it does not see the values of constants.
    for name in spec.on {
        if name.is_empty() || name.trim() != *name || name.contains('*') {
            problems.push(format!(
                "its `on` has {name:?}; list at least one whole message type, without `*` or surrounding white space"
            ));
        }
    }
    for from in spec.from {
        if !config.has_source(from) {
            problems.push(format!(
                "it listens to the source `{from}`, which does not exist; the sources are {}",
                list(config.source_names())
            ));
        }
    }
    if [spec.order_by, spec.not_before].contains(&Some(&Place::TimeInId)) {
        problems
            .push("`Place::TimeInId` is only for `created_at`; choose another place".to_owned());
    }
    if spec.timeout.is_zero() || spec.timeout > MAX_TIMEOUT {
        problems.push(format!(
            "`timeout` must be above zero and at most {}, but is {}",
            format_duration(MAX_TIMEOUT),
            format_duration(spec.timeout)
        ));
    }
    if let Some(attempts) = spec.max_attempts
        && !(1..=MAX_ATTEMPTS).contains(&attempts)
    {
        problems.push(format!(
            "`max_attempts` must be at least 1 and at most {MAX_ATTEMPTS}, but is {attempts}"
        ));
    }
    problems.extend(sharing_problem(spec));
    if spec.not_before.is_some() && !spec.is_stored() {
        problems.push("`not_before` requires `mode = \"stored\"`".to_owned());
    }
    if spec.retry != RetryDelays::new()
        && let Some(problem) = config.settings.retry.of_handler(spec.retry).delay_problem()
    {
        problems.push(format!(
            "{problem}; a delay that its `retry(..)` omits comes from the builder's policy"
        ));
    }
    problems.extend(batch_problems(config, spec));
    if let Some(level) = spec.isolation
        && !Db::ISOLATION_LEVELS.contains(&level)
    {
        problems.push(format!(
            "{} does not support isolation {}; remove `isolation`",
            Db::NAME,
            level.as_sql().to_lowercase()
        ));
    }
    problems
}

/// A stored handler's batches come from the database, where only the builder's prefetch applies.
fn batch_problems<Db: InboxDatabase>(config: &Config<Db>, spec: &HandlerSpec) -> Vec<String> {
    let Some(max) = spec.batch.map(|batch| batch.max) else {
        return Vec::new();
    };
    let sources = config
        .all_sources()
        .filter(|(name, source)| source.reaches(name, spec));
    let prefetches = sources.map(|(name, source)| match source.prefetch {
        Some(own) if source.broker.is_some() && !spec.is_stored() => {
            (own, format!(" of the source `{name}`"))
        }
        _ => (config.prefetch([]), String::new()),
    });
    BTreeSet::from_iter(prefetches)
        .into_iter()
        .filter(|(prefetch, _)| *prefetch < max)
        .map(|(prefetch, owner)| {
            format!("prefetch({prefetch}){owner} cannot fill a batch of {max}; raise that prefetch or lower `max`")
        })
        .collect()
}

/// The attribute makes the same checks, but it does not see overrides or handwritten specs.
fn sharing_problem(spec: &HandlerSpec) -> Option<String> {
    let messages = spec.messages_per_transaction?;
    if spec.batch.is_some() || spec.has_steps {
        return Some(
            "`messages_per_transaction` cannot be combined with `batch(..)` or `Steps`; remove it"
                .to_owned(),
        );
    }
    (!(1..=MAX_SHARED).contains(&messages)).then(|| {
        format!("`messages_per_transaction` must be at least 1 and at most {MAX_SHARED}, but is {messages}")
    })
}

/// Returns `true` if two handlers would compete for the claim of some message.
fn overlap(one: &HandlerSpec, other: &HandlerSpec) -> bool {
    // An empty list matches everything.
    let intersect = |one: &[&str], other: &[&str]| {
        one.is_empty() || other.is_empty() || one.iter().any(|name| other.contains(name))
    };
    one.consumer == other.consumer && intersect(one.from, other.from) && intersect(one.on, other.on)
}
