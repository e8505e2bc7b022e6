//! The mode, and the options that only a stored handler has.

use super::literal;
use super::place::{self, Examples, Place};
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::{self, bare};
use syn::Expr;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Inline,
    Stored,
}

#[derive(Clone, Copy)]
pub(crate) enum OnDeadLetter {
    Stop,
    Continue,
}

/// A value, its name, and synonyms that users may try (in lowercase without separators).
type Choice<T> = (T, &'static str, &'static [&'static str]);

impl Mode {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let inline = &["direct", "immediate", "sync"];
        let stored = &["async", "background", "deferred", "durable", "queued"];
        let choices: [Choice<Self>; 2] = [
            (Self::Inline, "inline", inline),
            (Self::Stored, "stored", stored),
        ];
        either(option, value, choices)
    }
}

impl OnDeadLetter {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let stop = &["block", "halt", "hold", "pause", "wait"];
        let go_on = &["skip", "drop", "ignore", "next", "proceed"];
        let choices: [Choice<Self>; 2] = [
            (Self::Stop, "stop", stop),
            (Self::Continue, "continue", go_on),
        ];
        either(option, value, choices)
    }
}

fn either<T: Copy>(
    option: &AttrOption,
    value: &Expr,
    choices: [Choice<T>; 2],
) -> Result<T, Diagnostic> {
    let names @ [one, other] = choices.map(|(_, name, _)| name);
    // Check synonyms before spelling, because `skip` is two edits away from its opposite, `stop`.
    let meant = |given: &str| {
        let given = bare(given);
        let by_meaning = choices.iter().find(|(.., words)| words.contains(&&*given));
        by_meaning
            .map(|(_, name, _)| *name)
            .or_else(|| suggest::nearest(&given, names))
    };
    let both = format!("write `\"{one}\"` or `\"{other}\"`");
    let instead = match literal::last_name(value).and_then(|name| meant(&name)) {
        Some(meant) => format!("write `{} = \"{meant}\"`", option.name),
        None => both.clone(),
    };
    let text = literal::string(option, value, &instead)?;
    let given = text.value();
    if let Some((choice, ..)) = choices.iter().find(|(_, name, _)| *name == given) {
        return Ok(*choice);
    }
    let remedy = meant(&given).map_or(both, |meant| format!("did you mean `\"{meant}\"`?"));
    Err(Diagnostic::new(text, format!("`{}` cannot be `{given:?}`", option.name)).help(remedy))
}

/// Reads the location of a message's due time.
pub(crate) fn not_before(option: &AttrOption, value: &Expr) -> Result<Place, Diagnostic> {
    let instead = match place::called(value) {
        Some(meant) => format!("write `{} = {meant:?}`", option.name),
        None => format!("write `{}`", option.example),
    };
    let text = literal::string(option, value, &instead)?;
    let places = Examples {
        option,
        header: "x-not-before",
        pointer: "/due_at",
    };
    places.place(&text).unwrap_or_else(|| {
        let given = text.value();
        let remedy = match place::meant(given.trim()) {
            Some(meant) => format!("did you mean `{meant:?}`?"),
            None => r#"specify where to read the due time: `"header:NAME"` or `"payload:/json/pointer"`"#.to_owned(),
        };
        Err(Diagnostic::new(&text, format!("`{given:?}` is not a header or a JSON pointer")).help(remedy))
    })
}
