//! What can be wrong with handlers.

use inbox_core::{
    ConsumerName, HandlerSpec, IdFrom, Isolation, OnDeadLetter, RetryDelays, broker_side_identifier,
};

use crate::settings::RetryPolicy;
use crate::wording::{list, place};

pub(super) fn handlers(
    specs: &[HandlerSpec],
    sources: &[&str],
    levels: &[Isolation],
    database: &str,
) -> Vec<String> {
    let mut problems = Vec::new();
    for spec in specs {
        let place = place(spec);
        if let Err(error) = ConsumerName::new(spec.consumer) {
            problems.push(format!("{place}: {error}"));
        }
        for from in spec.from {
            if !(sources.contains(from) || (sources.is_empty() && spec.is_stored())) {
                problems.push(format!(
                    "{place} listens to the source `{from}`, which does not exist; the sources are {}",
                    list(sources.iter().copied())
                ));
            }
        }
        if let IdFrom::Header(name) = spec.id
            && let Some(why) = broker_side_identifier(name)
        {
            problems.push(format!(
                "{place}: the header `{name}` cannot identify a message: {why}"
            ));
        }
        if spec.timeout.is_zero() {
            problems.push(format!(
                "{place}: a timeout of 0 ends every call; give it some time"
            ));
        }
        if spec.max_attempts == Some(0) {
            problems.push(format!(
                "{place}: max_attempts = 0 would try no message; give 1 or more"
            ));
        }
        problems.extend(without_effect(spec).map(|problem| format!("{place}: {problem}")));
        if !levels.contains(&spec.isolation) {
            problems.push(format!(
                "{place} asks for isolation {}, which {database} does not have; remove `isolation`",
                spec.isolation.as_sql().to_lowercase()
            ));
        }
    }
    for (position, one) in specs.iter().enumerate() {
        for other in specs.iter().skip(position + 1) {
            if one.consumer == other.consumer
                && meet(one.from, other.from)
                && meet(one.on, other.on)
            {
                problems.push(format!(
                    "two handlers of consumer `{}` take the same messages, and each message would reach only one \
                     of them: {} and {}; give one of them another consumer, or tell them apart with `on` or `from`",
                    one.consumer,
                    place(one),
                    place(other)
                ));
            }
        }
    }
    problems
}

/// Options that need another one. The attribute refuses the same; this is for a spec that is written by hand.
fn without_effect(spec: &HandlerSpec) -> impl Iterator<Item = &'static str> {
    let keeps_order = spec.is_stored() && spec.order_by.is_some();
    let on_dead_letter = (spec.on_dead_letter != OnDeadLetter::default() && !keeps_order).then_some(
        "`on_dead_letter` has no effect without `.mode(Mode::Stored)` and `.order_by(..)`; give both, or remove it",
    );
    let not_before = (spec.not_before.is_some() && !spec.is_stored()).then_some(
        "`not_before` has no effect on an inline handler; add `.mode(Mode::Stored)`, or remove it",
    );
    on_dead_letter.into_iter().chain(not_before)
}

/// Delays of a handler that make no sense by themselves, or with what the builder says where the handler does not.
pub(super) fn retries(specs: &[HandlerSpec], builders: &RetryPolicy) -> Vec<String> {
    let problem = |spec: &HandlerSpec| {
        let problem = retry_problem(spec.retry, builders)?;
        Some(format!("{}: {problem}", place(spec)))
    };
    specs.iter().filter_map(problem).collect()
}

fn retry_problem(own: RetryDelays, builders: &RetryPolicy) -> Option<String> {
    for (name, delay) in [("first", own.first), ("max_delay", own.max_delay)] {
        if let Some(delay) = delay.filter(|delay| delay.is_zero() || *delay > RetryPolicy::DAY) {
            return Some(format!(
                "a {name} retry delay of {delay:?}; it must be above zero and at most a day"
            ));
        }
    }
    let RetryPolicy {
        first, max_delay, ..
    } = builders.of_handler(own);
    if first <= max_delay {
        return None;
    }
    match (own.first, own.max_delay) {
        (Some(_), Some(_)) => Some(format!(
            "the first retry delay of {first:?} is above the maximum of {max_delay:?}; lower the one or raise the other"
        )),
        (Some(_), None) => Some(format!(
            "the first retry delay of {first:?} is above the builder's maximum of {max_delay:?}; give the handler a \
             `max_delay` too, or raise `max_delay(..)` of the builder's policy"
        )),
        (None, Some(_)) => Some(format!(
            "the maximum retry delay of {max_delay:?} is below the builder's first of {first:?}; give the handler a \
             `first` too, or lower `first_delay(..)` of the builder's policy"
        )),
        // Reported with the builder's policy.
        (None, None) => None,
    }
}

/// Whether two lists that mean "everything" when they are empty have something in common.
fn meet(one: &[&str], other: &[&str]) -> bool {
    one.is_empty() || other.is_empty() || one.iter().any(|name| other.contains(name))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use inbox_core::{Mode, NotBefore, OrderBy};

    use super::*;

    fn spec(consumer: &'static str) -> HandlerSpec {
        let mut spec = HandlerSpec::new(consumer, "app::handler");
        (spec.file, spec.line) = ("src/app.rs", 7);
        spec
    }

    fn problems_of(specs: &[HandlerSpec], names: &[&str]) -> Vec<String> {
        handlers(specs, names, &[Isolation::ReadCommitted], "SQLite")
    }

    #[test]
    fn overlapping_handlers_of_one_consumer_are_named() {
        let found = problems_of(&[spec("billing"), spec("billing").on(&["A"])], &["orders"]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].matches("src/app.rs:7").count() == 2, "{found:?}");
        assert!(
            problems_of(
                &[spec("billing").on(&["A"]), spec("billing").on(&["B"])],
                &["orders"]
            )
            .is_empty()
        );
        assert!(problems_of(&[spec("billing"), spec("stock")], &["orders"]).is_empty());
    }

    #[test]
    fn unknown_sources_levels_and_keys_are_named() {
        let bad = spec("billing")
            .from(&["oders"])
            .isolation(Isolation::Serializable)
            .id(IdFrom::Header("x-delivery-count"));
        let found = problems_of(&[bad], &["orders"]).join("\n");
        for word in ["`oders`", "`orders`", "serializable", "x-delivery-count"] {
            assert!(found.contains(word), "{word}: {found}");
        }
    }

    #[test]
    fn options_without_effect_are_named() {
        let due = spec("billing").not_before(NotBefore::Header("due"));
        let goes_on = spec("billing").on_dead_letter(OnDeadLetter::Continue);
        for (spec, named) in [
            (due, Some("not_before")),
            (due.mode(Mode::Stored), None),
            (goes_on.mode(Mode::Stored), Some("on_dead_letter")),
            (goes_on.order_by(OrderBy::Key), Some("on_dead_letter")),
            (goes_on.order_by(OrderBy::Key).mode(Mode::Stored), None),
        ] {
            let found = problems_of(&[spec], &["orders"]).concat();
            let option = found
                .split_once("` has no effect")
                .and_then(|(start, _)| start.rsplit('`').next());
            assert_eq!(option, named, "{found}");
        }
    }

    #[test]
    fn delays_that_do_not_fit_the_builders_are_named_with_both_values() {
        let (first, max_delay) = (Duration::from_secs(7), Duration::from_secs(9));
        let builders = RetryPolicy::default()
            .first_delay(first)
            .max_delay(max_delay);
        let found = |delays: RetryDelays| retries(&[spec("billing").retry(delays)], &builders);
        let seconds = Duration::from_secs;
        for fitting in [
            RetryDelays::new(),
            RetryDelays::new().first(seconds(9)),
            RetryDelays::new().max_delay(seconds(7)),
            RetryDelays::new().first(seconds(20)).max_delay(seconds(20)),
        ] {
            assert_eq!(found(fitting), [""; 0], "{fitting:?}");
        }
        for (delays, words) in [
            (
                RetryDelays::new().first(seconds(10)),
                ["10s", "builder's maximum of 9s"],
            ),
            (
                RetryDelays::new().max_delay(seconds(6)),
                ["6s", "builder's first of 7s"],
            ),
            (
                RetryDelays::new().first(seconds(3)).max_delay(seconds(2)),
                ["3s", "maximum of 2s"],
            ),
            (RetryDelays::new().first(seconds(0)), ["0ns", "first"]),
            (
                RetryDelays::new().max_delay(seconds(90_000)),
                ["90000s", "max_delay"],
            ),
        ] {
            let found = found(delays);
            assert!(
                found.len() == 1 && found[0].contains("src/app.rs:7"),
                "{found:?}"
            );
            assert!(
                words.iter().all(|word| found[0].contains(word)),
                "{found:?}"
            );
        }
        // Of a policy that contradicts itself, the builder speaks.
        let builders = builders.max_delay(seconds(1));
        assert_eq!(retries(&[spec("billing")], &builders), [""; 0]);
    }
}
