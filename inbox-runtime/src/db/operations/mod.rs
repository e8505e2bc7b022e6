//! Work that spans the tables: the purge, searches, statistics and the test kit's queries.

pub(super) mod address;
pub(super) mod find;
pub(super) mod retention;
pub(super) mod statistics;
pub(super) mod testing;
