//! Reads literals, and reports other values where a literal is required.

use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::parse::Parser;
use syn::punctuated::Punctuated;
use syn::{Expr, ExprLit, Lit, LitStr, Token};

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

/// Formats one literal as written, or several as a list in brackets.
pub(crate) fn list(tokens: TokenStream) -> Option<String> {
    let literals = Punctuated::<Lit, Token![,]>::parse_terminated
        .parse2(tokens)
        .ok()?;
    let texts: Vec<String> = literals
        .iter()
        .map(|literal| literal.to_token_stream().to_string())
        .collect();
    match texts.as_slice() {
        [] => None,
        [only] => Some(only.clone()),
        several => Some(format!("[{}]", several.join(", "))),
    }
}

/// Adds the missing commas to a list of strings.
pub(crate) fn unseparated(value: &TokenStream) -> Option<String> {
    let mut tokens = value.clone().into_iter();
    let (Some(TokenTree::Group(list)), None) = (tokens.next(), tokens.next()) else {
        return None;
    };
    let mut names = Vec::new();
    for token in list.stream() {
        match token {
            TokenTree::Literal(name) => names.push(name.to_string()),
            TokenTree::Punct(comma) if comma.as_char() == ',' => {}
            _ => return None,
        }
    }
    (list.delimiter() == Delimiter::Bracket && names.len() > 1)
        .then(|| format!("[{}]", names.join(", ")))
}

/// Returns the last segment of a path, such as `OrderPlaced` for `events::OrderPlaced`.
pub(crate) fn last_name(value: &Expr) -> Option<String> {
    match peel(value) {
        Expr::Path(path) => path.path.segments.last().map(|last| last.ident.to_string()),
        _ => None,
    }
}

/// Reads a free-form string. `instead` is the suggestion if the value is an expression.
pub(crate) fn text(option: &AttrOption, value: &Expr, instead: &str) -> Result<LitStr, Diagnostic> {
    string(option, value, instead).map_err(|diagnostic| match literal(value) {
        Some(Lit::Char(letter)) => wrong_kind(option, value, &letter.value().to_string()),
        Some(other @ (Lit::Int(_) | Lit::Float(_) | Lit::Bool(_))) => {
            wrong_kind(option, value, &other.to_token_stream().to_string())
        }
        _ => diagnostic,
    })
}

fn wrong_kind(option: &AttrOption, value: &Expr, text: &str) -> Diagnostic {
    let name = option.name;
    Diagnostic::new(value, format!("`{name}` takes a string literal"))
        .help(format!("write `{name} = \"{}\"`", text.escape_default()))
}

/// Reads a string that has a fixed format. `instead` is the suggestion if the value is not a string.
pub(crate) fn string(
    option: &AttrOption,
    value: &Expr,
    instead: &str,
) -> Result<LitStr, Diagnostic> {
    let name = option.name;
    let Some(literal) = literal(value) else {
        return Err(Diagnostic::new(
            value,
            format!("`{name}` takes a string literal, not an expression"),
        )
        .help(instead));
    };
    let wrong = |found: &str| format!("`{name}` takes a string literal{found}");
    match literal {
        Lit::Str(text) if text.suffix().is_empty() => Ok(text.clone()),
        Lit::Str(text) => Err(Diagnostic::new(text, wrong(" without a suffix"))
            .help(format!("remove the `{}`", text.suffix()))),
        Lit::ByteStr(bytes) => {
            Err(Diagnostic::new(bytes, wrong(", found a byte string")).help("remove the `b`"))
        }
        Lit::CStr(text) => {
            Err(Diagnostic::new(text, wrong(", found a C string")).help("remove the `c`"))
        }
        other => Err(Diagnostic::new(other, wrong("")).help(instead)),
    }
}

/// Describes the kind of a literal, for "found ..." in an error.
pub(crate) fn article(literal: &Lit) -> &'static str {
    match literal {
        Lit::Str(_) => "a string",
        Lit::ByteStr(_) => "a byte string",
        Lit::CStr(_) => "a C string",
        Lit::Byte(_) => "a byte",
        Lit::Char(_) => "a character",
        Lit::Int(_) | Lit::Float(_) => "a number",
        Lit::Bool(_) => "a boolean",
        _ => "a literal",
    }
}
