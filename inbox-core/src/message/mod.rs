//! Messages and their ids, independent of brokers, databases and handlers.

mod body;
mod cloud_event;
mod consumer;
mod created;
mod document;
mod due;
mod encoding;
mod envelope;
mod headers;
mod id;
mod identify;
mod inventory;
mod json;
mod key;
mod payload_hash;
mod place;
mod pointer;
mod tenant;
#[cfg(test)]
mod tests;
mod time;
mod unsigned;

pub use body::unusable_at;
pub use cloud_event::CLOUD_EVENTS_JSON;
pub use consumer::{ConsumerName, InvalidConsumerName};
pub use created::{InvalidCreatedAt, MAX_CREATED_AHEAD};
pub use document::{InvalidDocument, read_document, write_document};
pub use due::InvalidTime;
pub use encoding::{CONTENT_ENCODING, limit_decompression};
pub use envelope::{Envelope, UnreadablePayload};
pub use headers::Headers;
pub use id::{InvalidMessageId, MAX_ID_BYTES, MessageId, StoredId, stored_id};
pub use identify::{IdProblem, is_absent};
pub use inventory::inventory;
pub use json::encoded_twice;
pub(crate) use json::{read as read_json, without_values};
pub use key::{key_bytes, key_text};
pub use payload_hash::PayloadHash;
pub use place::Place;
pub use tenant::{InvalidTenant, Tenant};
pub use unsigned::{restore_unsigned, take_unsigned};
