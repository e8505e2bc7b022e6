//! What people are told of a new subscription for which messages are kept.

use std::collections::BTreeSet;

use inbox_core::Passed;

use crate::model::{Subscribed, Subscription, is_nearly, place};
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
    let sign = kept
        .iter()
        .find_map(|passed| evidence.sign(subscription, passed));
    let verdict = match &sign {
        Some(sign) => format!("{sign}, so that is likely a mistake."),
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
        is_likely: sign.is_some(),
    }
}

impl Evidence<'_> {
    fn sign(&self, new: &Subscription, passed: &Passed) -> Option<String> {
        let (own, other) = (new.message_type.as_deref(), passed.message_type.as_deref());
        let two = own.zip(other).filter(|(own, other)| own != other);
        let is_meant = |(own, other)| {
            self.distinct
                .iter()
                .any(|all| all.contains(own) && all.contains(other))
        };
        if two.is_some_and(is_meant) {
            None
        } else if self
            .former
            .iter()
            .any(|former| former.takes(&passed.source, other))
        {
            Some(format!("It used to take {}", kind(passed)))
        } else {
            let (own, other) = two.filter(|(own, other)| is_nearly(own, other))?;
            Some(format!("`{own}` looks like a typo of `{other}`"))
        }
    }
}

fn kind(passed: &Passed) -> String {
    let name = passed.message_type.as_deref().unwrap_or("(no type)");
    format!("`{name}` from `{}`", passed.source)
}
