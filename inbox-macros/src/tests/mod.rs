//! Tests of the macro on token streams, which do not depend on the compiler version.
#![allow(clippy::indexing_slicing)]

mod diagnostics;
mod documentation;
mod expansion;
mod support;
