//! Messages with a creation time: late arrivals and partitioned claims.
//!
//! Tests that need PostgreSQL 14 must be in a module named `partitioned`, which the `oldest` profile excludes.

mod late;
mod partitioned;
mod timeline;
