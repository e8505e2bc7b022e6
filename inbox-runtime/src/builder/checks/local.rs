//! Checks that only its own consumer reads a local source, and not by its own rules. The relay stores the messages, and
//! may be in another role.

use inbox_core::Place;
use inbox_core::outbox::CREATED_AT;

use crate::builder::values::Config;
use crate::db::InboxDatabase;
use crate::settings::SourceConfig;
use crate::wording::place;

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    for (name, source) in config.all_sources().filter(|(_, source)| source.is_local) {
        for (method, remedy) in source_methods(source) {
            let arguments = if method == "without_tenant" { "" } else { ".." };
            problems.push(format!(
                "source `{name}` is local, so its messages arrive as they were published; remove `.{method}({arguments})`, and \
                 {remedy}"
            ));
        }
        for spec in config
            .specs()
            .filter(|spec| spec.consumer != name && spec.from.contains(&name))
        {
            problems.push(format!(
                "{}: it has `from = {name:?}`, but a local source belongs to the consumer of the same name, because \
                 the destination of a local message is its one consumer. For the consumer `{consumer}`, name the \
                 source, `from` and the destination {consumer:?}. To reach two consumers, publish one message to each",
                place(&spec),
                consumer = spec.consumer,
            ));
        }
        for spec in config.specs().filter(|spec| source.reaches(name, spec)) {
            let is_other_order = spec.order_by.is_some_and(|by| *by != Place::KeyProperty);
            let is_other_time = spec.created_at.is_some_and(|from| !is_outbox_time(from));
            for (applies, option, remedy) in [
                (spec.id.is_some(), "id", "publish with `.id(..)`"),
                (
                    spec.not_before.is_some(),
                    "not_before",
                    "publish with `.delay(..)`",
                ),
                (
                    is_other_order,
                    "order_by",
                    "publish with `.key(..)` and use `order_by = \"key\"`",
                ),
                (
                    is_other_time,
                    "created_at",
                    "publish with `.created_at(..)` and use `created_at = \"header:created-at\"`",
                ),
            ] {
                if applies {
                    problems.push(format!(
                        "{}: its `{option}` cannot apply to the local source `{name}`, whose messages arrive as they \
                         were published; {remedy} instead, or list the handler's other sources in `from`",
                        place(&spec)
                    ));
                }
            }
        }
    }
}

/// Returns the methods that were called on a source and do not apply to a local one, each with its remedy.
fn source_methods(source: &SourceConfig) -> impl Iterator<Item = (&'static str, &'static str)> {
    let format = &source.format;
    let has_scope = matches!(source.scope, Some(Some(_)));
    [
        (source.id.is_some(), "id", "publish with `.id(..)`"),
        (
            has_scope,
            "id_scope",
            "publish with an `.id(..)` that no other source has",
        ),
        (
            matches!(source.tenant, Some(Some(_))),
            "tenant",
            "publish with `.tenant(..)`",
        ),
        (
            matches!(source.tenant, Some(None)),
            "without_tenant",
            "publish with `.tenant(..)` wherever there is no tenant to inherit",
        ),
        (
            format.message_type.is_some(),
            "message_type",
            "publish with `.message_type(..)`",
        ),
        (format.key.is_some(), "key", "publish with `.key(..)`"),
        (
            source.ignores_unknown_types,
            "ignore_unknown_types",
            "publish only the types that its consumer takes",
        ),
        (
            source.has_varying_retries(),
            "retries_vary",
            "publish the same payload for the same id",
        ),
        (
            format.has_transform(),
            "transform",
            "publish the message as its handlers need it",
        ),
    ]
    .into_iter()
    .filter_map(|(is_called, method, remedy)| is_called.then_some((method, remedy)))
}

fn is_outbox_time(place: &Place) -> bool {
    matches!(place, Place::Header(name) if name.eq_ignore_ascii_case(CREATED_AT))
}
