//! Suggestions for unknown options.

use super::options::{AttrOption, named};
use super::suggest;

/// The names that other libraries use for our options.
const SYNONYMS: [(&str, &str); 12] = [
    ("name", "consumer"),
    ("group", "consumer"),
    ("event", "on"),
    ("type", "on"),
    ("source", "from"),
    ("queue", "from"),
    ("topic", "from"),
    ("idempotency_key", "id"),
    ("retries", "max_attempts"),
    ("backoff", "retry"),
    ("partition_key", "order_by"),
    ("batch_size", "batch"),
];

/// Returns the option that an unknown word is a part, a synonym or a misspelling of.
pub(crate) fn meant(options: &'static [AttrOption], word: &str) -> Option<&'static AttrOption> {
    if let Some(whole) = options.iter().find(|it| named(it.parts, word).is_some()) {
        return Some(whole);
    }
    let name = match SYNONYMS.iter().find(|(synonym, _)| *synonym == word) {
        Some(&(_, name)) => name,
        None => suggest::nearest(word, options.iter().map(|option| option.name))?,
    };
    named(options, name)
}

/// Returns the help for a word that is none of `options`.
pub(crate) fn remedy(options: &'static [AttrOption], word: &str) -> String {
    match meant(options, word) {
        Some(whole) if named(whole.parts, word).is_some() => {
            format!("write it inside `{}(..)`", whole.name)
        }
        Some(meant) => format!("did you mean `{}`?", meant.name),
        None => {
            let names: Vec<String> = options
                .iter()
                .map(|option| format!("`{}`", option.name))
                .collect();
            format!("the options are {}", names.join(", "))
        }
    }
}
