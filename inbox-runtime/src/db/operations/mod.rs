//! Work that spans the tables: the purge, searches, counts, statistics and the test kit's queries.

#[cfg(feature = "admin")]
pub(super) mod address;
pub(super) mod counts;
#[cfg(feature = "admin")]
pub(super) mod find;
pub(super) mod retention;
pub(super) mod statistics;
#[cfg(feature = "testing")]
pub(super) mod testing;
