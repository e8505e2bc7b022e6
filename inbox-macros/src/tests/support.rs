//! Runs the macro on source text and checks its errors.

use crate::diag::Diagnostics;
use crate::parse::Root;
use crate::stages;
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The attribute's arguments and the item without the attribute, with the spans of `source`.
pub(super) fn split(source: &str) -> (TokenStream, TokenStream) {
    let tokens: Vec<TokenTree> = source
        .parse::<TokenStream>()
        .expect("tokens")
        .into_iter()
        .collect();
    let position = tokens
        .iter()
        .position(is_handler_attribute)
        .expect("an attribute `#[inbox_handler]`");
    let TokenTree::Group(attribute) = &tokens[position] else {
        unreachable!()
    };
    let args = match attribute.stream().into_iter().last() {
        Some(TokenTree::Group(args)) => args.stream(),
        _ => TokenStream::new(),
    };
    let item = tokens[..position - 1]
        .iter()
        .chain(&tokens[position + 1..])
        .cloned()
        .collect();
    (args, item)
}

fn is_handler_attribute(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else {
        return false;
    };
    group.delimiter() == Delimiter::Bracket
        && matches!(group.stream().into_iter().next(), Some(TokenTree::Ident(name)) if name == "inbox_handler")
}

pub(super) const OPTIONS: &str = "the options are `consumer`, `on`, `from`, `id`, `created_at`, `timeout`, `max_attempts`, `retry`, \
                       `isolation`, `order_by`, `missing_key`, `batch`, `messages_per_transaction`, `mode`, `after_dead_letter`, `not_before`, `crate`";

pub(super) const PRODUCER_ID: &str = "use an id set by the producer, e.g. `id = \"message_id\"`; if it sets none, read about `Place::BrokerId`";

pub(super) const PICK: &str =
    "pick a stable name such as `\"billing\"`; messages are deduplicated per consumer";

/// The headline, the help (or nothing), the underlined text.
pub(super) type Expected<'s> = (&'s str, &'s str, &'s str);

/// Underlined when no token of the source fits.
pub(super) const ATTRIBUTE: &str = "<the attribute>";

pub(super) fn diagnostics(source: &str) -> Vec<(String, String, String)> {
    let (args, item) = split(source);
    let mut diag = Diagnostics::default();
    stages::generate(args, &item, Root::Crate("inbox_core"), &mut diag);
    let diagnostic = |(message, tokens): (String, proc_macro2::TokenStream)| {
        let (headline, help) = message.split_once("\nhelp: ").unwrap_or((&message, ""));
        let tokens: Vec<_> = tokens.into_iter().collect();
        let underlined = match (tokens.first(), tokens.last()) {
            (Some(first), Some(last)) => {
                &source[first.span().byte_range().start..last.span().byte_range().end]
            }
            _ => ATTRIBUTE,
        };
        (headline.to_owned(), help.to_owned(), underlined.to_owned())
    };
    diag.into_pairs().map(diagnostic).collect()
}

pub(super) fn assert_findings(source: &str, expected: &[Expected<'_>]) {
    let found = diagnostics(source);
    let found: Vec<Expected<'_>> = found
        .iter()
        .map(|(headline, help, at)| (&**headline, &**help, &**at))
        .collect();
    assert_eq!(found, expected, "\nin: {source}");
    for (headline, help, _) in found {
        assert_form(headline, help);
    }
}

/// Checks options on a valid function.
pub(super) fn assert_options(cases: &[(&str, &[Expected<'_>])]) {
    for (options, expected) in cases {
        let item = "async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), E> { Ok(()) }";
        assert_findings(&format!("#[inbox_handler({options})] {item}"), expected);
    }
}

/// Checks options other than the consumer on a valid batch handler.
pub(super) fn assert_batch_options(cases: &[(&str, &[Expected<'_>])]) {
    for (options, expected) in cases {
        let item = "async fn post(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), E> { Ok(()) }";
        assert_findings(
            &format!("#[inbox_handler(consumer = \"x\", {options})] {item}"),
            expected,
        );
    }
}

/// Checks options other than the consumer on a valid function.
pub(super) fn assert_further_options(cases: &[(&str, &[Expected<'_>])]) {
    for (options, expected) in cases {
        assert_options(&[(&format!("consumer = \"x\", {options}"), expected)]);
    }
}

/// Checks that each value of an option gets the same error, which underlines the value. `$` stands for the value in
/// `option` and in `headline`.
pub(super) fn assert_values(option: &str, values: &[&str], headline: &str, help: &str) {
    for value in values {
        let headline = headline.replace('$', value);
        assert_further_options(&[(&option.replace('$', value), &[(&headline, help, value)])]);
    }
}

/// Like [`assert_values`], but quotes each value.
pub(super) fn assert_strings(option: &str, values: &[&str], headline: &str, help: &str) {
    for value in values {
        assert_values(option, &[&format!("{value:?}")], headline, help);
    }
}

/// Checks items under a valid attribute.
pub(super) fn assert_items(cases: &[(&str, &[Expected<'_>])]) {
    for (item, expected) in cases {
        assert_findings(
            &format!("#[inbox_handler(consumer = \"billing\")] {item}"),
            expected,
        );
    }
}

/// Checks the style rules that every error message must follow.
fn assert_form(headline: &str, help: &str) {
    let begins_low = !headline.starts_with(char::is_uppercase);
    assert!(
        begins_low && !headline.ends_with('.'),
        "headline: {headline}"
    );
    assert!(!help.is_empty(), "no remedy for: {headline}");
    assert!(!help.ends_with('.'), "remedy: {help}");
    assert_eq!(help.matches('`').count() % 2, 0, "remedy: {help}");
}
