//! Work that spans the tables: the purge, counts, statistics and the test kit's queries.

pub(super) mod counts;
pub(super) mod retention;
pub(super) mod statistics;
#[cfg(feature = "testing")]
pub(super) mod testing;
