//! Finds the id of a record's schema, which Confluent's serializers put before the data or into a header.

use std::fmt;

use inbox_runtime::{Envelope, HandlerError};
use schema_registry_converter::schema_registry_common::VALUE_SCHEMA_ID_HEADER;
use uuid::Uuid;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SchemaId {
    Number(u32),
    Guid(Uuid),
}

impl SchemaId {
    /// Returns the id, and the payload without it. A header takes precedence, as in Confluent's deserializers.
    pub(crate) fn of(envelope: &Envelope) -> Result<(Self, &[u8]), HandlerError> {
        let found = match envelope.headers.get(VALUE_SCHEMA_ID_HEADER) {
            Some(header) => Self::split(header).map(|(id, _)| (id, &envelope.payload[..])),
            None => Self::split(&envelope.payload),
        };
        found.ok_or_else(|| {
            HandlerError::reject("the record has no schema id; check the producer's serializer")
        })
    }

    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        match bytes.split_first()? {
            (0, rest) => rest
                .split_first_chunk()
                .map(|(id, rest)| (Self::Number(u32::from_be_bytes(*id)), rest)),
            (1, rest) => rest
                .split_first_chunk()
                .map(|(id, rest)| (Self::Guid(Uuid::from_bytes(*id)), rest)),
            _ => None,
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(id) => write!(f, "id {id}"),
            Self::Guid(id) => write!(f, "GUID {id}"),
        }
    }
}
