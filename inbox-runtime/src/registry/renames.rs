//! Refuses a consumer that takes over messages from a recorded one, because it would not find that one's claims.
//!
//! A rename or a move gives a consumer messages that it has never taken, in a build whose old consumer no longer takes
//! them. It shows in the handler's path, which a consumer's record lists next to its id rules, or else in the queue,
//! which the builds' records have. An operator accepts it in the old name's record, because a process that is refused
//! writes nothing.

use std::collections::BTreeSet;
use std::fmt;

use inbox_core::__internal::HandlerSpec;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::id_rules::{Rules, Usage, acceptance, fingerprint};
use crate::db::{BuildRecord, BuildRecords, ConsumerRow};
use crate::settings::{RoutingEntry, Subscription, share_a_broker};

/// A handler on one of its sources, as an item of a record.
// A field named `consumer`, `id` or `accepted` would make other versions take it for another kind of item.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Signature {
    /// The function's path, which begins with its crate.
    function: String,
    source: String,
    /// Empty if it takes all types.
    types: BTreeSet<String>,
}

impl Signature {
    /// Returns `None` for a handler without the attribute, whose name need not identify any code.
    pub(super) fn new(spec: &HandlerSpec, entry: &RoutingEntry) -> Option<Self> {
        spec.companion.and(Some(Self {
            function: spec.name.to_owned(),
            source: entry.subscription.source.clone()?,
            types: spec.on.iter().copied().map(str::to_owned).collect(),
        }))
    }

    fn types(&self) -> impl Iterator<Item = Option<&str>> {
        let named = self.types.iter().map(|it| Some(it.as_str()));
        named.chain(self.types.is_empty().then_some(None))
    }
}

/// Messages that a handler of this build takes, and that another consumer has taken before.
pub(super) struct Handover<'a> {
    function: &'a str,
    pub(super) source: &'a str,
    /// `None` for all types.
    pub(super) message_type: Option<String>,
    /// Whether only the queue shows it, so that it may be another handler.
    is_by_queue: bool,
}

/// A rename that no operator has accepted. `Display` ends with the command that accepts it.
pub(super) struct Rename<'a> {
    pub(super) old: &'a str,
    pub(super) new: &'a str,
    pub(super) handover: Handover<'a>,
    pub(super) rules: &'a Rules,
    pub(super) usage: Usage,
}

/// Returns the type that two subscriptions share, if any. The inner `None` stands for all types.
fn shared_type(one: Option<&str>, other: Option<&str>) -> Option<Option<String>> {
    let differ = one.zip(other).is_some_and(|(one, other)| one != other);
    (!differ).then(|| one.or(other).map(str::to_owned))
}

/// Returns what the consumer `new` takes from a queue that the consumer `old` has read.
pub(super) fn by_queue<'a>(
    old: &str,
    new: &str,
    own: &'a [BuildRecord],
    recorded: &BuildRecords,
) -> Vec<Handover<'a>> {
    let mut found = Vec::new();
    for (own, other) in own
        .iter()
        .flat_map(|own| recorded.by_name.values().map(move |it| (own, it)))
    {
        // A queue with the same name elsewhere may be another service's.
        let is_same_service =
            own.source == other.source && !own.consumers.is_disjoint(&other.consumers);
        let shares_a_queue = own.queues.iter().any(|queue| {
            let mut namesakes = other.queues.iter().filter(|it| it.name == queue.name);
            namesakes.any(|it| {
                // A schedule or a webhook has no address.
                is_same_service
                    || share_a_broker(queue, it).unwrap_or_else(|| own.is_of_same_service(other))
            })
        });
        for taker in own
            .subscriptions
            .iter()
            .filter(|it| shares_a_queue && it.consumer == new)
        {
            let earlier = other.subscriptions.iter().filter(|it| it.consumer == old);
            let types = earlier.filter_map(|it| {
                shared_type(taker.message_type.as_deref(), it.message_type.as_deref())
            });
            found.extend(types.map(|message_type| {
                Handover {
                    function: taker
                        .function
                        .as_deref()
                        .unwrap_or("(without the attribute)"),
                    source: &own.source,
                    message_type,
                    is_by_queue: true,
                }
            }));
        }
    }
    found
}

impl Handover<'_> {
    /// Returns `true` if a subscription has these messages. One of a source that this process lacks counts as renamed.
    pub(super) fn is_taken_by(
        &self,
        subscription: &Subscription,
        sources: &BTreeSet<&str>,
    ) -> bool {
        let source = subscription
            .source
            .as_deref()
            .filter(|it| sources.contains(it));
        let has_type =
            subscription.message_type.is_none() || subscription.message_type == self.message_type;
        has_type && source.is_none_or(|it| it == self.source)
    }
}

impl ConsumerRow {
    pub(super) fn add_signatures(&mut self, signatures: &BTreeSet<Signature>) {
        for signature in signatures.difference(&self.signatures()) {
            self.append(json!(signature));
        }
    }

    /// Returns what these handlers take with a function that this consumer has had.
    pub(super) fn by_function<'a>(&self, handlers: &'a BTreeSet<Signature>) -> Vec<Handover<'a>> {
        let (mut found, recorded) = (Vec::new(), self.signatures());
        for own in handlers {
            for old in recorded
                .iter()
                .filter(|it| it.function == own.function && it.source == own.source)
            {
                let types = own
                    .types()
                    .flat_map(|one| old.types().filter_map(move |it| shared_type(one, it)));
                found.extend(types.map(|message_type| Handover {
                    function: &own.function,
                    source: &own.source,
                    message_type,
                    is_by_queue: false,
                }));
            }
        }
        found
    }

    /// Returns `true` if an operator has accepted these rules, which include their consumer's name.
    pub(super) fn has_accepted(&self, rules: &Rules) -> bool {
        let items = self.items().unwrap_or_default();
        items.contains(&acceptance(&fingerprint(rules)))
    }

    fn signatures(&self) -> BTreeSet<Signature> {
        let items = self.items().unwrap_or_default();
        let parsed = items.iter().map(Signature::deserialize);
        parsed.filter_map(Result::ok).collect()
    }
}

impl fmt::Display for Rename<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (old, new, handler) = (self.old, self.new, &self.handover);
        write!(
            f,
            "consumer `{old}` seems to have been renamed to `{new}`, so a message that it has processed would be \
             applied again if it were redelivered\n    handler: {}\n    source:  {}\n    type:    {}",
            handler.function,
            handler.source,
            handler.message_type.as_deref().unwrap_or("*"),
        )?;
        match &self.usage {
            Usage::Used => {}
            Usage::Unknown(why) => write!(f, "\n  the old name may be in use: {why}")?,
            Usage::Running(process) => write!(
                f,
                "\n  no message has had an id yet, so the new name can start once the process `{process}` has stopped"
            )?,
        }
        if handler.is_by_queue {
            write!(
                f,
                "\n  if `{new}` is unrelated and `{old}` is gone for good, run `inbox consumers retire {old}`"
            )?;
        }
        write!(
            f,
            "\n  either restore `consumer = {old:?}`, or read \"Renaming a consumer\" in the guide, accept the change \
             and start again:\n    inbox consumers accept-ids {old} {}",
            fingerprint(self.rules)
        )
    }
}
