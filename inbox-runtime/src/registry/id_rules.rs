//! Decides whether a consumer's id rules may start, given the rules that are recorded for it.
//!
//! The record is a JSON array. It holds each rule that has started, the fingerprint of each change that was accepted,
//! and the handlers that `renames.rs` compares. Items and fields from a later version are preserved, and a rule with
//! such a field is another rule.
//!
//! An operator's acceptance keeps the old rules, so that a rollback can start. Rules that were never used are replaced
//! instead, as `usage.rs` decides.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::db::ConsumerRow;
use crate::settings::{DIRECT, RoutingEntry, scope_call};

/// The number of hexadecimal digits in a fingerprint.
pub(crate) const FINGERPRINT_DIGITS: usize = 12;

/// One consumer's subscriptions, each with its id rule.
pub(super) type Rules = BTreeSet<RoutingEntry>;

/// A change to a consumer's id rules that no operator has accepted. `Display` ends with the command that accepts it.
pub(crate) struct IdChange {
    consumer: String,
    /// Empty if the record cannot be read.
    recorded: Rules,
    configured: Rules,
    /// Identifies the configured rules. The record plays no part in it, so it is the same after a restore.
    fingerprint: String,
    usage: Usage,
}

/// All that a relay must know about a consumer to store its local messages.
#[derive(Clone, Copy)]
pub(crate) struct LocalRule {
    /// Whether any recorded rule has one. It selects the claim's partition, so an old version must not turn it off.
    pub(crate) has_created_at: bool,
}

/// The reason why the recorded rules cannot simply be replaced.
pub(super) enum Usage {
    /// A row has an id of the consumer, or the purge may have removed one.
    Used,
    /// They may be in use, for this reason.
    Unknown(String),
    /// No row has such an id yet, but this process is running them.
    Running(String),
}

impl ConsumerRow {
    /// Parses the recorded id rules. Returns `None` if the record is not valid.
    pub(crate) fn routing_entries(&self) -> Option<BTreeSet<RoutingEntry>> {
        let items = self.items()?;
        // Skipping a rule whose form has changed would make its consumer look new, and any rule could start.
        let rules = items.iter().filter(|item| item.get("consumer").is_some());
        rules.map(RoutingEntry::from_record).collect()
    }

    /// Returns `None` unless the consumer has started with its local source.
    pub(crate) fn local_rule(&self) -> Option<LocalRule> {
        let entries = self.routing_entries()?;
        let has_created_at = entries.iter().any(RoutingEntry::has_created_at);
        entries
            .iter()
            .any(RoutingEntry::is_local)
            .then_some(LocalRule { has_created_at })
    }

    /// Returns `true` if this is the record of `consumer`, and `source` is its local source.
    #[cfg(feature = "admin")]
    pub(crate) fn is_local_source(&self, consumer: &str, source: &str) -> bool {
        self.name == consumer && self.name == source && self.local_rule().is_some()
    }

    /// Returns the change that must be accepted before a process with these rules may start.
    pub(crate) fn id_change(&self, configured: &Rules) -> Option<IdChange> {
        let (items, recorded) = (self.items().unwrap_or_default(), self.routing_entries());
        let fingerprint = fingerprint(configured);
        if items.contains(&acceptance(&fingerprint)) {
            return None;
        }
        let mut change = IdChange {
            consumer: self.name.clone(),
            recorded: Rules::new(),
            configured: Rules::new(),
            fingerprint,
            usage: Usage::Used,
        };
        for entry in configured {
            if let Some(recorded) = &recorded {
                let replaced = replaced_by(entry, configured, recorded);
                if replaced.is_empty() {
                    continue;
                }
                change.recorded.extend(replaced);
            }
            change.configured.insert(entry.clone());
        }
        (!change.configured.is_empty()).then_some(change)
    }

    /// Adds rules to the record, unless they are a change that no operator has accepted.
    pub(crate) fn add_id_rules(&mut self, configured: &Rules) {
        if self.id_change(configured).is_none() {
            self.append_missing(configured);
        }
    }

    /// Replaces the recorded rules of a change. No message may have had an id under them.
    pub(crate) fn replace_id_rules(&mut self, change: &IdChange, configured: &Rules) {
        let mut items = self.items().unwrap_or_default();
        let is_replaced = |entry| change.recorded.contains(&entry);
        items.retain(|item| !RoutingEntry::from_record(item).is_some_and(is_replaced));
        // An operator's acceptance would let the replaced rules start again.
        items.retain(|item| item.get("accepted").is_none());
        self.id_rules = Value::Array(items).to_string();
        self.append_missing(configured);
    }

    /// Lets the rules with this fingerprint start. Returns `false` if they were already accepted.
    pub(crate) fn accept_id_rules(&mut self, fingerprint: &str) -> bool {
        let item = acceptance(fingerprint);
        let is_new = !self.items().unwrap_or_default().contains(&item);
        if is_new {
            self.append(item);
        }
        is_new
    }

    /// Returns `true` if the record is valid, and no rule has started.
    pub(crate) fn has_no_id_rules(&self) -> bool {
        self.routing_entries().is_some_and(|rules| rules.is_empty())
    }

    fn append_missing(&mut self, rules: &Rules) {
        let items = self.items().unwrap_or_default();
        let recorded = Rules::from_iter(items.iter().filter_map(RoutingEntry::from_record));
        for entry in rules.difference(&recorded) {
            self.append(json!(entry));
        }
    }

    pub(super) fn items(&self) -> Option<Vec<Value>> {
        serde_json::from_str(&self.id_rules).ok()
    }

    pub(super) fn append(&mut self, item: Value) {
        let mut items = self.items().unwrap_or_default();
        items.push(item);
        self.id_rules = Value::Array(items).to_string();
    }
}

pub(super) fn acceptance(fingerprint: &str) -> Value {
    json!({ "accepted": fingerprint })
}

pub(super) fn fingerprint(rules: &Rules) -> String {
    let lines = String::from_iter(rules.iter().map(|rule| format!("{rule}\n")));
    let digest = Sha256::digest(lines);
    let bytes = digest.iter().take(FINGERPRINT_DIGITS / 2);
    let number = bytes.fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    format!("{number:0FINGERPRINT_DIGITS$x}")
}

/// Returns the recorded rules under which a message of `entry` may have been claimed with another id.
fn replaced_by(entry: &RoutingEntry, configured: &Rules, recorded: &Rules) -> Vec<RoutingEntry> {
    // A message is either local or sent to the broker, so neither kind of rule can meet a message of the other.
    let recorded = || {
        recorded
            .iter()
            .filter(|it| it.is_local() == entry.is_local())
    };
    let is_known = recorded().any(|old| same_source(old, entry));
    // A new source may be the new name of one that this process no longer has.
    let is_predecessor = |old: &&RoutingEntry| match is_known {
        true => same_source(old, entry),
        false => !configured.iter().any(|new| same_source(new, old)),
    };
    let predecessors = Vec::from_iter(recorded().filter(is_predecessor));
    let has_other_successor = |old: &RoutingEntry| {
        let mut others = configured.iter().filter(|new| !same_source(new, entry));
        others.any(|new| {
            let mut rules = predecessors.iter();
            rules.any(|rule| same_source(rule, old) && rule.identifies_like(new))
        })
    };
    let is_replaced = |old: &&RoutingEntry| {
        let shared_type = match (type_of(entry), type_of(old)) {
            (Some(one), Some(other)) if one != other => return false,
            (one, other) => one.or(other),
        };
        let has_started = predecessors.iter().any(|rule| {
            rule.identifies_like(entry) && (type_of(rule).is_none() || type_of(rule) == shared_type)
        });
        !has_started && (is_known || !has_other_successor(old))
    };
    let replaced = predecessors.iter().copied().filter(is_replaced);
    replaced.cloned().collect()
}

fn same_source(one: &RoutingEntry, other: &RoutingEntry) -> bool {
    one.subscription.source == other.subscription.source
}

fn type_of(entry: &RoutingEntry) -> Option<&str> {
    entry.subscription.message_type.as_deref()
}

impl IdChange {
    pub(super) fn because(self, usage: Usage) -> Self {
        Self { usage, ..self }
    }

    /// Names the settings that would keep the recorded ids, if they may have been defaults that nobody wrote down.
    fn remedies(&self) -> BTreeSet<String> {
        let mut remedies = BTreeSet::new();
        for old in &self.recorded {
            let source = old.subscription.source.as_deref().unwrap_or_default();
            let is_gone = !self.configured.iter().any(|new| same_source(new, old));
            let mut successors = self
                .configured
                .iter()
                .filter(|new| is_gone || same_source(new, old));
            if is_gone && source == DIRECT {
                remedies.insert(format!(
                    "to keep the ids of `process`, add `.source({DIRECT:?}, SourceConfig::without_broker())`, and \
                     restore each setting that its recorded rule shows"
                ));
            } else if successors
                .clone()
                .any(|new| self.only_scope_differs(old, new))
            {
                remedies.insert(format!(
                    "to keep the ids of `{source}`, call {} on each `SourceConfig` that delivers its messages",
                    scope_call(old.scope())
                ));
            } else if is_gone && successors.any(|new| new.scope() != old.scope()) {
                // A backfill of a webhook's events has their ids in another place, which only the user can know.
                remedies.insert(format!(
                    "only if a new source has the same ids as `{source}` in another place, call {} on its \
                     `SourceConfig` before you accept the change",
                    scope_call(old.scope())
                ));
            }
        }
        remedies
    }

    /// Returns `true` if the scope of `old` is all that the source of `new` needs to keep the ids of `old`'s source.
    ///
    /// If the id's place has changed too, the old scope would only hide the ids that a repair has imported.
    fn only_scope_differs(&self, old: &RoutingEntry, new: &RoutingEntry) -> bool {
        let of_source = |rules: &Rules, one| {
            let rules = rules.iter().filter(|it| same_source(it, one));
            Rules::from_iter(rules.map(RoutingEntry::without_time))
        };
        let recorded = of_source(&self.recorded, old);
        let restored = of_source(&self.configured, new).into_iter();
        let restored = Rules::from_iter(restored.map(|it| it.with_scope(old.scope())));
        new.scope() != old.scope()
            && restored
                .iter()
                .any(|it| it.identifies_like(&old.without_time()))
            && restored
                .iter()
                .all(|it| replaced_by(it, &restored, &recorded).is_empty())
    }
}

impl fmt::Display for IdChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let consumer = &self.consumer;
        let only_adds_time = self.recorded
            == self
                .configured
                .iter()
                .map(RoutingEntry::without_time)
                .collect();
        let consequence = match self.usage {
            _ if only_adds_time => {
                "a message without a valid `created_at` would be dead-lettered; processed messages stay duplicates"
            }
            Usage::Used => {
                "a message that it has processed would be applied again if it were redelivered"
            }
            _ => "a message could be applied once under each of them",
        };
        write!(
            f,
            "the id rules of consumer `{consumer}` have changed, so {consequence}"
        )?;
        if self.recorded.is_empty() {
            f.write_str("\n    recorded:   (cannot be read)")?;
        }
        for entry in &self.recorded {
            write!(f, "\n    recorded:   {entry}")?;
        }
        for entry in &self.configured {
            write!(f, "\n    configured: {entry}")?;
        }
        for remedy in self.remedies() {
            write!(f, "\n  {remedy}")?;
        }
        match &self.usage {
            Usage::Used if only_adds_time => {}
            Usage::Used => f.write_str(
                "\n  if the recorded id was wrong, first read \"Repairing a wrong id\" in the guide",
            )?,
            Usage::Unknown(why) => write!(f, "\n  the recorded rules may be in use: {why}")?,
            Usage::Running(process) => write!(
                f,
                "\n  no message has had an id yet, but the process `{process}` is running the recorded rules; stop it \
                 and start again, and the new rules will replace them. After a crash, it counts as running until it \
                 has missed three reports, and for at least 30 seconds"
            )?,
        }
        let choice = match self.usage {
            Usage::Running(_) => "only if both versions must run together,",
            _ => "either restore the recorded rules, or",
        };
        write!(
            f,
            "\n  {choice} accept the change and start again:\n    inbox consumers accept-ids {consumer} {}",
            self.fingerprint
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses rules such as `eu Paid property`, separated by commas. `*` is any type.
    fn rules(text: &str) -> Rules {
        let rule = |text: &str| {
            let words = Vec::from_iter(text.split_whitespace());
            let name = |word: usize| Some(words[word]).filter(|name| *name != "*");
            let entry = json!({
                "consumer": "billing",
                "source": name(0),
                "type": name(1),
                "id": words[2],
                "scope": words.get(3),
            });
            serde_json::from_value::<RoutingEntry>(entry).unwrap()
        };
        text.split(',').map(rule).collect()
    }

    fn row(id_rules: String) -> ConsumerRow {
        ConsumerRow {
            id_rules,
            ..ConsumerRow::default()
        }
    }

    fn is_change(recorded: &str, configured: &str) -> bool {
        let row = row(json!(rules(recorded)).to_string());
        row.id_change(&rules(configured)).is_some()
    }

    #[test]
    fn rules_that_keep_every_id_are_no_change() {
        for (recorded, configured) in [
            ("eu Paid a", "eu * a"),
            ("eu Paid a", "eu Paid a, eu Sent payload:/id"),
            ("eu * a", "eu * a, us * b us"),
            ("eu * a", "europe * a"),
            ("eu * a, us * b us", "europe * a, america * b us"),
            ("eu * a, europe * a", "europe * a, hook * b hook"),
            ("eu * a, hook * b hook", "hook * b hook"),
            ("eu Paid a", "hook Sent b hook"),
            ("eu Paid a, eu Paid b", "eu * b"),
            ("eu * a", "direct * a"),
            ("direct * a", "direct * a, eu * b"),
            ("eu * published", "eu * a"),
            ("eu * a", "eu * published"),
        ] {
            assert!(
                !is_change(recorded, configured),
                "{recorded} to {configured}"
            );
        }
    }

    #[test]
    fn rules_that_can_give_a_message_another_id_are_a_change() {
        for (recorded, configured) in [
            ("eu * a", "eu Paid b"),
            ("eu * a", "eu * a eu, us * a us"),
            ("eu * a, eu Paid b", "eu * b"),
            ("eu * a, hook * b hook", "eu * a, stripe * b stripe"),
            ("eu * a eu, us * a us", "eu * a us, us * a eu"),
            ("eu Paid a, eu Sent b", "europe * a"),
            ("direct * a", "eu * b"),
            ("eu * a eu", "direct * a"),
            ("eu * a", "direct * b"),
            ("eu * a, eu * published", "eu * b"),
        ] {
            assert!(
                is_change(recorded, configured),
                "{recorded} to {configured}"
            );
        }
    }

    #[test]
    fn a_scope_is_offered_only_if_it_would_keep_the_ids() {
        for (recorded, configured, offered) in [
            ("eu * a", "eu * a v2", Some("`.without_id_scope()`")),
            ("eu * a", "eu * b v2", None),
            ("eu * a", "eu Paid a v2, eu Sent b v2", None),
            ("eu * a v1, eu * b v2", "eu * b v3", Some(r#"("v2")"#)),
            ("hook * a hook", "stripe * a stripe", Some(r#"("hook")"#)),
            ("hook * a hook", "stripe * b stripe", Some("only if")),
        ] {
            let row = row(json!(rules(recorded)).to_string());
            let remedies = row.id_change(&rules(configured)).unwrap().remedies();
            assert_eq!(
                remedies.len(),
                offered.iter().count(),
                "{configured}: {remedies:?}"
            );
            assert!(
                remedies
                    .iter()
                    .zip(offered)
                    .all(|(it, call)| it.contains(call)),
                "{remedies:?}"
            );
        }
    }

    #[test]
    fn an_unreadable_record_is_a_change_until_it_is_accepted() {
        let (mut row, configured) = (row("{".to_owned()), rules("eu * a"));
        assert!(row.id_change(&configured).is_some());
        assert!(row.accept_id_rules(&fingerprint(&configured)));
        row.add_id_rules(&configured);
        assert_eq!(row.routing_entries(), Some(configured));
    }

    #[test]
    fn a_rule_of_a_later_version_is_a_change_and_is_preserved() {
        for later in [
            json!({ "consumer": "billing", "source": "eu", "id": "a", "region": "header:t" }),
            json!({ "consumer": "billing", "source": "eu", "id": ["a"] }),
            json!({ "consumer": "billing", "source": ["eu"], "id": "a" }),
        ] {
            let (mut row, configured) = (row(json!([later]).to_string()), rules("eu * a"));
            assert!(row.id_change(&configured).is_some(), "{later}");
            row.accept_id_rules(&fingerprint(&configured));
            row.add_id_rules(&configured);
            row.add_id_rules(&configured);
            let items = row.items().unwrap();
            assert_eq!((&items[0], items.len()), (&later, 3));
        }
    }
}
