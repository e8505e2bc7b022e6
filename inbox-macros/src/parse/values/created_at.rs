//! The `created_at` option.

use super::place::{self, Examples, Place};
use super::{literal, no_identity};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::{self, bare};
use syn::{Expr, LitStr};

pub(crate) enum CreatedAt {
    Id,
    CloudEvents,
    At(Place),
}

const FORMS: &str =
    r#"the time sources are `"id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#;

impl CreatedAt {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let instead = place::called(value)
            .or_else(|| meant(&literal::last_name(value)?))
            .unwrap_or_else(|| "id".to_owned());
        let text = literal::string(option, value, &format!("write `created_at = {instead:?}`"))?;
        let places = Examples {
            option,
            header: "created-at",
            pointer: "/created_at",
        };
        let Some(place) = places.place(&text).transpose()? else {
            return plain(&text, &text.value());
        };
        if let Place::Header(name) = &place {
            is_stable(&text, &name.value())?;
        }
        Ok(Self::At(place))
    }
}

fn plain(text: &LitStr, given: &str) -> Result<CreatedAt, Diagnostic> {
    match given {
        "id" => return Ok(CreatedAt::Id),
        "cloudevents" => return Ok(CreatedAt::CloudEvents),
        _ => {}
    }
    if given.trim().is_empty() {
        return Err(Diagnostic::new(text, "the time source is empty").help(FORMS));
    }
    is_stable(text, given)?;
    let remedy = match place::meant(given).or_else(|| meant(given)) {
        Some(meant) => format!("did you mean `{meant:?}`?"),
        None => FORMS.to_owned(),
    };
    Err(Diagnostic::new(
        text,
        format!("unknown time source `{}`", given.escape_debug()),
    )
    .help(remedy))
}

fn meant(word: &str) -> Option<String> {
    let meant = match &*bare(word) {
        "id" | "messageid" | "uuid" | "uuid7" | "uuidv7" | "ulid" => "id",
        "outbox" => "header:created-at",
        other => suggest::nearest(other, ["cloudevents"])?,
    };
    Some(meant.to_owned())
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
