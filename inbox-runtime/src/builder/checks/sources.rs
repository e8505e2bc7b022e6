//! Checks the sources, their message ids, and the handlers that listen to them.

use std::collections::{BTreeMap, BTreeSet};

use inbox_core::Place;
use inbox_core::adapter::Capabilities;
use indexmap::IndexMap;

use super::places;
use crate::builder::values::{Config, identifies_for};
use crate::db::InboxDatabase;
use crate::settings::{SourceConfig, scope_call};
use crate::wording::list;

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    for (index, (name, source)) in config.all_sources().enumerate() {
        if name.trim().is_empty() || name.contains(char::is_control) {
            problems.push(format!(
                "the source name {name:?} is blank or has a control character; choose another name"
            ));
        }
        let mut found = places::problems(config, source);
        found.extend(scope_problem(source.scope(name)));
        if let Some(broker) = &source.broker {
            found.extend(broker.problems());
            found.extend(unknown_types_problem(source, &broker.capabilities()));
            problems.extend(listener_problem(config, name, source));
        }
        for problem in found {
            problems.push(format!("source `{name}`: {problem}"));
        }
        for (other, earlier) in config.all_sources().take(index) {
            if other == name {
                problems.push(format!(
                    "two sources are named `{name}`; rename one of them"
                ));
            }
            let (Some(broker), Some(earlier)) = (&source.broker, &earlier.broker) else {
                continue;
            };
            for reservation in broker.reservations() {
                if earlier.reservations().contains(&reservation) {
                    problems.push(format!(
                        "the sources `{other}` and `{name}` share {reservation}"
                    ));
                }
            }
        }
    }
    for spec in config.specs() {
        problems.extend(places::handler_problems(config, &spec));
    }
    let shared = config.shared_id_spaces.iter().flatten();
    let shared = shared.map(|name| ("shared_id_space", name));
    let windows = config.redelivery_windows.keys();
    let windows = windows.map(|name| ("redelivery_window", name));
    for (method, name) in shared.chain(windows) {
        if !config.has_source(name) {
            problems.push(format!(
                "{method} names the source `{name}`, which does not exist"
            ));
        }
    }
    let spaces = config.shared_id_spaces.iter();
    problems.extend(spaces.filter_map(|space| shared_space_problem(config, space)));
    check_id_spaces(config, problems);
}

/// Equal ids identify the same message only if they get the same scope.
fn shared_space_problem<Db: InboxDatabase>(
    config: &Config<Db>,
    space: &BTreeSet<String>,
) -> Option<String> {
    let members = config
        .all_sources()
        .filter(|(name, _)| space.contains(*name));
    let by_scope = BTreeMap::from_iter(members.map(|(name, source)| (source.scope(name), name)));
    let choices = by_scope
        .iter()
        .rev()
        .map(|(scope, name)| format!("{} keeps the ids of `{name}`", scope_call(*scope)));
    (by_scope.len() > 1).then(|| {
        format!(
            "the sources {} share an id space but differ in their scope, so a message from both would be applied \
             twice; give each `SourceConfig` the scope of the source that has already run: {}",
            list(space.iter().map(String::as_str)),
            Vec::from_iter(choices).join(", and "),
        )
})
}

/// A source may drop a message only for the type that its producer gave it.
fn unknown_types_problem(source: &SourceConfig, capabilities: &Capabilities) -> Option<String> {
    let is_type_guessed = capabilities.has_fallback_type && source.format.message_type.is_none();
    (source.ignores_unknown_types && is_type_guessed).then(|| {
        "a message without a type gets its key or subject as one, so `ignore_unknown_types` would drop it; say where \
         the type is with `.message_type(..)`, such as \"header:type\", which also reads CloudEvents, or \"key\""
            .to_owned()
    })
}

fn scope_problem(scope: Option<&str>) -> Option<String> {
    let scope = scope.filter(|it| it.is_empty() || it.contains(['/', '\0']) || it.len() > 64)?;
    Some(format!(
        "the id scope {scope:?} must be 1 to 64 bytes long and cannot contain `/`, because it prefixes every id"
    ))
}

/// Every source needs a handler.
fn listener_problem<Db: InboxDatabase>(
    config: &Config<Db>,
    name: &str,
    source: &SourceConfig,
) -> Option<String> {
    let has_listener = config.specs().any(|spec| source.reaches(name, &spec));
    (!has_listener && !config.handlers.is_empty()).then(|| {
        format!(
            "no handler listens to the source `{name}`, so all of its messages would be dead-lettered; register a \
             handler for it or remove it"
        )
    })
}

/// A consumer with several sources must know whether an id means the same message in all of them.
fn check_id_spaces<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    let mut scopes_of = BTreeMap::<_, BTreeMap<_, _>>::new();
    // The id of a CloudEvent includes its producer.
    for spec in config
        .specs()
        .filter(|spec| spec.id != Some(&Place::CloudEventId))
    {
        let sources = config.all_sources();
        let sources = sources.filter(|(name, source)| identifies_for(&spec, name, source));
        let scopes = sources.map(|(name, source)| (name, source.scope(name)));
        scopes_of.entry(spec.consumer).or_default().extend(scopes);
    }
    // Groups the consumers by the names and scopes of their sources, to report each combination once.
    let mut groups: IndexMap<_, Vec<_>> = IndexMap::new();
    for (consumer, scopes) in scopes_of {
        groups.entry(scopes).or_default().push(consumer);
    }
    for (scopes, consumers) in groups {
        let names = Vec::from_iter(scopes.keys().copied());
        let (scoped, unscoped): (Vec<&str>, Vec<&str>) = names
            .iter()
            .partition(|name| matches!(scopes.get(**name), Some(Some(_))));
        let spaces = || config.shared_id_spaces.iter();
        // A source that is added with a scope leaves the ids of the others alone. A default scope declares nothing.
        // If it shares a space with an unscoped source, that is already reported.
        let is_scope_declared = |name: &&str| {
            let mut sources = config.all_sources();
            sources.any(|(of, source)| source.scope.is_some() && source.scope(of) == scopes[name])
                || spaces().any(|space| {
                    space.contains(*name) && unscoped.iter().any(|other| space.contains(*other))
                })
        };
        let is_one_space = unscoped.len() == 1
            || spaces().any(|space| unscoped.iter().all(|name| space.contains(*name)));
        let is_declared =
            unscoped.is_empty() || (is_one_space && scoped.iter().all(is_scope_declared));
        if let [first, _, ..] = names[..]
            && !is_declared
        {
            problems.push(format!(
                "the messages of several sources ({}) all go to {}, so their ids could be confused. Which is true?\n  \
                 A handler is meant for only one of them: name it, as in `from = {first:?}`\n  \
                 Equal ids mean the same message: call `.shared_id_space({names:?})`\n  \
                 The ids are unrelated: call `SourceConfig::id_scope` on each source, except a local one, or one that \
                 has already run without a scope",
                list(names.iter().copied()),
                list(consumers.into_iter()),
            ));
        }
    }
}
