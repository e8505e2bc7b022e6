//! The isolation of the handler's transaction.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::{self, snake_case};
use syn::Expr;

#[derive(Clone, Copy)]
pub(crate) enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl Isolation {
    const NAMED: [(&'static str, Self); 3] = [
        ("read committed", Self::ReadCommitted),
        ("repeatable read", Self::RepeatableRead),
        ("serializable", Self::Serializable),
    ];

    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let named = literal::last_name(value).and_then(|name| nearest(&snake_case(&name)));
        let instead = match named {
            Some(near) => format!("write `{} = \"{near}\"`", option.name),
            None => format!("write `{}`", option.example),
        };
        let text = literal::string(option, value, &instead)?;
        let given = text.value();
        if let Some((_, level)) = Self::NAMED.into_iter().find(|(name, _)| *name == given) {
            return Ok(level);
        }
        let remedy = if let Some(near) = nearest(&given) {
            format!("did you mean `\"{near}\"`?")
        } else {
            let names: Vec<String> = Self::NAMED
                .into_iter()
                .map(|(name, _)| format!("`\"{name}\"`"))
                .collect();
            format!("the levels are {}", names.join(", "))
        };
        let headline = if given.trim().is_empty() {
            "the isolation level is empty".to_owned()
        } else {
            format!("unknown isolation level `{}`", given.escape_debug())
        };
        Err(Diagnostic::new(&text, headline).help(remedy))
    }
}

fn nearest(given: &str) -> Option<&'static str> {
    let given = plain(given);
    // Do not treat this as a misspelling of "read committed". It is a real level, and too weak for the guarantee.
    if given == "read uncommitted" {
        return None;
    }
    suggest::nearest(&given, Isolation::NAMED.into_iter().map(|(name, _)| name))
}

/// Converts `READ_COMMITTED`, `read-committed` and ` Read Committed ` to `read committed`.
fn plain(given: &str) -> String {
    given
        .to_ascii_lowercase()
        .replace(['_', '-'], " ")
        .trim()
        .to_owned()
}
