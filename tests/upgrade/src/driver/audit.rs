//! The checks. Each returns its violations, and none has an effect.

use std::collections::{HashMap, HashSet};

use super::rows::{Effect, KINDS};
use crate::journal::{Entry, Event};
use crate::message::{Consumer, Message, Version};

/// The unfinished rows that the other version had written before `heir` started.
pub(super) struct Inheritance {
    pub(super) heir: Version,
    /// The messages of each of the [`KINDS`].
    pub(super) kinds: Vec<Vec<Message>>,
}

/// For each of the [`KINDS`], how many inherited rows the new version finished, and how many the old one did.
pub(super) type Handovers = Vec<[usize; 2]>;

pub(super) fn lost(sent: &[Message], effects: &[Effect]) -> Vec<String> {
    let applied: HashSet<_> = effects.iter().map(|e| (e.number, &*e.consumer)).collect();
    let outgoing = sent.iter().filter(|m| m.consumer == Consumer::Outbox);
    let receipts = outgoing.map(|message| Message {
        consumer: Consumer::Receipts,
        ..*message
    });
    let expected = sent.iter().copied().chain(receipts);
    let missing = expected.filter(|m| !applied.contains(&(m.number, m.consumer.name())));
    missing.map(|message| format!("{message:?}")).collect()
}

pub(super) fn doubled(effects: &[Effect]) -> Vec<String> {
    let mut seen = HashSet::new();
    let repeats = effects
        .iter()
        .filter(|e| !seen.insert((e.number, &e.consumer)));
    let describe = |e: &Effect| format!("{} of {}, by {}", e.number, e.consumer, e.version);
    repeats.map(describe).collect()
}

/// Checks only stored mode. The last release lets messages overtake a dead letter of an inline handler.
pub(super) fn out_of_order(sent: &[Message], effects: &[Effect]) -> Vec<String> {
    let (mut latest, mut found) = (HashMap::new(), Vec::new());
    let applied = effects.iter().filter_map(|e| sent.get(e.number as usize));
    for Message { number, key, .. } in applied.filter(|m| m.consumer == Consumer::StoredOrdered) {
        if let Some(previous) = latest.insert(key, number)
            && previous > number
        {
            found.push(format!("{number} ran after {previous}, with key {key}"));
        }
    }
    found
}

/// Finds steps that were called after their result was saved, or whose idempotency key or result changed.
pub(super) fn wrong_calls(journal: &[Entry]) -> Vec<String> {
    let (mut keys, mut results, mut found) = (HashMap::new(), HashMap::new(), Vec::new());
    for entry in journal {
        let step = (entry.number, &entry.step);
        let problem = match &entry.event {
            Event::Called(_) if results.contains_key(&step) => "was called with a saved result",
            Event::Called(key) if *keys.entry(step).or_insert(key) != key => "got another key",
            Event::Saved(new) if *results.entry(step).or_insert(new) != new => "got another result",
            _ => continue,
        };
        found.push(format!("the {} step of {} {problem}", step.1, step.0));
    }
    found
}

/// Counts the inherited rows that their heir finished, and names each kind that has none in a direction.
pub(super) fn handovers(inherited: &[Inheritance], effects: &[Effect]) -> (Handovers, Vec<String>) {
    let finished_by = |heir, message: &Message| {
        let id = (message.number, message.consumer.name());
        let mut own = effects.iter().filter(|e| (e.number, &*e.consumer) == id);
        own.any(|effect| effect.version == heir)
    };
    let (mut counts, mut missing) = (vec![[0; 2]; KINDS.len()], Vec::new());
    for Inheritance { heir, kinds } in inherited {
        for ((messages, (name, _)), counts) in kinds.iter().zip(KINDS).zip(&mut counts) {
            let count = messages.iter().filter(|m| finished_by(*heir, m)).count();
            counts[usize::from(*heir == Version::Old)] = count;
            if count == 0 {
                let rows = messages.len();
                missing.push(format!(
                    "{name}: the {heir} version finished none of {rows} rows"
                ));
            }
        }
    }
    (counts, missing)
}
