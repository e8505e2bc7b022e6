//! Tests that the attribute triggers no rustc or clippy lints: clippy must report the same lints with and without it.

// clippy does not recognize helpers as test code.
#![allow(clippy::expect_used)]

use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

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

/// Finds the artifacts that cargo built for this test. The flags match `tests/run`, so no dependency is rebuilt.
static ARTIFACTS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["test", "--no-run", "--workspace", "--all-features"]);
    cargo.args(["--test", env!("CARGO_CRATE_NAME"), "--message-format=json"]);
    // Cargo sets these for a test, and some build scripts run again when they change.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    let output = cargo.output().expect("cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    json_lines(&output.stdout)
});

fn files_of(artifact: &Value) -> impl Iterator<Item = &str> {
    let files = artifact["filenames"].as_array().into_iter().flatten();
    files.filter_map(Value::as_str)
}

fn library(name: &str) -> &'static Path {
    let mut files: Vec<&str> = ARTIFACTS
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name)
        .flat_map(files_of)
        .filter(|file| file.ends_with(".rmeta"))
        .collect();
    // Procedural macros can have several builds. The core's metadata contains the hash of the one that it uses.
    if files.len() > 1 && name != "inbox_core" {
        let core = fs::read(library("inbox_core")).expect("the core's metadata");
        let core = String::from_utf8_lossy(&core);
        files.retain(|file| {
            core.contains(
                file.trim_end_matches(".rmeta")
                    .rsplit('-')
                    .next()
                    .expect("a hash"),
            )
        });
    }
    assert_eq!(files.len(), 1, "builds of `{name}`: {files:?}");
    Path::new(files[0])
}

fn json_lines(output: &[u8]) -> Vec<Value> {
    let text = String::from_utf8_lossy(output);
    let parse = |line| serde_json::from_str(line).expect(&text);
    text.lines().map(parse).collect()
}

/// Runs clippy on `source` as a library called `name`, and returns its lints.
fn clippy(name: &str, source: &str, edition: &str) -> Found {
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.rs"));
    fs::write(&file, source).expect("the file is writable");
    let mut clippy = Command::new(Path::new(env!("CARGO")).with_file_name("clippy-driver"));
    clippy.arg(file).args(["--edition", edition]);
    clippy.args(["--crate-type=lib", "--emit=metadata", "--error-format=json"]);
    clippy.args(["--out-dir", env!("CARGO_TARGET_TMPDIR")]);
    for name in ["inbox_core", "serde", "sqlx", "tracing"] {
        clippy.arg(format!("--extern={name}={}", library(name).display()));
    }
    // Cargo gives each build its own folder.
    let files = ARTIFACTS.iter().flat_map(files_of);
    let folders: BTreeSet<_> = files.filter_map(|file| Path::new(file).parent()).collect();
    for folder in folders {
        clippy.arg(format!("-Ldependency={}", folder.display()));
    }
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
