//! Creates the tables, and checks them and the server's settings before the first message.

pub(super) mod hooks;
pub(super) mod inspect;
pub(super) mod migrate;
pub(super) mod schema;
pub(super) mod trial;
mod version;
