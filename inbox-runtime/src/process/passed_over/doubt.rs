//! What people are told of a new subscription for which messages are kept.

use std::collections::BTreeSet;

use inbox_core::Passed;

use crate::model::{Subscribed, Subscription, place};
use crate::observe::Doubt;

/// How many kinds of messages a sentence names.
const NAMED: usize = 3;

/// What speaks for a mistake, and what against it.
pub(super) struct Evidence<'a> {
    /// The subscriptions that its consumer has had.
    pub(super) former: &'a BTreeSet<Subscription>,
    /// The builder's `distinct_types`.
    pub(super) distinct: &'a [BTreeSet<String>],
}

pub(super) fn doubt(
    new: &Subscribed,
    kept: &[&Passed],
    is_full: bool,
    evidence: &Evidence<'_>,
) -> Doubt {
    let (handler, subscription) = (place(&new.handler), &new.subscription);
    let kinds = BTreeSet::from_iter(kept.iter().map(|passed| kind(passed)));
    let kinds = Vec::from_iter(kinds.into_iter().take(NAMED)).join(", ");
    let dropped = kept
        .iter()
        .find(|passed| evidence.shows_a_mistake(subscription, passed));
    let verdict = match dropped {
        Some(passed) => format!(
            "It used to take {}, so that is likely a mistake.",
            kind(passed)
        ),
        None => "If that message is only rare, all is well.".to_owned(),
    };
    let keeping = if is_full {
        "No more are kept (`keep_passed_over`), but for those that are"
    } else {
        "They are kept"
    };
    Doubt {
        text: format!(
            "The handler {handler} has processed no {subscription} yet, and its consumer passes over {kinds}. {verdict} \
             {keeping}: if you correct its `on` or `from`, what it has missed becomes dead letters to replay."
        ),
        is_likely: dropped.is_some(),
    }
}

impl Evidence<'_> {
    fn shows_a_mistake(&self, new: &Subscription, passed: &Passed) -> bool {
        let (own, other) = (new.message_type.as_deref(), passed.message_type.as_deref());
        let is_meant = |(own, other)| {
            self.distinct
                .iter()
                .any(|all| all.contains(own) && all.contains(other))
        };
        self.former
            .iter()
            .any(|former| former.takes(&passed.source, other))
            && !own.zip(other).is_some_and(is_meant)
    }
}

fn kind(passed: &Passed) -> String {
    let name = passed.message_type.as_deref().unwrap_or("(no type)");
    format!("`{name}` from `{}`", passed.source)
}
