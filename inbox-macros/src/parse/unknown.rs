//! Suggestions for unknown options.

use super::options::{AttrOption, named};
use super::suggest;

/// The names that other libraries use for our options, if the value means the same. A `topic` is not the name of a
/// source, and `retries` counts one less than `max_attempts`.
const SYNONYMS: [(&str, &str); 9] = [
    ("name", "consumer"),
    ("group", "consumer"),
    ("event", "on"),
    ("type", "on"),
    ("source", "from"),
    ("idempotency_key", "id"),
    ("backoff", "retry"),
    ("partition_key", "order_by"),
    ("batch_size", "batch"),
];

/// The help for a user who may want either of the two features.
pub(super) const HOOK_OR_OPTION: &str = "to run a function for a dead letter, register \
    `name::handler().dead_letter_hook(..)`; `after_dead_letter` only sets whether its ordering key is blocked";

/// The features that other libraries set on a handler, each with its place here.
const ELSEWHERE: [(&[&str], &str); 2] = [
    (
        &["rate_limit", "rate", "throttle", "limited"],
        "declare the limit with the builder's `.rate_limit(name, rate)`, and make the call in \
         `steps.limited(name).run(..)`",
    ),
    (
        &["cron", "schedule", "every", "interval"],
        "add the schedule as a source with the builder's `.source(source, Cron::new(name, expression))`, and name \
         that source in `from`",
    ),
];

/// Returns the option that an unknown word is a part, a synonym or a misspelling of.
pub(crate) fn meant(options: &'static [AttrOption], word: &str) -> Option<&'static AttrOption> {
    if let Some(whole) = options.iter().find(|it| named(it.parts, word).is_some()) {
        return Some(whole);
    }
    match SYNONYMS.iter().find(|(synonym, _)| *synonym == word) {
        Some(&(_, name)) => named(options, name),
        None if ELSEWHERE.iter().any(|(words, _)| words.contains(&word)) => None,
        None => options.iter().find(|it| suggest::misspells(word, it.name)),
    }
}

/// Returns the help for a word that is none of `options`.
pub(crate) fn remedy(options: &'static [AttrOption], word: &str) -> String {
    match meant(options, word) {
        Some(whole) if named(whole.parts, word).is_some() => {
            format!("write it inside `{}(..)`", whole.name)
        }
        Some(meant) => format!("did you mean `{}`?", meant.name),
        None if word.contains("dead_letter") => HOOK_OR_OPTION.to_owned(),
        None if let Some((_, help)) = ELSEWHERE.iter().find(|(words, _)| words.contains(&word)) => {
            (*help).to_owned()
        }
        None => {
            let names: Vec<String> = options
                .iter()
                .map(|option| format!("`{}`", option.name))
                .collect();
            format!("the options are {}", names.join(", "))
        }
    }
}
