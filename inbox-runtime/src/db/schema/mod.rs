//! Checks that the actual tables can uphold the guarantee, whether or not the migrations created them.

mod actual;
mod compare;
mod expected;

pub(super) use actual::{Catalog, Column, Index, Table};
pub(super) use compare::check_tables;
pub(super) use expected::Content;
