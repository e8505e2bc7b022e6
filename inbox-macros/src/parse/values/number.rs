//! Positive integers.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, Lit};

/// The valid range of an integer option, and the text of its error.
pub(crate) struct Limits {
    max: u32,
    /// Explains the value 1, which is suggested instead of 0.
    one: &'static str,
}

pub(crate) const ATTEMPTS: Limits = Limits {
    max: 1000,
    one: "to dead-letter a message after its first failure",
};

pub(crate) const MESSAGES: Limits = Limits {
    max: 10_000,
    one: "for one message at a time",
};

pub(crate) fn read(option: &AttrOption, value: &Expr, limits: &Limits) -> Result<u32, Diagnostic> {
    let name = option.name;
    let Limits { max, one } = limits;
    let number = match literal::literal(value) {
        Some(Lit::Int(number)) if number.suffix().is_empty() => number,
        Some(Lit::Int(number)) => {
            return Err(
                Diagnostic::new(number, format!("`{name}` takes a plain whole number"))
                    .help(format!("write `{name} = {}`", number.base10_digits())),
            );
        }
        Some(Lit::Str(text)) if text.value().parse::<u32>().is_ok_and(|number| number > 0) => {
            return Err(Diagnostic::new(
                text,
                format!("`{name}` takes a whole number, found a string"),
            )
            .help(format!("write `{name} = {}`", text.value())));
        }
        _ => {
            return Err(Diagnostic::new(
                value,
                format!("`{name}` takes a whole number, 1 or more"),
            )
            .help(format!("write `{}`", option.example)));
        }
    };
    match number.base10_parse::<u32>() {
        Ok(0) => Err(
            Diagnostic::new(number, format!("`{name} = 0` would never run the handler"))
                .help(format!("write `{name} = 1` {one}")),
        ),
        Ok(count) if count <= *max => Ok(count),
        _ => Err(Diagnostic::new(
            number,
            format!(
                "`{name}` is at most {max}, found {}",
                number.base10_digits()
            ),
        )
        .help(format!("write `{name} = {max}`"))),
    }
}
