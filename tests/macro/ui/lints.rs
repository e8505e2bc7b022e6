//! Tests that the attribute triggers no rustc or clippy lints: clippy must report the same lints with and without it.

// clippy does not recognize helpers as test code.
#![allow(clippy::expect_used)]

mod compiler;

use compiler::json_lines;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const HANDLERS: &str = include_str!("lints/handlers.rs");
const EDITIONS: [&str; 3] = ["2018", "2021", "2024"];

/// `restriction` lints that fire again where the expansion repeats the signature's types.
const OF_RESTRICTION: [&str; 7] = [
    "clippy::absolute_paths",
    "clippy::arbitrary_source_item_ordering",
    "clippy::missing_inline_in_public_items",
    "clippy::question_mark_used",
    "clippy::shadow_reuse",
    "clippy::single_call_fn",
    "clippy::single_char_lifetime_names",
];

/// A lint, with the line and the text that it points at.
type Found = BTreeSet<(String, u64, String)>;

/// Blanks out the attribute, so that all other code keeps its line numbers.
fn without_attribute(source: &str) -> String {
    let line = |line: &str| match line.trim_start() {
        attribute if attribute.starts_with("#[inbox_handler(") => String::new(),
        _ => line.to_owned(),
    };
    source.lines().map(|text| line(text) + "\n").collect()
}

/// Runs clippy on `source` as a library called `name`, and returns its lints.
fn clippy(name: &str, source: &str, edition: &str) -> Found {
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.rs"));
    fs::write(&file, source).expect("the file is writable");
    let libraries = ["inbox_core", "serde", "sqlx", "tracing"];
    let mut clippy = compiler::command("clippy-driver", &libraries);
    clippy.arg(file).args(["--edition", edition]);
    clippy.args(["--crate-type=lib", "--error-format=json"]);
    let output = clippy.output().expect("clippy starts");
    let messages = json_lines(&output.stderr);
    assert!(output.status.success(), "edition {edition}: {messages:#?}");
    let place = |message: &Value| {
        let code = message["code"]["code"].as_str()?.to_owned();
        let spans = message["spans"].as_array()?;
        let span = spans.iter().find(|span| span["is_primary"] == true)?;
        let text = &span["text"][0];
        let columns = |key: &str| {
            text[key]
                .as_u64()
                .and_then(|column| usize::try_from(column).ok())
        };
        let underlined: String = text["text"]
            .as_str()?
            .chars()
            .take(columns("highlight_end")? - 1)
            .skip(columns("highlight_start")? - 1)
            .collect();
        Some((code, span["line_start"].as_u64()?, underlined))
    };
    messages.iter().filter_map(place).collect()
}

mod slow {
    use super::*;

    #[test]
    fn clippy_finds_nothing_in_the_generated_code() {
        for edition in EDITIONS {
            let with = clippy("with", HANDLERS, edition);
            let without = clippy("without", &without_attribute(HANDLERS), edition);
            let added: Vec<_> = with
                .difference(&without)
                .filter(|(code, ..)| !OF_RESTRICTION.contains(&code.as_str()))
                .collect();
            assert!(added.is_empty(), "edition {edition}: {added:#?}");
        }
    }

    #[test]
    fn clippy_checks_handler_bodies() {
        let line = |text: &str| {
            let line = HANDLERS.lines().position(|line| line.contains(text));
            line.map(|line| line as u64 + 1)
                .expect("a line of the handlers")
        };
        for edition in EDITIONS {
            let with = clippy("bodies", HANDLERS, edition);
            for (code, text, underlined) in [
                ("unused_variables", "let unused", "unused"),
                ("dead_code", "async fn unused", "unused"),
                ("clippy::redundant_clone", "let unused", ".clone()"),
                (
                    "clippy::question_mark_used",
                    "savepoint().await?",
                    "tx.savepoint().await?.release().await?",
                ),
            ] {
                let expected = (code.to_owned(), line(text), underlined.to_owned());
                assert!(
                    with.contains(&expected),
                    "edition {edition}: {expected:?} is not in {with:#?}"
                );
            }
        }
    }
}
