//! Tests of the macro on tokens, which no compiler version changes.
#![allow(clippy::indexing_slicing)]

mod diagnostics;
mod documentation;
mod expansion;
mod support;
