//! The `created_at` option.

use super::place::Place;
use super::{literal, no_identity};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, LitStr};

pub(crate) enum CreatedAt {
    Id,
    CloudEvents,
    At(Place),
}

impl CreatedAt {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let text = literal::string(option, value)?;
        match text.value().as_str() {
            "id" => Ok(Self::Id),
            "cloudevents" => Ok(Self::CloudEvents),
            other => {
                is_stable(&text, other.strip_prefix("header:").unwrap_or(other))?;
                Place::read(option, &text, &["id", "cloudevents"]).map(Self::At)
            }
        }
    }
}

/// Rejects timestamps that the broker or the transport attaches.
fn is_stable(text: &LitStr, name: &str) -> Result<(), Diagnostic> {
    match no_identity::why_no_time(name) {
        None => Ok(()),
        Some(why) => Err(Diagnostic::new(
            text,
            format!("`{}` cannot be a creation time: {why}", name.escape_debug()),
        )
        .help(r#"use a time that is the same in every copy, e.g. `created_at = "id"` for a UUIDv7 or ULID"#)),
    }
}
