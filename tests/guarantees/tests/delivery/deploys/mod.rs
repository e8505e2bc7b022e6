//! No deploy or rollback loses a message, or runs it under another service's claims.

mod kept;
mod owners;
mod schedules;
