//! Compares the tables as they are with what the promise needs of them, whoever made them.

mod actual;
mod compare;
mod expected;

pub(super) use actual::{Catalog, Column, Index, Table};
pub(super) use compare::check_tables;
pub(super) use expected::Content;
