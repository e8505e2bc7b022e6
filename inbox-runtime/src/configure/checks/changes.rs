//! What a deploy can change by mistake, so that messages would be applied twice or missed.

use std::collections::{BTreeMap, BTreeSet};

use inbox_core::HandlerSpec;

use crate::maintenance::history::{History, Version};
use crate::model::{Subscription, Taker, place};

/// Handlers that have worked with another consumer or id and never run with this one, unless they start `afresh`.
pub(super) fn identities(
    specs: &[HandlerSpec],
    history: &History,
    afresh: &BTreeSet<String>,
) -> Vec<String> {
    // One function may be registered for several consumers.
    let is_unchanged = |old: &Taker| {
        specs.iter().any(|new| {
            new.name == old.handler && new.consumer == old.consumer && new.id.to_string() == old.id
        })
    };
    let problem = |spec: &HandlerSpec| {
        let is_own = |old: &&Taker| old.handler == spec.name;
        let former = history.proven.iter().find(is_own)?;
        let have_run = history.versions.iter().flat_map(|version| &version.takers);
        if have_run.filter(is_own).any(is_unchanged) || afresh.contains(spec.consumer) {
            return None;
        }
        let (option, was, is) = match former.consumer == spec.consumer {
            true => ("id", &former.id, spec.id.to_string()),
            false => ("consumer", &former.consumer, spec.consumer.to_owned()),
        };
        Some(format!(
            "{} has processed messages with `{option} = {was:?}`, and now has {is:?}: every message would be new to it, \
             so one that comes again would be applied twice. Put {was:?} back; or, if the change is meant, stop the producers \
             until the old version has finished everything, and deploy once with `.start_afresh({:?})`. That is also the \
             remedy if it was a function of the same path in another service",
            place(spec),
            spec.consumer
        ))
    };
    specs.iter().filter_map(problem).collect()
}

/// Messages that a consumer has stopped taking, and that others would have acked, unless it is `unsubscribed`.
pub(super) fn subscriptions(
    now: &Version,
    history: &History,
    unsubscribed: &BTreeSet<String>,
) -> Vec<String> {
    // Another service may have a source of the same name, but not its consumers.
    let ours = readers(now);
    let is_ours = |old: &&Version| !readers(old).is_disjoint(&ours);
    let Some(last) = history.versions.iter().find(is_ours) else {
        return Vec::new();
    };
    // A name that never had a message may be wrong, and is free to be corrected.
    let has_worked = |old| history.proven.iter().any(|proven| vouches_for(proven, old));
    // That is for `identities` to judge.
    let has_another_consumer = |old: &Taker| {
        let (before, after) = (
            consumers_of(&old.handler, last),
            consumers_of(&old.handler, now),
        );
        !after.is_subset(&before) && !after.contains(&old.consumer)
    };
    let mut by_handler = BTreeMap::<_, BTreeSet<_>>::new();
    for old in &last.takers {
        if has_worked(old) && !has_another_consumer(old) && !unsubscribed.contains(&old.consumer) {
            let sources = last.sources.intersection(&now.sources);
            for lost in sources.flat_map(|source| missed(old, source, now)) {
                let its = by_handler.entry((&old.consumer, &old.handler));
                its.or_default().insert(lost.to_string());
            }
        }
    }
    let problems = by_handler.into_iter().map(|((consumer, handler), lost)| {
        format!(
            "the consumer `{consumer}` took every {} with `{handler}`, and no longer does: they are acked for the other \
             consumers, and it misses them. Register that handler, with the `on` and `from` that it had; or, if the change is \
             meant, deploy once with `.unsubscribe({consumer:?})`. If this is another service with a queue of its own, give its \
             source another name",
            Vec::from_iter(lost).join(" and every "),
        )
    });
    problems.collect()
}

/// Whether both take one type for one consumer. A `from` may have been added or removed in between.
fn vouches_for(proven: &Taker, later: &Taker) -> bool {
    let (was, is) = (&proven.subscription, &later.subscription);
    (&proven.consumer, &was.message_type) == (&later.consumer, &is.message_type)
        && is
            .source
            .as_deref()
            .is_none_or(|source| was.has_source(source))
}

/// Each source with each consumer that listens to it.
fn readers(version: &Version) -> BTreeSet<(&String, &String)> {
    let readers = version.takers.iter().flat_map(|taker| {
        let sources = version.sources.iter();
        let own = sources.filter(|source| taker.subscription.has_source(source));
        own.map(|source| (source, &taker.consumer))
    });
    readers.collect()
}

fn consumers_of<'v>(handler: &str, version: &'v Version) -> BTreeSet<&'v String> {
    let own = version.takers.iter().filter(|one| one.handler == handler);
    own.map(|one| &one.consumer).collect()
}

/// What `old` took from this source, and only other consumers take now.
fn missed(old: &Taker, source: &str, now: &Version) -> Vec<Subscription> {
    let missed_for = |other: &Taker| {
        // The type that both could take; none if both take all.
        let types = [old, other].map(|one| one.subscription.message_type.as_deref());
        let name = types[0].or(types[1]);
        let takes = |one: &Taker| one.subscription.takes(source, name);
        let mut own = now.takers.iter().filter(|new| new.consumer == old.consumer);
        (takes(old) && takes(other) && !own.any(takes)).then(|| Subscription {
            source: Some(source.to_owned()),
            message_type: name.map(str::to_owned),
        })
    };
    now.takers.iter().filter_map(missed_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOK: HandlerSpec = HandlerSpec::new("ledger", "book").on(&["Paid"]);
    const REFUND: HandlerSpec = HandlerSpec::new("ledger", "refund").on(&["Refunded"]);
    const COUNT: HandlerSpec = HandlerSpec::new("stats", "count");
    const RENAMED: HandlerSpec = HandlerSpec::new("ledger", "enter").on(&["Paid"]);

    /// What is said against `now`. Only `book` with `Paid`, and `count`, have had a message.
    fn refusal(last: &[HandlerSpec], now: &[HandlerSpec]) -> String {
        let version = |specs: &[HandlerSpec]| Version {
            sources: ["eu", "us"].map(str::to_owned).into(),
            takers: specs.iter().copied().flat_map(Taker::all_of).collect(),
        };
        let history = History {
            versions: vec![version(last)],
            proven: [BOOK, COUNT].into_iter().flat_map(Taker::all_of).collect(),
        };
        subscriptions(&version(now), &history, &BTreeSet::new()).concat()
    }

    #[test]
    fn what_only_others_take_now_is_named() {
        let paid = "`ledger` took every message of type `Paid` from `eu` and every message of type `Paid` from `us` with `book`";
        for (now, words) in [
            (&[COUNT][..], paid),
            (&[REFUND, COUNT], paid),
            (&[BOOK.on(&["Settled"]), COUNT], paid),
            (
                &[BOOK.from(&["eu"]), COUNT],
                "`ledger` took every message of type `Paid` from `us` with `book`",
            ),
            (
                &[BOOK],
                "`stats` took every message of type `Paid` from `eu` and",
            ),
        ] {
            let refusal = refusal(&[BOOK, REFUND, COUNT], now);
            assert!(refusal.contains(words), "{refusal}");
        }
    }

    #[test]
    fn no_new_name_of_a_function_or_from_or_second_consumer_hides_a_loss() {
        assert!(refusal(&[BOOK.from(&["eu"]), COUNT], &[COUNT]).contains("with `book`"));
        assert!(refusal(&[RENAMED, COUNT], &[COUNT]).contains("with `enter`"));
        let second = HandlerSpec::new("audit", "count");
        assert!(refusal(&[COUNT, second], &[second]).contains("`stats` took every message from"));
    }

    #[test]
    fn what_misses_nothing_is_accepted() {
        let other_service = HandlerSpec::new("mail", "send");
        for now in [
            &[RENAMED, COUNT][..],
            &[BOOK, COUNT],
            &[BOOK, COUNT.on(&["Paid"])],
            &[other_service],
        ] {
            assert_eq!(refusal(&[BOOK, REFUND, COUNT], now), "");
        }
        assert_eq!(
            refusal(&[BOOK, REFUND], &[REFUND]),
            "",
            "those are dead letters"
        );
    }

    #[test]
    fn a_wrong_type_beside_one_that_works_may_be_corrected() {
        let (wrong, right) = (
            BOOK.on(&["Paid", "Payback"]),
            BOOK.on(&["Paid", "Refunded"]),
        );
        assert_eq!(refusal(&[wrong, COUNT], &[right, COUNT]), "");
    }
}
