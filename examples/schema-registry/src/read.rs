//! Transforms that remove Confluent's framing, and take each message's type from its schema.

use std::error::Error;
use std::iter::successors;
use std::sync::Arc;

use inbox_runtime::adapter::Source;
use inbox_runtime::{Envelope, HandlerError, SourceConfig};
use schema_registry_converter::async_impl::proto_raw::ProtoRawDecoder;
use schema_registry_converter::async_impl::schema_registry::SrSettings;
use schema_registry_converter::error::SRCError;
use schema_registry_converter::schema_registry_common::{RawError, VALUE_SCHEMA_ID_HEADER};

use crate::avro::Schemas;
use crate::framing::SchemaId;

/// The registry's error code for an id that it does not have.
const SCHEMA_NOT_FOUND: u32 = 40403;

/// Makes the source's handlers take `Protobuf<T>`.
pub(crate) fn protobuf(source: impl Source, registry: &SrSettings) -> SourceConfig {
    let decoder = Arc::new(ProtoRawDecoder::new(registry.clone()));
    let source = SourceConfig::new(source).id("property");
    source.transform(move |envelope| read_protobuf(Arc::clone(&decoder), envelope))
}

/// Makes the source's handlers take JSON.
pub(crate) fn avro(source: impl Source, registry: &SrSettings) -> SourceConfig {
    let schemas = Arc::new(Schemas::new(registry.clone()));
    let source = SourceConfig::new(source).id("property");
    source.transform(move |envelope| read_avro(Arc::clone(&schemas), envelope))
}

async fn read_protobuf(
    decoder: Arc<ProtoRawDecoder>,
    envelope: Envelope,
) -> Result<Envelope, HandlerError> {
    let header = envelope.headers.get(VALUE_SCHEMA_ID_HEADER);
    let decoded = decoder
        .decode_with_header_id(header, Some(&envelope.payload))
        .await;
    // The client would repeat a cached error until a restart, to every retry and replay.
    let decoded = decoded.inspect_err(|_| decoder.remove_errors_from_cache());
    let decoded = decoded.map_err(|error| classify(error, &envelope))?;
    let decoded = decoded.ok_or_else(|| HandlerError::reject("the record has no value"))?;
    let envelope = envelope.with_body(decoded.bytes);
    Ok(envelope.message_type(decoded.full_name.as_str()))
}

async fn read_avro(schemas: Arc<Schemas>, envelope: Envelope) -> Result<Envelope, HandlerError> {
    let (id, data) = SchemaId::of(&envelope)?;
    let schema = schemas
        .get(id)
        .await
        .map_err(|error| classify(error, &envelope))?;
    let (name, json) = schema.read(data).map_err(HandlerError::reject)?;
    Ok(envelope.with_body(json.to_string()).message_type(name))
}

/// Rejects a message that can never be read, and lets any other wait for the registry.
///
/// The client's own `retriable` is false for a status such as 401 or 500, which says nothing about the message.
fn classify(error: SRCError, envelope: &Envelope) -> HandlerError {
    let causes = || successors(Some(&error as &dyn Error), |&it| it.source());
    let response = causes().find_map(|it| it.downcast_ref::<RawError>());
    if response.is_some_and(|it| it.error_code == SCHEMA_NOT_FOUND)
        && let Ok((id, _)) = SchemaId::of(envelope)
    {
        return HandlerError::reject(format!(
            "the registry has no schema with the {id}; check that the producer uses the same registry"
        ));
    }
    if response.is_some() || causes().any(<dyn Error>::is::<reqwest::Error>) {
        HandlerError::new(error)
    } else {
        HandlerError::reject(error)
    }
}
