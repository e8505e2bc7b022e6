//! What can be wrong with sources and their ids.

use std::collections::{BTreeMap, BTreeSet};

use inbox_core::{HandlerSpec, IdFrom, IdSource, Reservation, broker_side_identifier};

use crate::process::listens_to;
use crate::wording::list;

/// A source as the checks see it.
#[derive(Debug)]
pub(super) struct SourceFacts {
    pub(super) name: String,
    pub(super) id_sources: Vec<IdSource>,
    pub(super) id_scope: Option<String>,
    pub(super) problems: Vec<String>,
    pub(super) reservations: Vec<Reservation>,
}

pub(super) fn sources(sources: &[SourceFacts], specs: &[HandlerSpec]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut seen = BTreeSet::new();
    for source in sources {
        let name = &source.name;
        if name.trim().is_empty() {
            problems.push("a source has an empty name".to_owned());
        }
        if name.contains(char::is_control) {
            problems.push(format!(
                "the source name {name:?} has a control character, which not every database can store with a dead \
                 letter"
            ));
        }
        if !seen.insert(name) {
            problems.push(format!("two sources are named `{name}`; names are stored with dead letters, so give each its own"));
        }
        problems.extend(
            source
                .problems
                .iter()
                .map(|problem| format!("source `{name}`: {problem}")),
        );
        problems.extend(id_places(name, &source.id_sources));
        if let Some(scope) = &source.id_scope
            && (scope.is_empty() || scope.contains('/') || scope.contains('\0') || scope.len() > 64)
        {
            problems.push(format!(
                "source `{name}`: the id scope {scope:?} must have 1 to 64 bytes and no `/`: it becomes the first part \
                 of every id"
            ));
        }
        let listened = specs.iter().any(|spec| listens_to(spec, name));
        if !listened && !specs.is_empty() {
            problems.push(format!(
                "no handler listens to the source `{name}`: every message of it would become a dead letter; register \
                 a handler for it or remove it"
            ));
        }
    }
    problems
}

/// What two sources use although only one may.
pub(super) fn reservations(sources: &[SourceFacts]) -> Vec<String> {
    let mut problems = Vec::new();
    for (index, source) in sources.iter().enumerate() {
        for reservation in &source.reservations {
            let mut earlier = sources[..index].iter();
            if let Some(first) = earlier.find(|other| other.reservations.contains(reservation)) {
                problems.push(format!(
                    "the sources `{}` and `{}` share {reservation}",
                    first.name, source.name
                ));
            }
        }
    }
    problems
}

/// What is wrong with the places in which a source looks for a message's id, whatever its adapter is.
fn id_places(source: &str, places: &[IdSource]) -> Vec<String> {
    if places.is_empty() {
        return vec![format!(
            "source `{source}` looks for the message id nowhere: name at least one place in `id_from`"
        )];
    }
    places
        .iter()
        .filter_map(|place| match place {
            IdSource::Header(name) if name.is_empty() => Some(format!(
                "source `{source}` looks for the message id in a header without a name: name it in `id_header`"
            )),
            IdSource::Header(name) => broker_side_identifier(name).map(|why| {
                format!(
                    "source `{source}` looks for the message id in the header `{name}`, but {why}: take a header that \
                     the producer sets once per message and repeats on every retry"
                )
            }),
            _ => None,
        })
        .collect()
}

/// A consumer that is fed by two sources must know whether one id means one message in both.
pub(super) fn id_spaces(
    specs: &[HandlerSpec],
    sources: &[SourceFacts],
    shared: &[BTreeSet<String>],
) -> Vec<String> {
    let mut problems = Vec::new();
    let mut fed: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for spec in specs.iter().filter(|spec| spec.id != IdFrom::CloudEvents) {
        let of = sources
            .iter()
            .filter(|source| listens_to(spec, &source.name));
        fed.entry(spec.consumer)
            .or_default()
            .extend(of.map(|source| source.name.as_str()));
    }
    for names in shared {
        for name in names
            .iter()
            .filter(|name| !sources.iter().any(|source| source.name == **name))
        {
            problems.push(format!(
                "shared_id_space names the source `{name}`, which does not exist"
            ));
        }
    }
    let mut consumers_of: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (consumer, fed_by) in fed {
        consumers_of.entry(fed_by).or_default().push(consumer);
    }
    for (fed_by, consumers) in consumers_of {
        let all_scoped = fed_by.iter().all(|name| {
            sources
                .iter()
                .any(|source| source.name == *name && source.id_scope.is_some())
        });
        let all_shared = shared
            .iter()
            .any(|names| fed_by.iter().all(|name| names.contains(*name)));
        if let [first, _, ..] = Vec::from_iter(&fed_by)[..]
            && !all_scoped
            && !all_shared
        {
            problems.push(format!(
                "the messages of several sources ({}) all go to {}: give each handler its source, as in \
                 `from = {first:?}`. If one is meant to take them all, say whether an id means the same message in each \
                 (`.shared_id_space({:?})`) or not (`.id_scope(source, scope)` for each)",
                list(fed_by.iter().copied()),
                list(consumers.into_iter()),
                Vec::from_iter(&fed_by),
            ));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(consumer: &'static str) -> HandlerSpec {
        HandlerSpec::new(consumer, "app::handler")
    }

    fn source(name: &str) -> SourceFacts {
        SourceFacts {
            name: name.to_owned(),
            id_sources: vec![IdSource::Property],
            id_scope: None,
            problems: vec![],
            reservations: vec![],
        }
    }

    #[test]
    fn places_without_a_producers_id_are_named() {
        let header = |name: &str| vec![IdSource::Header(name.to_owned())];
        for (places, word) in [
            (vec![], "id_from"),
            (header(""), "id_header"),
            (header("x-death"), "`x-death`"),
        ] {
            let facts = SourceFacts {
                id_sources: places,
                ..source("orders")
            };
            let found = sources(&[facts], &[spec("billing")]);
            assert!(found.len() == 1 && found[0].contains(word), "{found:?}");
        }
        assert!(sources(&[source("orders")], &[spec("billing")]).is_empty());
    }

    #[test]
    fn two_sources_of_one_consumer_need_a_word_about_their_ids() {
        let two = [source("eu"), source("us")];
        let one = [spec("billing")];
        let found = id_spaces(&[spec("billing"), spec("stock")], &two, &[]);
        let says = |words| found.len() == 1 && found[0].contains(words);
        assert!(
            says("`billing`, `stock`") && says(r#"`from = "eu"`"#),
            "{found:?}"
        );
        let shared = [BTreeSet::from(["eu".to_owned(), "us".to_owned()])];
        assert!(id_spaces(&one, &two, &shared).is_empty());
        let scoped = ["eu", "us"].map(|name| SourceFacts {
            id_scope: Some(name.to_owned()),
            ..source(name)
        });
        assert!(id_spaces(&one, &scoped, &[]).is_empty());
        assert!(id_spaces(&[spec("billing").from(&["eu"])], &two, &[]).is_empty());
        assert!(id_spaces(&[spec("billing").id(IdFrom::CloudEvents)], &two, &[]).is_empty());
    }
}
