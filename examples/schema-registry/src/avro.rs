//! Fetches Avro schemas with those that they refer to, and reads records.
//!
//! The client's own decoder substitutes references as text, which fails for a name with a namespace and for a union.

use std::collections::HashMap;
use std::sync::Arc;

use apache_avro::Schema;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::ResolvedSchema;
use apache_avro::types::Value;
use inbox_runtime::BoxError;
use schema_registry_converter::async_impl::schema_registry::{
    SrSettings, get_referenced_schema, get_schema_by_guid, get_schema_by_id,
};
use schema_registry_converter::error::SRCError;
use schema_registry_converter::schema_registry_common::RegisteredSchema;
use tokio::sync::RwLock;

use crate::framing::SchemaId;
use crate::json::to_json;

/// The schemas that have been fetched. An id never changes its schema, and errors are not kept.
pub(crate) struct Schemas {
    registry: SrSettings,
    known: RwLock<HashMap<SchemaId, Arc<Parsed>>>,
}

pub(crate) struct Parsed {
    root: Schema,
    /// Each comes after those that it refers to.
    references: Vec<Schema>,
}

impl Schemas {
    pub(crate) fn new(registry: SrSettings) -> Self {
        let known = RwLock::default();
        Self { registry, known }
    }

    pub(crate) async fn get(&self, id: SchemaId) -> Result<Arc<Parsed>, SRCError> {
        if let Some(known) = self.known.read().await.get(&id) {
            return Ok(Arc::clone(known));
        }
        let root = match id {
            SchemaId::Number(id) => get_schema_by_id(id, &self.registry).await?,
            SchemaId::Guid(id) => get_schema_by_guid(&id.to_string(), &self.registry).await?,
        };
        let mut texts = Vec::new();
        self.add_references(&root, &mut Vec::new(), &mut texts)
            .await?;
        let (root, references) =
            Schema::parse_str_with_list(&root.schema, &texts).map_err(|error| {
                SRCError::non_retryable_without_cause(&format!(
                    "the schema with the {id} is not valid Avro: {error}"
                ))
            })?;
        let parsed = Arc::new(Parsed { root, references });
        self.known.write().await.insert(id, Arc::clone(&parsed));
        Ok(parsed)
    }

    /// Adds each schema that this one refers to, directly or not, unless its name is among the `names`.
    async fn add_references(
        &self,
        schema: &RegisteredSchema,
        names: &mut Vec<String>,
        texts: &mut Vec<String>,
    ) -> Result<(), SRCError> {
        for reference in &schema.references {
            if !names.contains(&reference.name) {
                names.push(reference.name.clone());
                let found = get_referenced_schema(&self.registry, reference).await?;
                Box::pin(self.add_references(&found, names, texts)).await?;
                texts.push(found.schema);
            }
        }
        Ok(())
    }
}

impl Parsed {
    /// Returns the full name of the record in `data`, and its fields. In a union, that is the name of the variant.
    pub(crate) fn read(&self, mut data: &[u8]) -> Result<(String, serde_json::Value), BoxError> {
        let all = Vec::from_iter(self.references.iter().chain([&self.root]));
        let reader = GenericDatumReader::builder(&self.root).writer_schemata(all.clone())?;
        let value = reader.build()?.read_value(&mut data)?;
        let record = match (&value, &self.root) {
            (Value::Union(index, _), Schema::Union(union)) => union.get_variant(*index as usize)?,
            (_, root) => root,
        };
        let name = record
            .name()
            .ok_or("the value is not an Avro record")?
            .fullname(None);
        let names = ResolvedSchema::new_with_schemata(all)?;
        Ok((name, to_json(value, &self.root, names.get_names())?))
    }
}
