//! Compares the tables as they are with what the promise needs of them, whoever made them.

mod compare;
mod found;
mod needed;

pub(super) use compare::check_tables;
pub(super) use found::{Catalog, Column, Index, Table, Unfit};
pub(super) use needed::Content;
