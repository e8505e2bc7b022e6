//! Finds a typo in `on`. While another consumer takes the type, nothing else would be noticed.
//!
//! Types that handlers name are compared at the start. What only a handler without `on` takes is compared when it comes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use inbox_core::InboxDatabase;
use strsim::osa_distance;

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

/// Whether one letter or the spelling is all that differs. Strict, since a mistake here makes dead letters.
fn is_nearly(one: &str, other: &str) -> bool {
    letters(one, other)
        .is_some_and(|[short, long]| short.len() > 3 && osa_distance(&short, &long) <= 1)
}

/// Whether one may be meant as the other. Generous, since a mistake here costs one line of configuration.
pub(crate) fn resemble(one: &str, other: &str) -> bool {
    is_nearly(one, other)
        || letters(one, other).is_some_and(|[short, long]| {
            (short.len() > 4 && long.contains(&short))
                || (short.len() > 7 && osa_distance(&short, &long) <= 2)
        })
}

/// The letters of two types, the shorter first; `None` if their digits differ, which tell versions apart on purpose.
fn letters(one: &str, other: &str) -> Option<[String; 2]> {
    let only = |keeps: fn(&char) -> bool| {
        [one, other].map(|text| String::from_iter(text.to_lowercase().chars().filter(keeps)))
    };
    let (mut letters, digits) = (only(|c| c.is_alphabetic()), only(char::is_ascii_digit));
    letters.sort_by_key(String::len);
    (digits[0] == digits[1]).then_some(letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_slips_or_a_part_of_the_name_resemble_it_and_another_verb_does_not() {
        for other in [
            "PaymnetRecieved",
            "PaymentRecievd",
            "Payment",
            "shop.PaymentReceived",
            "payment_received",
        ] {
            assert!(resemble("PaymentReceived", other), "{other}");
        }
        for other in ["PaymentRefused", "PaymentReceived.v2", "Pay"] {
            assert!(!resemble("PaymentReceived", other), "{other}");
        }
        assert!(!resemble("CustomerCreated", "CustomerUpdated"));
    }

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
