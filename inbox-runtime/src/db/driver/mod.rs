//! Builds, sends and reads SQL in the same way on every database.

pub(super) mod begin;
pub(super) mod checkout;
pub(super) mod chunks;
pub(super) mod dialect;
pub(super) mod lock;
pub(super) mod query;
pub(super) mod rows;
pub(super) mod table_names;
pub(super) mod templates;
pub(super) mod time;
