//! The test cases. Each text is appended to the imports and types in `shop.rs`.

mod completion;
mod diagnostics;
mod navigation;

pub(crate) use completion::COMPLETIONS;
pub(crate) use diagnostics::DIAGNOSTICS;
pub(crate) use navigation::{DEFINITIONS, HOVERS};

/// A test of the completions at `$0`.
pub(crate) struct Completion {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
    /// Names that must be among the completions.
    pub(crate) offered: &'static [&'static str],
}

/// A test of the hover text at `$0`.
pub(crate) struct Hover {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
    /// Fragments that the hover text must contain.
    pub(crate) shown: &'static [&'static str],
}

/// A test that "go to definition" from `$0` leads exactly to the marked ranges.
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
}

/// A test that exactly the marked diagnostics are reported.
pub(crate) struct Diagnostic {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
}
