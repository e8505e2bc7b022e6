//! Converts Avro to JSON. The library alone would turn a decimal into an array of bytes without its scale, and would
//! fail at a NaN.

use apache_avro::schema::NamesRef;
use apache_avro::types::Value;
use apache_avro::{BigDecimal, Schema};
use inbox_runtime::BoxError;

/// Returns the value as JSON, with each decimal as a string such as `"12.34"`. So are `"NaN"`, `"inf"` and
/// `"-inf"`, which then fail only a handler that reads them as numbers.
pub(crate) fn to_json(
    mut value: Value,
    schema: &Schema,
    names: &NamesRef<'_>,
) -> Result<serde_json::Value, BoxError> {
    spell_numbers(&mut value, schema, names)?;
    Ok(value.try_into()?)
}

fn spell_numbers(value: &mut Value, schema: &Schema, names: &NamesRef<'_>) -> Result<(), BoxError> {
    match (&mut *value, schema) {
        (_, Schema::Ref { name }) => {
            let named = names
                .get(name)
                .ok_or("the schema refers to an unknown type")?;
            spell_numbers(value, named, names)?;
        }
        (Value::Decimal(digits), Schema::Decimal(schema)) => {
            let decimal = BigDecimal::new(digits.clone().into(), schema.scale.try_into()?);
            *value = Value::String(decimal.to_plain_string());
        }
        (Value::BigDecimal(decimal), _) => *value = Value::String(decimal.to_plain_string()),
        (Value::Float(number), _) if !number.is_finite() => {
            *value = Value::String(number.to_string())
        }
        (Value::Double(number), _) if !number.is_finite() => {
            *value = Value::String(number.to_string())
        }
        (Value::Record(values), Schema::Record(schema)) => {
            for ((_, value), field) in values.iter_mut().zip(&schema.fields) {
                spell_numbers(value, &field.schema, names)?;
            }
        }
        (Value::Union(index, value), Schema::Union(schema)) => {
            spell_numbers(value, schema.get_variant(*index as usize)?, names)?;
        }
        (Value::Array(values), Schema::Array(schema)) => {
            for value in values {
                spell_numbers(value, &schema.items, names)?;
            }
        }
        (Value::Map(values), Schema::Map(schema)) => {
            for value in values.values_mut() {
                spell_numbers(value, &schema.types, names)?;
            }
        }
        _ => {}
    }
    Ok(())
}
