//! Whether one message type may be a typo of another.

use strsim::osa_distance;

/// Whether one letter or the spelling is all that differs. Strict, since a mistake here makes dead letters.
pub(super) fn is_nearly(one: &str, other: &str) -> bool {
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
