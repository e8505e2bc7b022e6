//! Checks that the actual tables can uphold the guarantee, whether or not the migrations created them.

mod actual;
mod compare;
mod expected;

pub(in crate::db) use actual::{Catalog, Column, Described, Index, Table};
pub(super) use compare::advise_on_other_schemas;
pub(in crate::db) use compare::check_tables;
pub(in crate::db) use expected::Content;
