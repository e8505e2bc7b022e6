//! The `id` option.

use super::place::Place;
use super::{literal, no_identity};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, LitStr};

pub(crate) enum IdFrom {
    MessageId,
    CloudEvents,
    At(Place),
}

impl IdFrom {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let text = literal::string(option, value)?;
        match text.value().as_str() {
            "message_id" => Ok(Self::MessageId),
            "cloudevents" => Ok(Self::CloudEvents),
            other => {
                identifies(&text, other.strip_prefix("header:").unwrap_or(other))?;
                Place::read(option, &text, &["message_id", "cloudevents"]).map(Self::At)
            }
        }
    }
}

/// Rejects values that the broker or the transport attaches.
fn identifies(text: &LitStr, name: &str) -> Result<(), Diagnostic> {
    match no_identity::why(name) {
        None => Ok(()),
        Some(why) => Err(Diagnostic::new(
            text,
            format!("`{}` cannot identify a message: {why}", name.escape_debug()),
        )
        .help(r#"use an id set by the producer, e.g. `id = "message_id"`"#)),
    }
}
