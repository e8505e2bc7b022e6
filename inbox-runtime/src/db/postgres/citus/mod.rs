//! Citus: PostgreSQL whose tables can be distributed over worker nodes.
//!
//! The inbox connects to the coordinator, and its tables are plain tables there. Only the claims can be distributed.
//! One rule keeps a transaction atomic: **if it writes on the coordinator, it commits in two phases.** Triggers enforce
//! that for the inbox's tables, and the fence for the handler's.

pub(super) mod layout;
pub(super) mod objects;
pub(super) mod statements;
