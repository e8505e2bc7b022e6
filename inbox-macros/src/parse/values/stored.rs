//! The mode, and the options that go with an ordering key.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::unknown::HOOK_OR_OPTION;
use syn::Expr;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Inline,
    Stored,
}

#[derive(Clone, Copy)]
pub(crate) enum AfterDeadLetter {
    Block,
    Continue,
}

impl Mode {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let choices = [("inline", Self::Inline), ("stored", Self::Stored)];
        literal::choice(option, value, &choices)
    }
}

impl AfterDeadLetter {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        if literal::literal(value).is_none() {
            let headline = r#"`after_dead_letter` takes `"block"` or `"continue"`"#;
            return Err(Diagnostic::new(value, headline).help(HOOK_OR_OPTION));
        }
        let choices = [("block", Self::Block), ("continue", Self::Continue)];
        literal::choice(option, value, &choices)
    }
}

pub(crate) fn allows_missing_key(option: &AttrOption, value: &Expr) -> Result<bool, Diagnostic> {
    literal::choice(
        option,
        value,
        &[("dead_letter", false), ("unordered", true)],
    )
}
