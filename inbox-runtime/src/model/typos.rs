//! Notices a type that a handler misses by one letter. While another consumer takes it, nothing else would.

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};

use inbox_core::HandlerSpec;

use super::handler::takes_type;
use super::wording::place;

/// Types come from producers, so there may be any number.
const MOST_TYPES: usize = 1000;

/// The types that were looked at.
#[derive(Default)]
pub(crate) struct Typos(Mutex<HashSet<String>>);

impl Typos {
    /// Logs an error, once for each type.
    pub(crate) fn look_at<'s>(
        &self,
        type_name: &str,
        specs: impl Iterator<Item = &'s HandlerSpec> + Clone,
    ) {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.contains(type_name) || seen.len() >= MOST_TYPES {
            return;
        }
        seen.insert(type_name.to_owned());
        let all = specs.clone();
        for spec in specs {
            let is_served = all
                .clone()
                .any(|other| other.consumer == spec.consumer && takes_type(other, Some(type_name)));
            if let Some(named) = spec
                .on
                .iter()
                .find(|named| !is_served && is_nearly(named, type_name))
            {
                tracing::error!(
                    "messages of type {type_name:?} are acknowledged without {}, which takes {named:?}; if that is a typo \
                     in its `on`, correct it and have them sent again",
                    place(spec)
                );
            }
        }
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
