//! Reads literals, and reports other values where a literal is required.

use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, ExprLit, Lit, LitStr};

/// Removes the invisible groups around a `$value:expr` from a `macro_rules!`.
pub(crate) fn peel(value: &Expr) -> &Expr {
    match value {
        Expr::Group(group) => peel(&group.expr),
        other => other,
    }
}

pub(crate) fn literal(value: &Expr) -> Option<&Lit> {
    match peel(value) {
        Expr::Lit(ExprLit { lit, attrs }) if attrs.is_empty() => Some(lit),
        _ => None,
    }
}

pub(crate) fn string(option: &AttrOption, value: &Expr) -> Result<LitStr, Diagnostic> {
    match literal(value) {
        Some(Lit::Str(text)) if text.suffix().is_empty() => Ok(text.clone()),
        _ => {
            let headline = format!("`{}` takes a string literal", option.name);
            Err(Diagnostic::new(value, headline).help(option.hint()))
        }
    }
}

/// Reads a string literal, or returns `None` for an expression that may be a constant, which the compiler checks.
pub(super) fn string_or_constant(
    option: &AttrOption,
    value: &Expr,
) -> Result<Option<LitStr>, Diagnostic> {
    match peel(value) {
        Expr::Path(_) | Expr::Field(_) | Expr::Macro(_) | Expr::Call(_) | Expr::MethodCall(_) => {
            Ok(None)
        }
        _ => string(option, value).map(Some).map_err(|_| {
            let headline = format!("`{}` takes a string literal or a constant", option.name);
            Diagnostic::new(value, headline).help(option.hint())
        }),
    }
}

/// Reads a string that names one of a few values.
///
/// The error lists them all, because the nearest spelling can mean something else.
pub(crate) fn choice<T: Copy>(
    option: &AttrOption,
    value: &Expr,
    choices: &[(&str, T)],
) -> Result<T, Diagnostic> {
    let text = string(option, value)?;
    if let Some(&(_, choice)) = choices.iter().find(|(name, _)| *name == text.value()) {
        return Ok(choice);
    }
    let names: Vec<String> = choices
        .iter()
        .map(|(name, _)| format!("`{name:?}`"))
        .collect();
    let headline = format!("`{}` cannot be `{:?}`", option.name, text.value());
    Err(Diagnostic::new(text, headline).help(format!("write one of {}", names.join(", "))))
}
