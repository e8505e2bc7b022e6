//! Checks the transform of a source, and the places from which it and its handlers read values.

use std::collections::BTreeSet;
use std::slice::from_ref;

use inbox_core::__internal::HandlerSpec;
use inbox_core::Place;
use inbox_core::adapter::Purpose;
use indexmap::IndexMap;

use super::no_identity;
use crate::builder::values::Config;
use crate::db::InboxDatabase;
use crate::settings::SourceConfig;
use crate::wording::{list, place};

pub(super) fn problems<Db: InboxDatabase>(
    config: &Config<Db>,
    source: &SourceConfig,
) -> Vec<String> {
    // `local.rs` rejects all of these.
    if source.is_local {
        return Vec::new();
    }
    let (mut problems, id) = (transform_problems(source), source.id_places());
    for (purpose, places) in [
        (Purpose::Id, Some(&id[..])),
        (Purpose::Tenant, config.tenant_of(source).map(from_ref)),
        (Purpose::Type, source.format.message_type.as_deref()),
        (Purpose::Key, source.format.key.as_deref()),
    ] {
        if let Some(places) = places {
            problems.extend(place_problems(source, purpose, places));
        }
    }
    problems
}

/// Checks a handler's own places against each of its sources. A problem that several of them share is reported once.
pub(super) fn handler_problems<Db: InboxDatabase>(
    config: &Config<Db>,
    spec: &HandlerSpec,
) -> Vec<String> {
    let mut sources_of = IndexMap::<_, BTreeSet<_>>::new();
    for (name, source) in config
        .all_sources()
        .filter(|(name, source)| source.reaches(name, spec))
    {
        for (purpose, option) in [
            (Purpose::Id, spec.id),
            (Purpose::CreatedAt, spec.created_at),
        ] {
            let Some(option) = option else { continue };
            for problem in place_problems(source, purpose, from_ref(option)) {
                sources_of.entry(problem).or_default().insert(name);
            }
        }
    }
    sources_of
        .into_iter()
        .map(|(problem, names)| {
            format!(
                "source {}: {}: {problem}",
                list(names.into_iter()),
                place(spec)
            )
        })
        .collect()
}

fn transform_problems(source: &SourceConfig) -> Vec<String> {
    let format = &source.format;
    let mut problems = Vec::new();
    for (applies, problem) in [
        (
            format.transforms.len() > 1,
            "it has several transforms; combine them into one",
        ),
        (
            format.timeout.is_zero(),
            "its `transform_timeout` is zero; raise it",
        ),
    ] {
        problems.extend(applies.then(|| problem.to_owned()));
    }
    // Whether a transform has set the id cannot be told from its result, and a wrong guess would double effects.
    if format.has_transform() && source.id.is_none() {
        problems.push(format!(
            "a source with a transform must say where the id is; add `.id(\"property\")` if the transform sets \
             it, or pass the source's own places to `.id(..)`: {:?}",
            Vec::from_iter(source.id_places().iter().map(Place::to_string))
        ));
    }
    problems
}

/// Checks the places of one value. The adapter is asked only about places that would be valid for some source.
fn place_problems(source: &SourceConfig, purpose: Purpose, places: &[Place]) -> Vec<String> {
    if places.is_empty() {
        return vec![format!("the {purpose} needs at least one place")];
    }
    let mut problems = Vec::new();
    for place in places {
        if purpose == Purpose::Id
            && matches!(place, Place::TypeProperty | Place::CorrelationIdProperty)
        {
            problems.push(format!(
                "the property `{place}` cannot identify a message: it is not unique; add to it, as in \
                 `\"({place}|payload:/id)\"`"
            ));
        }
        for part in place.flatten() {
            if let Some(why) =
                syntax_problem(part).or_else(|| part_problem(source, purpose, part, part != place))
            {
                problems.push(format!("the {purpose} cannot be in `{part}`: {why}"));
            }
        }
    }
    if problems.is_empty()
        && let Some(broker) = &source.broker
        && let Some(why) = broker.place_problem(purpose, places, source.format.has_transform())
    {
        let names = Vec::from_iter(places.iter().map(Place::to_string));
        let names = list(names.iter().map(String::as_str));
        problems.push(format!("the {purpose} cannot be in {names}: {why}"));
    }
    problems
}

fn syntax_problem(place: &Place) -> Option<String> {
    match place {
        Place::Invalid(text) if text == "message_id" => Some(
            "in the attribute, that stands for the source's own places; remove `.id(..)` to use those, or write \
             \"property\" for the broker's message id property"
                .to_owned(),
        ),
        Place::Invalid(_) => Some(
            "that is not a place; write \"header:NAME\", \"payload:/json/pointer\", \"(first|second)\", or another \
             form from the documentation of `Place`"
                .to_owned(),
        ),
        Place::Header(name) if name.is_empty() => {
            Some("`Place::header` needs the name of a header".to_owned())
        }
        Place::Parts(parts) if parts.len() < 2 => Some(format!(
            "`Place::parts` needs at least two places, but has `{place}`"
        )),
        Place::Payload(pointer) | Place::Variant(pointer)
            if !pointer.is_empty() && !pointer.starts_with('/') =>
        {
            Some(format!(
                "{pointer:?} is not a JSON pointer; start it with `/`"
            ))
        }
        _ => None,
    }
}

fn part_problem(
    source: &SourceConfig,
    purpose: Purpose,
    part: &Place,
    is_combined: bool,
) -> Option<String> {
    // The id rule does not record the places of the type and the key, so the identity must not depend on them.
    let replaced =
        |_| "the source replaces that property; name the place that it is read from".to_owned();
    match part {
        Place::CloudEventTime | Place::TimeInId if purpose != Purpose::CreatedAt => Some(format!(
            "`Place::{part:?}` is only for `created_at`; choose another place"
        )),
        Place::BrokerId if purpose != Purpose::Id => {
            Some("that is only for the id; choose another place".to_owned())
        }
        Place::BrokerId if !source.has_broker_ids() => Some(
            "this source gives a message no identity that survives a redelivery; have the producer send an id, or \
             combine fields that are unique together, as in `\"(payload:/order|payload:/version)\"`"
                .to_owned(),
        ),
        _ if !purpose.is_identity() => None,
        Place::PayloadHash if source.has_varying_retries() => Some(
            "the source's retries vary, so each of them would be a new message; use the producer's id instead"
                .to_owned(),
        ),
        Place::Header(name) => {
            let reason = match purpose {
                Purpose::CreatedAt => no_identity::why_no_time(name),
                _ => no_identity::why(name, is_combined),
            }?;
            Some(format!(
                "{reason}; replace `{name}` with a header that the producer sets once per message and repeats on \
                 every retry"
            ))
        }
        Place::TypeProperty => source.format.message_type.as_ref().map(replaced),
        Place::KeyProperty => source.format.key.as_ref().map(replaced),
        _ => None,
    }
}
