//! Refuses a new consumer that is a recorded one under another name, because it would not find that one's claims.
//!
//! A record lists the handlers that have started, next to its id rules. A rename is a consumer without id rules that
//! has one of those handlers, in a build that lacks the recorded consumer. An operator accepts it in the old name's
//! record, because a process that is refused writes nothing.

use std::collections::BTreeSet;
use std::fmt;

use inbox_core::__internal::HandlerSpec;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::id_rules::{Rules, Usage, acceptance, fingerprint};
use crate::db::ConsumerRow;
use crate::settings::RoutingEntry;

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
}

/// A rename that no operator has accepted. `Display` ends with the command that accepts it.
pub(super) struct Rename<'a> {
    old: &'a str,
    new: &'a str,
    handler: &'a Signature,
    fingerprint: String,
    pub(super) usage: Usage,
}

impl ConsumerRow {
    pub(super) fn add_signatures(&mut self, signatures: &BTreeSet<Signature>) {
        for signature in signatures.difference(&self.signatures()) {
            self.append(json!(signature));
        }
    }

    /// Returns the rename, if the consumer `new` has one of this record's handlers.
    pub(super) fn rename_to<'a>(
        &'a self,
        new: &'a str,
        signatures: &'a BTreeSet<Signature>,
        rules: &Rules,
    ) -> Option<Rename<'a>> {
        let recorded = self.signatures();
        Some(Rename {
            old: &self.name,
            new,
            handler: signatures.iter().find(|it| recorded.contains(it))?,
            fingerprint: fingerprint(rules),
            usage: Usage::Used,
        })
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
        let (old, new, handler) = (self.old, self.new, self.handler);
        write!(
            f,
            "consumer `{old}` seems to have been renamed to `{new}`, so a message that it has processed would be \
             applied again if it were redelivered\n    handler: {}\n    source:  {}",
            handler.function, handler.source,
        )?;
        match &self.usage {
            Usage::Used => {}
            Usage::Unknown(why) => write!(f, "\n  the old name may be in use: {why}")?,
            Usage::Running(process) => write!(
                f,
                "\n  no message has had an id yet, so the new name can start once the process `{process}` has stopped"
            )?,
        }
        write!(
            f,
            "\n  either restore `consumer = {old:?}`, or read \"Renaming a consumer\" in the guide, accept the change \
             and start again:\n    inbox consumers accept-ids {old} {}",
            self.fingerprint
        )
    }
}
