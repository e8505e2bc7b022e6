//! Suggestions for unknown options.

use super::options::{AttrOption, OPTIONS, named};
use super::suggest::{self, snake_case};

/// Words that name a subscription, which is configured on the builder's sources.
const SUBSCRIPTION: &[&str] = &[
    "queue",
    "queues",
    "topic",
    "topics",
    "subject",
    "stream",
    "exchange",
    "routing_key",
    "channel",
];

/// Words in `retry(..)` that, with an integer value, mean the number of attempts.
const ATTEMPTS: &[&str] = &["max", "maximum", "limit", "up_to", "times", "count"];

const CRON: &str = r#"source("nightly", Cron::new("settle", "0 2 * * *"))"#;

/// Words that name a setting of the whole inbox, and the method of the builder that sets it.
const BUILDER_SETTINGS: [(&str, &str); 10] = [
    ("concurrency", "concurrency(4)"),
    ("workers", "concurrency(4)"),
    ("prefetch", "prefetch(8)"),
    ("state", "state(value)"),
    ("table", "tables(tables)"),
    ("tables", "tables(tables)"),
    ("lease", "lease(duration)"),
    ("retention", "retention(duration)"),
    ("cron", CRON),
    ("schedule", CRON),
];

/// Returns the option that an unknown word most likely means.
pub(crate) fn meant(options: &'static [AttrOption], word: &str) -> Option<&'static AttrOption> {
    let word = snake_case(word);
    options
        .iter()
        .find(|option| option.words.contains(&word.as_str()))
        .or_else(|| {
            let near = suggest::nearest(&word, options.iter().map(|option| option.name))?;
            named(options, near)
        })
}

/// Returns the suggestion for an unknown option of the attribute.
pub(crate) fn remedy(unknown: &str) -> String {
    let word = snake_case(unknown);
    let word = word.as_str();
    if word == "key" {
        return r#"write `id = ".."` for the message id, or `order_by = ".."` for the ordering key"#.to_owned();
    }
    if matches!(word, "middleware" | "dead_letter_hook") {
        return format!("add it when you register the handler: `name::handler().{word}(function)`");
    }
    if SUBSCRIPTION.contains(&word) {
        return r#"the subscription belongs to the inbox builder; use `consumer = "..."`, and `from = "..."` to name one of several sources"#
            .to_owned();
    }
    if let Some((_, method)) = BUILDER_SETTINGS.iter().find(|(name, _)| *name == word) {
        return format!("this belongs to the inbox builder: `.{method}`");
    }
    for whole in OPTIONS {
        if let Some(part) = named(whole.parts, word) {
            let others = whole.parts.iter().filter(|other| other.is_required());
            let examples: Vec<&str> = others
                .chain([part].into_iter().filter(|part| !part.is_required()))
                .map(|part| part.example)
                .collect();
            return format!("write it as `{}({})`", whole.name, examples.join(", "));
        }
    }
    instead(OPTIONS, word)
}

/// Returns the suggestion for an unknown option nested in `whole`. `count` is its value, if that is an integer.
pub(crate) fn remedy_within(whole: &AttrOption, unknown: &str, count: Option<u32>) -> String {
    let word = snake_case(unknown);
    if let Some(count) = count.filter(|_| whole.name == "retry" && ATTEMPTS.contains(&&*word)) {
        return format!(
            "for the number of attempts write `max_attempts = {count}`, outside of `retry(..)`"
        );
    }
    let has_word = |option: &AttrOption| option.words.contains(&word.as_str());
    let is_outer = |option: &&AttrOption| {
        option.name != whole.name && (option.name == word || has_word(option))
    };
    if !whole.parts.iter().any(has_word)
        && let Some(outer) = OPTIONS.iter().find(is_outer)
    {
        return format!("write it after the parentheses: `, {}`", outer.example);
    }
    instead(whole.parts, &word)
}

fn instead(options: &'static [AttrOption], word: &str) -> String {
    match meant(options, word) {
        Some(meant) if meant.words.contains(&word) => format!("use `{}`", meant.example),
        Some(near) => format!("did you mean `{}`?", near.name),
        None => {
            let names: Vec<String> = options
                .iter()
                .map(|option| format!("`{}`", option.name))
                .collect();
            format!("the options are {}", names.join(", "))
        }
    }
}
