//! Checks that the attribute's documentation matches the parser.

use super::expansion::generated;
use super::support::diagnostics;
use crate::parse::options::OPTIONS;
use std::path::Path;

#[test]
fn the_documented_options_match_the_parser() {
    let mut rows = Vec::new();
    for option in OPTIONS {
        rows.push(format!("| `{}` | {}", option.example, option.default));
        rows.extend(option.parts.iter().map(|part| {
            format!(
                "| `{}` in `{}(..)` | {}",
                part.example, option.name, part.default
            )
        }));
    }
    let document = document();
    let documented: Vec<&str> = document
        .lines()
        .skip_while(|line| *line != "| option | default | meaning |")
        .skip(2)
        .map_while(|row| Some(row.rsplit_once(" | ")?.0))
        .collect();
    assert_eq!(documented, rows);
}

#[test]
fn the_documented_error_matches_the_macro_output() {
    let found = diagnostics(
        "#[inbox_handler(consumer = \"billing\")] async fn charge(order: OrderPlaced) -> Result<(), E> { Ok(()) }",
    );
    let [(headline, help, _)] = found.as_slice() else {
        panic!("{found:?}");
    };
    let shown = format!("error: {headline}\n       help: {help}\n");
    assert!(document().contains(&shown), "the error is:\n{shown}");
}

/// The documentation omits paths, doc comments and attributes, and breaks lines in other places.
#[test]
fn the_documented_expansion_matches_the_macro_output() {
    let tokens = |code: &str| -> String {
        let lines = code.lines().map(str::trim);
        let code: String = lines
            .filter(|line| !line.starts_with(['/', '#']))
            .flat_map(str::split_whitespace)
            .collect();
        ["::inbox_core::__private::", "::core::convert::", "__", ","]
            .iter()
            .fold(code, |code, noise| code.replace(noise, ""))
    };
    let expansion = generated(
        "#[inbox_handler(consumer = \"billing\")] \
         pub async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {}",
    );
    let is_shown = tokens(&document()).contains(&tokens(&expansion));
    assert!(is_shown, "the expansion is:\n{expansion}");
}

fn document() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../inbox-runtime/docs/attribute.md");
    std::fs::read_to_string(path).expect("the documentation of the attribute")
}
