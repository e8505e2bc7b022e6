//! The `id` option.

use super::place::{self, Examples, Place};
use super::{literal, no_identity};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::{self, snake_case};
use syn::{Expr, LitStr};

pub(crate) enum IdFrom {
    MessageId,
    CloudEvents,
    At(Place),
}

const FORMS: &str = r#"the id sources are `"message_id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#;

impl IdFrom {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let instead = place::called(value)
            .or_else(|| {
                literal::last_name(value)
                    .and_then(|name| nearest(&snake_case(&name)))
                    .map(ToOwned::to_owned)
            })
            .unwrap_or_else(|| "message_id".to_owned());
        let text = literal::string(
            option,
            value,
            &format!("write `id = \"{}\"`", instead.escape_debug()),
        )?;
        let places = Examples {
            option,
            header: "x-event-id",
            pointer: "/order/id",
        };
        match places.place(&text) {
            Some(place) => {
                let place = place?;
                if let Place::Header(name) = &place {
                    identifies(&text, &name.value())?;
                }
                Ok(Self::At(place))
            }
            None => plain(&text, &text.value()),
        }
    }
}

fn plain(text: &LitStr, given: &str) -> Result<IdFrom, Diagnostic> {
    match given {
        "message_id" => return Ok(IdFrom::MessageId),
        "cloudevents" => return Ok(IdFrom::CloudEvents),
        _ => {}
    }
    if given.trim().is_empty() {
        return Err(Diagnostic::new(text, "the id source is empty").help(FORMS));
    }
    identifies(text, given)?;
    let near = || nearest(&given.to_lowercase()).map(ToOwned::to_owned);
    let remedy = match near().or_else(|| place::meant(given)) {
        Some(near) => format!("did you mean `\"{}\"`?", near.escape_debug()),
        None => FORMS.to_owned(),
    };
    Err(Diagnostic::new(
        text,
        format!("unknown id source `{}`", given.escape_debug()),
    )
    .help(remedy))
}

fn nearest(word: &str) -> Option<&'static str> {
    suggest::nearest(word, ["message_id", "cloudevents"])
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
