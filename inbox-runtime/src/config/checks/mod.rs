//! What is wrong with a configuration, as far as no server has to be asked. One sentence each, with the remedy.

mod handlers;
mod limits;
mod responses;
mod sources;

use inbox_core::HandlerSpec;

use self::sources::SourceFacts;
use super::values::Config;
use crate::db::InboxDatabase;
use crate::settings::PurgePolicy;
use crate::wording::{list, place};

pub(super) fn problems<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let settings = &config.settings;
    let specs: Vec<_> = config.specs().collect();
    let facts: Vec<_> = config
        .sources
        .iter()
        .map(|(name, source)| SourceFacts {
            name: name.clone(),
            id_sources: source.id_sources(),
            id_scope: config.scope_of(name, &**source),
            problems: source.problems(),
            reservations: source.reservations(),
        })
        .collect();
    let names: Vec<_> = facts.iter().map(|source| source.name.as_str()).collect();
    let concurrency = config.concurrency();
    [
        missing(config),
        handlers::handlers(&specs, &names, Db::ISOLATION_LEVELS, Db::NAME),
        state(config),
        responses::problems(config),
        unknown_sources(config, &names),
        limits::retention(settings.retention.processed),
        settings
            .retention
            .purge
            .iter()
            .flat_map(PurgePolicy::problems)
            .collect(),
        sources::sources(&facts, &specs),
        sources::reservations(&facts),
        sources::id_spaces(&specs, &facts, &config.shared_id_spaces),
        limits::sizes(
            concurrency,
            config.prefetch(),
            Db::MAX_CONCURRENCY,
            Db::NAME,
        ),
        limits::connections(
            Db::pool_size(&config.pool),
            if config.is_relay_only() {
                0
            } else {
                concurrency
            },
            specs.iter().any(|spec| spec.is_stored()),
            !config.publishers.is_empty(),
        ),
        consumer_concurrency(config),
        settings.retry.problems(),
        handlers::retries(&specs, &settings.retry),
        limits::times(settings),
        contradictions(config, &specs),
    ]
    .concat()
}

fn missing<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let mut problems = Vec::new();
    if config.is_relay_only() {
        return problems;
    }
    if config.handlers.is_empty() {
        problems.push("no handler is registered; add `.register(name::handler())`".to_owned());
    }
    problems
}

fn state<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let mut problems = Vec::new();
    for candidate in &config.handlers {
        for missing in candidate.requirements.missing(&config.state) {
            problems.push(format!(
                "{} needs `State<{}>`, which was not given; add `.state(value)`",
                place(&candidate.spec),
                missing.type_name()
            ));
        }
    }
    for repeated in &config.repeated_state {
        problems.push(format!(
            "`.state(..)` was given two values of type `{repeated}`; wrap one in a type of its own"
        ));
    }
    problems
}

fn consumer_concurrency<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let (consumers, all) = (config.consumers(), config.concurrency());
    let mut problems = Vec::new();
    for (name, workers) in &config.consumer_concurrency {
        let given = format!("consumer_concurrency({name:?}, {workers})");
        if !consumers.contains(&name.as_str()) {
            let known = list(consumers.iter().copied());
            problems.push(format!(
                "{given} names no consumer; the consumers are {known}"
            ));
        } else if !(1..=all).contains(workers) {
            problems.push(format!(
                "{given} must be between 1 and the concurrency of {all}"
            ));
        }
    }
    problems
}

fn unknown_sources<Db: InboxDatabase>(config: &Config<Db>, names: &[&str]) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, _) in &config.id_scopes {
        if !names.contains(&name.as_str()) {
            problems.push(format!(
                "id_scope names the source `{name}`, which does not exist"
            ));
        }
    }
    for (name, window) in &config.redelivery_windows {
        if !names.contains(&name.as_str()) {
            problems.push(format!(
                    "redelivery_window({name:?}, {window:?}) names the source `{name}`, which does not exist"
                ));
        }
    }
    problems
}

fn contradictions<Db: InboxDatabase>(config: &Config<Db>, specs: &[HandlerSpec]) -> Vec<String> {
    let mut problems = Vec::new();
    let prefetch = config.prefetch();
    for ignored in &config.ignored {
        let taken = specs
            .iter()
            .find(|spec| spec.on.contains(&ignored.as_str()));
        if let Some(spec) = taken {
            problems.push(format!(
                "the type `{ignored}` is ignored, but {} takes it",
                place(spec)
            ));
        }
    }
    if config.publishers.len() > 1 {
        problems.push(
            "`.relay(..)` was given more than once, and an outbox has one publisher; for several brokers, implement a \
             `Publisher` that chooses by the destination"
                .to_owned(),
        );
    }
    if config.messages_per_transaction == Some(0) {
        problems.push(
            "messages_per_transaction(0): no message would have a transaction; give 1 or more"
                .to_owned(),
        );
    }
    if config.settings.ack_after_flush && !Db::COMMITS_ASYNCHRONOUSLY {
        problems.push(format!(
                "ack_after_flush() is for PostgreSQL: {} has no commit that is flushed later; remove it",
                Db::NAME
            ));
    }
    if config.settings.ack_after_flush && config.settings.behind_pooler {
        problems.push(
                "ack_after_flush() needs the session that committed, which behind_transaction_pooler() cannot promise; \
                 remove one of them"
                    .to_owned(),
            );
    }
    if config.settings.listen_notify && !Db::HAS_NOTIFY {
        problems.push(format!(
            "listen_notify() is for PostgreSQL: {} has no notifications; remove it, and lower `poll_interval` if need be",
            Db::NAME
        ));
    }
    if config.settings.listen_notify && config.settings.behind_pooler {
        problems.push(
            "listen_notify() needs a session that stays, which behind_transaction_pooler() cannot promise; remove one \
             of them"
                .to_owned(),
        );
    }
    for spec in specs {
        if let Some(batch) = spec.batch.filter(|batch| batch.max > prefetch) {
            problems.push(format!(
                    "{} takes batches of up to {}, which prefetch({prefetch}) never fills; raise the one or lower \
                     the other",
                    place(spec),
                    batch.max
                ));
        }
    }
    problems.extend(
        config
            .settings
            .breaker
            .iter()
            .flat_map(|breaker| breaker.problems()),
    );
    problems
}
