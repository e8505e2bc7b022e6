//! Positive integers.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, Lit};

pub(crate) const MAX_ATTEMPTS: u32 = 1000;
pub(crate) const MAX_MESSAGES: u32 = 10_000;

pub(crate) fn read(option: &AttrOption, value: &Expr, max: u32) -> Result<u32, Diagnostic> {
    if let Some(Lit::Int(number)) = literal::literal(value)
        && number.suffix().is_empty()
        && let Ok(number) = number.base10_parse()
        && (1..=max).contains(&number)
    {
        return Ok(number);
    }
    let headline = format!(
        "`{}` takes a plain whole number from 1 to {max}",
        option.name
    );
    Err(Diagnostic::new(value, headline).help(option.hint()))
}
