//! What a message is and how it is identified, independent of brokers, databases and handlers.

mod consumer;
mod document;
mod envelope;
mod id;
mod identify;
mod no_identity;
mod payload_hash;
mod place;
mod pointer;

pub use consumer::{ConsumerName, InvalidConsumerName};
pub use document::InvalidDocument;
pub use envelope::{CLOUD_EVENTS_JSON, Envelope, Headers};
pub use id::{InvalidMessageId, MAX_ID_BYTES, MessageId};
pub use identify::IdProblem;
pub(crate) use identify::structured_data;
pub use payload_hash::PayloadHash;
pub use place::{IdFrom, IdSource, OrderBy, broker_side_identifier};
