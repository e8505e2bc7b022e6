//! The `order_by` option.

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

/// Brokers' names for their ordering key, in lowercase without separators.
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

/// Names of values that are unique to each message, and therefore useless for ordering.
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
            format!("`{shown}` cannot be an ordering key: it is different for every message"),
        )
        .help(format!(
            "use a value that related messages have in common, e.g. `{}`",
            option.example
        )));
    }
    let remedy = match meant(given) {
        Some(meant) => format!("did you mean `\"{}\"`?", meant.escape_debug()),
        None => FORMS.to_owned(),
    };
    Err(Diagnostic::new(text, format!("unknown ordering key `{shown}`")).help(remedy))
}

/// Suggests an ordering key for an unknown word.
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
