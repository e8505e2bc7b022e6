//! Citus: PostgreSQL whose tables can be distributed over worker nodes.
//!
//! The inbox connects to the coordinator, and its tables are plain tables there. Only the claims can be distributed.
//! One rule keeps a transaction atomic: **if it writes on the coordinator, it commits in two phases.** Triggers enforce
//! that for the inbox's tables, and the fence for the handler's.
//!
//! The stages of a delivery are the same, and `sql/citus` replaces some of their statements.
//!
//! - The coordinator's part of a commit becomes visible first, while the claim is still locked.
//! - The `tenant` column only places a claim. It is a function of the stored id, which still decides "duplicate".
//! - An error from a one-phase COMMIT does not prove a rollback, so the claim decides.
//! - DDL and forwarded settings are sent as separate queries, because Citus forwards the whole text of a query.

pub(super) mod layout;
pub(super) mod nodes;
pub(super) mod objects;
pub(super) mod statements;
