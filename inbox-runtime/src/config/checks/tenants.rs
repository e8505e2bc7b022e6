//! Checks the places of tenants, and that every handler that takes a tenant gets one.

use inbox_core::{Place, Source, broker_side_identifier};

use super::formats::syntax_problem;
use crate::config::values::Config;
use crate::db::InboxDatabase;
use crate::process::listens_to;
use crate::settings::Format;
use crate::wording::{list, place};

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    let overrides = config
        .formats
        .iter()
        .filter_map(|(_, format)| format.tenant.as_ref()?.as_ref());
    for part in overrides.chain(&config.tenant).flat_map(Place::flatten) {
        if let Some(problem) = syntax_problem(part).or_else(|| header_problem(part)) {
            problems.push(format!("the tenant cannot be in `{part}`: {problem}"));
        }
    }
    for (name, source) in config.all_sources() {
        for part in config.tenant_of(name).iter().flat_map(Place::flatten) {
            if let Some(problem) = source_problem(source, &config.format_of(name), part) {
                problems.push(format!(
                    "source `{name}`: the tenant cannot be in `{part}`: {problem}"
                ));
            }
        }
    }
    for candidate in config
        .handlers
        .iter()
        .filter(|it| it.requirements.needs_tenant())
    {
        let handler = place(&candidate.spec);
        let sources = config
            .source_names()
            .filter(|name| listens_to(&candidate.spec, name));
        let (with, without): (Vec<_>, Vec<_>) =
            sources.partition(|name| config.tenant_of(name).is_some());
        if config.tenant.is_none() && with.is_empty() {
            problems.push(format!(
                "{handler}: it needs a `Tenant`, but messages have none; add `.tenant(place)`"
            ));
        } else if !without.is_empty() {
            problems.push(format!(
                "{handler}: it needs a `Tenant`, but messages from {} have none; list other sources in `from`",
                list(without.into_iter())
            ));
        }
    }
}

fn header_problem(part: &Place) -> Option<String> {
    let Place::Header(name) = part else {
        return None;
    };
    broker_side_identifier(name).map(|why| format!("{why}; use a header that the producer sets"))
}

fn source_problem(source: Option<&dyn Source>, format: &Format, part: &Place) -> Option<String> {
    // The id rule does not record the places of the type and the key.
    let replaced =
        || "the format replaces that property; pass its place to `Format::tenant`".to_owned();
    match part {
        Place::TypeProperty if format.message_type.is_some() => Some(replaced()),
        Place::KeyProperty if format.key.is_some() => Some(replaced()),
        _ if format.has_transform() => None,
        _ => source?.tenant_problem(part),
    }
}
