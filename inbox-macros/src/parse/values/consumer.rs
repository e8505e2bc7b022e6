//! The name of a consumer, which is stored with every message that it processed.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, LitStr};

/// The width of the column.
const MAX_CHARS: usize = 128;

pub(crate) enum Consumer {
    Literal(LitStr),
    Constant(Box<Expr>),
}

pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Consumer, Diagnostic> {
    let Some(text) = literal::string_or_constant(option, value)? else {
        return Ok(Consumer::Constant(Box::new(value.clone())));
    };
    let name = text.value();
    let pick = r#"pick a stable name such as `"billing"`; messages are deduplicated per consumer"#;
    let diagnostic = if name.is_empty() {
        Diagnostic::new(&text, "the consumer name is empty").help(pick)
    } else if let Some(offender) = name.chars().find(|letter| !is_allowed(*letter)) {
        Diagnostic::new(
            &text,
            format!("the consumer name contains `{}`", offender.escape_debug()),
        )
        .help("use ASCII letters, digits, `_`, `-` and `.`")
    } else if name.len() > MAX_CHARS {
        let length = name.len();
        Diagnostic::new(
            &text,
            format!("the consumer name has {length} characters, at most {MAX_CHARS} are allowed"),
        )
        .help("shorten it")
    } else {
        return Ok(Consumer::Literal(text));
    };
    Err(diagnostic)
}

const fn is_allowed(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-' | '.')
}
