//! Runs messages through their handler in a claim-first transaction. Start with `pipeline.rs`.
//!
//! This module takes messages and a connection, and returns outcomes. Its callers decide where messages come from,
//! where they wait, and when they are acknowledged.

mod after_commit;
mod attempts;
mod blocking;
mod call;
mod connection;
mod error_type;
mod failure;
mod followers;
mod group;
mod handler;
mod invalid;
mod limit_keys;
mod message;
mod order;
mod outcome;
mod pipeline;
mod progress;
mod rate_limit;
mod recover;
mod report;
mod sharing;
mod stages;
mod steps;
mod store;
mod suspended;
mod taken_id;
mod transform;

pub(crate) use attempts::{Attempts, DEFAULT_MAX_ATTEMPTS};
pub(crate) use connection::{Connection, Turnstiles};
pub(crate) use followers::{has_followers, take_followers};
pub(crate) use group::{Group, GroupClaims, Lookahead, NoLookahead, ToClaim, claims};
pub(crate) use handler::{Registered, takes_type};
pub(crate) use invalid::Invalid;
pub(crate) use message::Message;
pub(crate) use order::{MAX_WAIT, Order};
pub(crate) use outcome::{Cause, Fault, Finished, Outcome, Retry};
pub(crate) use pipeline::process;
pub(crate) use progress::MessageProgress;
pub(crate) use rate_limit::run_turns;
pub(crate) use recover::{
    Action, dead_letter_invalid, finish_unstored, log_dead_letter, park, park_unidentified,
    route_row,
};
pub(crate) use report::{infrastructure, not_stored};
pub(crate) use sharing::Sharing;
pub(crate) use store::{BatchLimit, refusal, store};
pub(crate) use transform::TransformError;
