//! A publisher that registers each message's schema, and adds Confluent's framing.

use std::collections::HashMap;

use async_trait::async_trait;
use inbox_runtime::adapter::PublishRisk;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::{BoxError, Envelope};
use schema_registry_converter::async_impl::proto_raw::ProtoRawEncoder;
use schema_registry_converter::async_impl::schema_registry::{SrSettings, get_schema_by_subject};
use schema_registry_converter::error::SRCError;
use schema_registry_converter::schema_registry_common::{
    SchemaType, SubjectNameStrategy, SuppliedSchema, get_payload,
};
use tokio::sync::RwLock;

/// The header with the schema of an Avro payload.
pub(crate) const AVRO_SCHEMA: &str = "avro-schema";

/// The header with the `.proto` file of a protobuf payload. The message's type must be its full name in that file.
pub(crate) const PROTOBUF_SCHEMA: &str = "protobuf-schema";

/// Wraps a publisher. A message without a schema header passes unchanged.
pub(crate) struct WithSchemaIds<P> {
    publisher: P,
    registry: SrSettings,
    /// The bytes that precede the payload. The client's own cache has only one schema for each topic.
    prefixes: RwLock<HashMap<Format, Vec<u8>>>,
}

#[derive(PartialEq, Eq, Hash)]
struct Format {
    topic: String,
    schema: String,
    /// `None` for Avro.
    protobuf_type: Option<String>,
}

impl<P> WithSchemaIds<P> {
    pub(crate) fn new(publisher: P, registry: SrSettings) -> Self {
        Self {
            publisher,
            registry,
            prefixes: RwLock::default(),
        }
    }

    async fn prefix(&self, format: Format) -> Result<Vec<u8>, SRCError> {
        if let Some(prefix) = self.prefixes.read().await.get(&format) {
            return Ok(prefix.clone());
        }
        // No lock is held meanwhile, so that a slow registry does not delay the formats that are known.
        let prefix = self.register(&format).await?;
        self.prefixes.write().await.insert(format, prefix.clone());
        Ok(prefix)
    }

    /// Registers the schema. If the subject already has it, the registry only returns its id.
    async fn register(&self, format: &Format) -> Result<Vec<u8>, SRCError> {
        let subject = |kind| {
            let schema = SuppliedSchema::new(None, kind, format.schema.clone());
            SubjectNameStrategy::TopicNameStrategyWithSchema(format.topic.clone(), false, schema)
        };
        if let Some(name) = &format.protobuf_type {
            let encoder = ProtoRawEncoder::new(self.registry.clone());
            return encoder
                .encode(&[], name, subject(SchemaType::Protobuf))
                .await;
        }
        let schema = get_schema_by_subject(&self.registry, &subject(SchemaType::Avro)).await?;
        Ok(get_payload(schema.id, Vec::new()))
    }
}

/// Separates a message from its schema header.
fn split(topic: &str, envelope: &Envelope) -> (Envelope, Option<Format>) {
    let format = |header, protobuf_type| {
        Some(Format {
            topic: topic.to_owned(),
            schema: envelope.headers.get_str(header)?.to_owned(),
            protobuf_type,
        })
    };
    let protobuf_type = envelope.message_type.clone().unwrap_or_default();
    let format = format(AVRO_SCHEMA, None).or_else(|| format(PROTOBUF_SCHEMA, Some(protobuf_type)));
    let headers = envelope.headers.iter();
    let others = headers.filter(|(name, _)| ![AVRO_SCHEMA, PROTOBUF_SCHEMA].contains(name));
    let mut message = envelope.clone();
    message.headers = others.map(|(name, value)| (name, value.to_vec())).collect();
    (message, format)
}

#[async_trait]
impl<P: Publisher> Publisher for WithSchemaIds<P> {
    async fn publish(&self, topic: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let (mut message, format) = split(topic, envelope);
        if let Some(format) = format {
            // The relay retries this error for as long as it takes, and raises an alert.
            let prefix = self.prefix(format).await;
            let prefix = prefix.map_err(|error| PublishError::Rejected {
                destination: topic.to_owned(),
                reason: format!("its schema was not registered: {error}"),
            })?;
            message.payload = [&prefix[..], &message.payload].concat().into();
        }
        self.publisher.publish(topic, &message).await
    }

    fn check(&self, topic: &str, envelope: &Envelope) -> Result<(), PublishError> {
        self.publisher.check(topic, &split(topic, envelope).0)
    }

    fn broker_name(&self) -> String {
        self.publisher.broker_name()
    }

    fn system(&self) -> &'static str {
        self.publisher.system()
    }

    fn problems(&self) -> Vec<String> {
        self.publisher.problems()
    }

    async fn risk(&self) -> Result<Option<PublishRisk>, BoxError> {
        self.publisher.risk().await
    }
}
