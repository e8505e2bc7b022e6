//! What orders messages among each other.

use super::literal;
use super::place::{self, Examples, Place};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::{self, bare, snake_case};
use syn::{Expr, LitStr};

pub(crate) enum OrderBy {
    Key,
    At(Place),
}

const FORMS: &str = r#"the ordering keys are `"key"`, `"header:NAME"`, `"payload:/json/pointer"`"#;

/// What brokers call the key that their messages are ordered by, without case and separators.
const KEYS: [&str; 15] = [
    "key",
    "messagekey",
    "recordkey",
    "brokerkey",
    "orderingkey",
    "orderkey",
    "partition",
    "partitionkey",
    "routingkey",
    "group",
    "groupid",
    "messagegroup",
    "messagegroupid",
    "session",
    "sessionid",
];

/// What differs from message to message: the identities of `id = ".."`, and what people call them.
const UNIQUE: [&str; 5] = ["messageid", "cloudevents", "id", "eventid", "uuid"];

impl OrderBy {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let named = || meant(&snake_case(&literal::last_name(value)?));
        let instead = match place::called(value).or_else(named) {
            Some(meant) => format!("write `order_by = \"{}\"`", meant.escape_debug()),
            None => format!("write `{}`", option.example),
        };
        let text = literal::string(option, value, &instead)?;
        let places = Examples {
            option,
            header: "x-account",
            pointer: "/account",
        };
        match places.place(&text) {
            Some(place) => Ok(Self::At(place?)),
            None => plain(option, &text, &text.value()),
        }
    }
}

fn plain(option: &AttrOption, text: &LitStr, given: &str) -> Result<OrderBy, Diagnostic> {
    if given == "key" {
        return Ok(OrderBy::Key);
    }
    if given.trim().is_empty() {
        return Err(Diagnostic::new(text, "the ordering key is empty").help(FORMS));
    }
    let shown = given.escape_debug();
    if UNIQUE.contains(&&*bare(given)) {
        return Err(Diagnostic::new(
            text,
            format!("`{shown}` orders nothing: every message has one of its own"),
        )
        .help(format!(
            "name what messages of one order have in common, e.g. `{}`",
            option.example
        )));
    }
    let remedy = match meant(given) {
        Some(meant) => format!("did you mean `\"{}\"`?", meant.escape_debug()),
        None => FORMS.to_owned(),
    };
    Err(Diagnostic::new(text, format!("unknown ordering key `{shown}`")).help(remedy))
}

/// What is meant by a word that is no ordering key.
fn meant(given: &str) -> Option<String> {
    let given = given.trim();
    if KEYS.contains(&&*bare(given)) {
        return Some("key".to_owned());
    }
    if let Some(place) = place::meant(given) {
        return Some(place);
    }
    if let Some(near) = suggest::nearest(&given.to_lowercase(), ["key"]) {
        return Some(near.to_owned());
    }
    // `account`, `order.account`: most likely a property of the payload.
    let is_path = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.');
    (!UNIQUE.contains(&&*bare(given)) && given.chars().all(is_path) && !given.is_empty())
        .then(|| format!("payload:{}", place::slashed(given)))
}
