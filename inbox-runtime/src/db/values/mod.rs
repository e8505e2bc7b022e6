//! The values that several tables store. Nothing here sends a statement.

pub(super) mod age;
pub(super) mod blocking_session;
pub(super) mod build;
pub(super) mod content;
pub(super) mod dead_letter;
pub(super) mod failure_text;
pub(super) mod letter_status;
pub(super) mod owner;
pub(super) mod periods;
pub(super) mod permits;
pub(super) mod row_id;
pub(super) mod status;
pub(super) mod tenant;
pub(super) mod unidentified;
pub(super) mod unknown;
pub(super) mod user_data;
pub(super) mod waiting_state;
