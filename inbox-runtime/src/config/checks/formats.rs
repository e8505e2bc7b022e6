//! Checks a source's format, and the places from which it reads ids.

use inbox_core::{Peer, Place, Source, broker_side_identifier};

use crate::config::values::Config;
use crate::db::InboxDatabase;
use crate::settings::Format;

pub(super) fn problems<Db: InboxDatabase>(
    config: &Config<Db>,
    name: &str,
    source: Option<&dyn Source>,
) -> Vec<String> {
    let format = config.format_of(name);
    let is_unknown = source.is_none()
        && !config.sources.is_empty()
        && !config.specs().any(|spec| spec.from.contains(&name));
    let is_repeated = config.formats.iter().filter(|(of, _)| of == name).count() > 1;
    let has_client = source.is_some_and(|source| source.capabilities().peer == Peer::Client);
    let mut problems = Vec::new();
    for (applies, problem) in [
        (
            is_unknown,
            "it has a format but does not exist; correct the name, or list it in a handler's `from`",
        ),
        (is_repeated, "it has several formats; combine them into one"),
        (
            format.transforms.len() > 1,
            "its format has several transforms; combine them into one",
        ),
        (
            format.timeout.is_zero(),
            "its format has a `timeout` of zero; raise it",
        ),
        (
            has_client && (format.id.is_some() || format.has_transform()),
            "a format's `id` or `transform` could give one caller another caller's response; remove it",
        ),
    ] {
        problems.extend(applies.then(|| problem.to_owned()));
    }
    let id = format.id_places(source);
    // Whether a transform has set the id cannot be told from its result, and a wrong guess would double effects.
    if format.has_transform() && format.id.is_none() && !has_client {
        problems.push(format!(
   "a format with a transform must say where the id is; add `.id([Place::IdProperty])` if the transform sets \
             it, or pass the source's own places to `.id(..)`: {id:?}"
 ));
    }
    for (method, places) in [
        ("id", Some(&id)),
        ("message_type", format.message_type.as_ref()),
        ("key", format.key.as_ref()),
    ] {
        if places.is_some_and(Vec::is_empty) {
            problems.push(format!("`Format::{method}` needs at least one place"));
        }
        let parts = places.into_iter().flatten().flat_map(Place::flatten);
        problems.extend(parts.filter_map(syntax_problem));
    }
    for place in &id {
        if matches!(place, Place::TypeProperty | Place::CorrelationIdProperty) {
            problems.push(format!(
                "the property `{place}` cannot identify a message: it is not unique; add to it with `Place::parts`"
            ));
        }
        problems.extend(
            place
                .flatten()
                .into_iter()
                .filter_map(|part| id_problem(&format, part)),
        );
    }
    if let Some(source) = source {
        let others = [format.message_type, format.key]
            .map(Option::unwrap_or_default)
            .concat();
        problems.extend(source.place_problems(&format.id.unwrap_or_default(), &others));
    }
    problems
}

pub(super) fn syntax_problem(place: &Place) -> Option<String> {
    match place {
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

fn id_problem(format: &Format, part: &Place) -> Option<String> {
    // The id rule does not record the places of the type and the key, so the id must not depend on them.
    let replaced = |_| {
        format!(
            "the id includes the property `{part}`, which the format replaces; name the same place in the id"
        )
    };
    match part {
        Place::Header(name) => broker_side_identifier(name).map(|reason| {
            format!(
                "the header `{name}` cannot identify a message: {reason}; use a header that the producer sets once \
                 per message and repeats on every retry"
            )
        }),
        Place::TypeProperty => format.message_type.as_ref().map(replaced),
        Place::KeyProperty => format.key.as_ref().map(replaced),
        _ => None,
    }
}
