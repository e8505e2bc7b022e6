//! Finds handlers that miss a type by one letter. While another consumer takes it, nothing else would be noticed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use inbox_core::InboxDatabase;

use super::handler::{Registered, takes_type};

/// Types come from producers, so there may be any number.
const MOST_TYPES: usize = 1000;

/// For each type that was looked at, the places of the handlers that miss it.
#[derive(Default)]
pub(crate) struct Typos(Mutex<HashMap<String, Vec<usize>>>);

impl Typos {
    /// One handler for each consumer that does not take the type, and nearly does. `all` is the same in every call.
    pub(super) fn missing<Db: InboxDatabase>(
        &self,
        type_name: &str,
        all: &[Arc<Registered<Db>>],
    ) -> Vec<Arc<Registered<Db>>> {
        let handlers = |places: &[usize]| {
            places
                .iter()
                .filter_map(|place| all.get(*place).cloned())
                .collect()
        };
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(places) = seen.get(type_name) {
            return handlers(places);
        }
        let takers = all
            .iter()
            .filter(|handler| takes_type(&handler.spec, Some(type_name)));
        let mut served = Vec::from_iter(takers.map(|handler| handler.spec.consumer));
        let mut places = Vec::new();
        for (place, handler) in all.iter().enumerate() {
            let spec = &handler.spec;
            if !served.contains(&spec.consumer)
                && spec.on.iter().any(|named| is_nearly(named, type_name))
            {
                served.push(spec.consumer);
                places.push(place);
            }
        }
        if seen.len() < MOST_TYPES {
            seen.insert(type_name.to_owned(), places.clone());
        }
        handlers(&places)
    }
}

/// Digits tell versions apart on purpose.
fn is_nearly(one: &str, other: &str) -> bool {
    let only = |text: &str, keeps: fn(&char) -> bool| {
        String::from_iter(text.to_lowercase().chars().filter(keeps))
    };
    let [letters, digits] = [|c: &char| c.is_alphabetic(), char::is_ascii_digit]
        .map(|keeps| [one, other].map(|text| only(text, keeps)));
    digits[0] == digits[1]
        && letters[0].len() > 3
        && strsim::osa_distance(&letters[0], &letters[1]) <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_letter_or_the_spelling_is_a_typo_and_a_version_is_none() {
        for other in ["OrderPlcaed", "OrderPlace", "order.placed", "OrderPlased"] {
            assert!(is_nearly("OrderPlaced", other), "{other}");
        }
        for other in ["OrderPacked", "OrderPlaced2", "OrderReplaced"] {
            assert!(!is_nearly("OrderPlaced", other), "{other}");
        }
    }
}
