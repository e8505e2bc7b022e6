//! What a deploy can change by mistake, so that messages would be applied twice or missed.

use std::collections::BTreeSet;

use inbox_core::HandlerSpec;

use crate::model::{list, place};
use crate::operate::history::{HandlerIdentity, History, Routing, Taker};

/// Handlers that have only had another consumer or id, unless their consumer is meant to start `afresh`.
pub(super) fn identities(
    specs: &[HandlerSpec],
    history: &History,
    afresh: &BTreeSet<String>,
) -> Vec<String> {
    let current = Vec::from_iter(specs.iter().map(HandlerIdentity::of));
    let problem = |spec: &HandlerSpec| {
        let mut own = history
            .identities
            .iter()
            .filter(|filed| filed.handler == spec.name);
        let former = own.clone().next()?;
        if own.any(|filed| current.contains(filed)) || afresh.contains(spec.consumer) {
            return None;
        }
        let (option, was, is) = match former.consumer == spec.consumer {
            true => ("id", &former.id, spec.id.to_string()),
            false => ("consumer", &former.consumer, spec.consumer.to_owned()),
        };
        Some(format!(
            "{} has processed messages with `{option} = {was:?}`, and now has {is:?}: every message would be new to it, \
             so one that comes again would be applied twice. Put {was:?} back; or, if the change is meant, stop the producers \
             until the old version has finished everything, and deploy once with `.start_afresh({:?})`",
            place(spec),
            spec.consumer
        ))
    };
    specs.iter().filter_map(problem).collect()
}

/// Messages that a consumer has stopped taking, and that others would have acked, unless it is `unsubscribed`.
pub(super) fn subscriptions(
    now: &Routing,
    history: &History,
    unsubscribed: &BTreeSet<String>,
) -> Vec<String> {
    // Another service may have a source of the same name, but not its consumers.
    let is_ours = |routing: &&Routing| {
        let is_here = |old: &Taker| {
            now.0
                .iter()
                .any(|new| (&new.source, &new.consumer) == (&old.source, &old.consumer))
        };
        routing.0.iter().any(is_here)
    };
    let last = history.routings.iter().find(is_ours);
    let Some(last) = last.filter(|_| !history.routings.contains(now)) else {
        return Vec::new();
    };
    let problem = |old: &Taker| {
        let has_worked = history
            .identities
            .iter()
            .any(|filed| filed.handler == old.handler);
        let is_renamed = now
            .0
            .iter()
            .any(|new| new.handler == old.handler && new.consumer != old.consumer);
        if !has_worked || is_renamed || unsubscribed.contains(&old.consumer) {
            return None;
        }
        let missed = missed(old, now)?;
        Some(format!(
            "the consumer `{}` took {missed} from `{}` with `{}`, and no longer does: they would be acked for the other \
             consumers, and it would miss them. Register that handler, with the `on` and `from` that it had; or, if the \
             change is meant, deploy once with `.unsubscribe({:?})`",
            old.consumer, old.source, old.handler, old.consumer
        ))
    };
    last.0.iter().filter_map(problem).collect()
}

/// Those messages of a former handler that only other consumers take now, in words.
fn missed(old: &Taker, now: &Routing) -> Option<String> {
    let same_source = now.0.iter().filter(|new| new.source == old.source);
    let (own, others): (Vec<_>, Vec<_>) = same_source.partition(|new| new.consumer == old.consumer);
    if old.types.is_empty() {
        let takes_all = own.iter().any(|new| new.types.is_empty());
        return (!takes_all && !others.is_empty()).then(|| "all messages".to_owned());
    }
    let any_takes = |takers: &[&Taker], name| {
        takers
            .iter()
            .any(|new| new.types.is_empty() || new.types.contains(name))
    };
    let missed = Vec::from_iter(
        old.types
            .iter()
            .filter(|name| any_takes(&others, *name) && !any_takes(&own, *name)),
    );
    missed.first()?;
    Some(format!(
        "messages of type {}",
        list(missed.into_iter().map(String::as_str))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOK: HandlerSpec = HandlerSpec::new("ledger", "book").on(&["Paid"]);
    const REFUND: HandlerSpec = HandlerSpec::new("ledger", "refund").on(&["Refunded"]);
    const COUNT: HandlerSpec = HandlerSpec::new("stats", "count");

    /// `before` has the latest first. Only `refund` has never had a message.
    fn refusal(before: &[&[HandlerSpec]], now: &[HandlerSpec]) -> String {
        let routing = |specs: &[HandlerSpec]| Routing::of(["eu", "us"].into_iter(), specs);
        let history = History {
            identities: [BOOK, COUNT].iter().map(HandlerIdentity::of).collect(),
            routings: before.iter().copied().map(routing).collect(),
        };
        subscriptions(&routing(now), &history, &BTreeSet::new()).concat()
    }

    #[test]
    fn what_only_others_take_now_is_named() {
        let paid = "`ledger` took messages of type `Paid` from `us` with `book`";
        for (now, words) in [
            (&[COUNT][..], paid),
            (&[REFUND, COUNT], paid),
            (&[BOOK.on(&["Settled"]), COUNT], paid),
            (&[BOOK.from(&["eu"]), COUNT], paid),
            (&[BOOK], "`stats` took all messages"),
        ] {
            let refusal = refusal(&[&[BOOK, REFUND, COUNT]], now);
            assert!(refusal.contains(words), "{refusal}");
        }
    }

    #[test]
    fn what_misses_nothing_is_accepted_and_so_is_a_rollback() {
        let renamed = HandlerSpec::new("ledger", "enter").on(&["Paid"]);
        let other_service = HandlerSpec::new("mail", "send");
        for now in [&[renamed, COUNT][..], &[BOOK, COUNT], &[other_service]] {
            assert_eq!(refusal(&[&[BOOK, REFUND, COUNT]], now), "");
        }
        assert_eq!(
            refusal(&[&[BOOK, REFUND]], &[REFUND]),
            "",
            "those are dead letters"
        );
        assert_eq!(refusal(&[&[BOOK, COUNT], &[COUNT]], &[COUNT]), "");
    }
}
