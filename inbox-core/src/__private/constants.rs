//! Constants in the options `consumer`, `on` and `from`, whose values the attribute cannot see.

use std::slice;

use crate::message::ConsumerName;

/// Returns `name`. Generated code calls this in a constant, where the panic is a compile error.
#[must_use]
#[track_caller]
pub const fn consumer_name(name: &'static str) -> &'static str {
    assert!(
        ConsumerName::is_valid(name),
        "a consumer name must have 1 to 128 ASCII letters, digits, `_`, `-` or `.`"
    );
    name
}

/// One name or a list of names.
#[diagnostic::on_unimplemented(
    message = "`on` and `from` take names, found `{Self}`",
    label = "not a name or a list of names",
    note = "use a string literal, a constant of type `&str`, or a list of those"
)]
pub trait Names {
    /// Returns at least one name.
    fn names(&'static self) -> &'static [&'static str];
}

#[diagnostic::do_not_recommend]
impl Names for &'static str {
    fn names(&'static self) -> &'static [&'static str] {
        slice::from_ref(self)
    }
}

#[diagnostic::do_not_recommend]
impl Names for &'static [&'static str] {
    fn names(&'static self) -> &'static [&'static str] {
        not_empty(self)
    }
}

#[diagnostic::do_not_recommend]
impl<const N: usize> Names for [&'static str; N] {
    fn names(&'static self) -> &'static [&'static str] {
        not_empty(self)
    }
}

/// A spec with an empty list would match everything. An empty name makes `build()` fail instead.
const fn not_empty(names: &'static [&'static str]) -> &'static [&'static str] {
    if names.is_empty() { &[""] } else { names }
}
