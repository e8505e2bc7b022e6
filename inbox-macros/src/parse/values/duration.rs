//! Durations: a whole number and a unit.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use std::time::Duration;
use syn::Expr;

/// Reads a duration that is above zero and at most `max`, which has the same format.
pub(crate) fn read(option: &AttrOption, value: &Expr, max: &str) -> Result<Duration, Diagnostic> {
    let given = literal::string(option, value)?.value();
    let rule = match parse(&given) {
        Some(duration) if !duration.is_zero() && Some(duration) <= parse(max) => {
            return Ok(duration);
        }
        Some(_) => format!("must be above zero and at most `{max}`"),
        None => "takes a whole number and a unit (`ms`, `s`, `m` or `h`)".to_owned(),
    };
    let headline = format!("`{}` {rule}, found `{given:?}`", option.name);
    Err(Diagnostic::new(value, headline).help(option.hint()))
}

fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit())?);
    let millis: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    Some(Duration::from_millis(
        millis.saturating_mul(digits.parse().ok()?),
    ))
}
