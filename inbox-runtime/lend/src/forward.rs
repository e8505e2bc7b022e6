//! Runs the driver's statements through the handler's `Tx`, so the inbox and its test kit see them like any other.
//!
//! Parameters and rows pass through as bytes.

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use inbox_core::Tx;
use pgwire::messages::data::{DataRow, FORMAT_CODE_TEXT, FieldDescription, RowDescription};
use pgwire::messages::response::CommandComplete;
use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::types::Oid;
use sqlx::postgres::{PgArgumentBuffer, PgColumn, PgQueryResult, PgRow, PgTypeInfo};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Column as _, Either, Encode, Executor as _, Postgres, Row as _, Type};

use crate::failure::Failure;
use crate::prepare::{Prepared, oid};
use crate::socket::Wire;

/// Parameters as the driver has encoded them.
pub(crate) type Values = Vec<Option<Bytes>>;

/// Runs a prepared statement. The driver already knows its columns.
pub(crate) async fn execute(
    tx: &mut Tx<Postgres>,
    prepared: &Prepared,
    values: Values,
    wire: &mut Wire,
) -> Result<(), Failure> {
    let mut types = prepared.parameters().iter().cloned();
    let encoded = values.into_iter().map(|bytes| Encoded(bytes, types.next()));
    // Given the statement instead of its text, sqlx would cache its old columns with a new plan.
    let query = encoded.fold(sqlx::query(prepared.sql().clone()), Query::bind);
    let (mut replies, mut is_first) = (tx.fetch_many(query), true);
    while let Some(reply) = replies.try_next().await? {
        if let (Either::Right(row), true) = (&reply, std::mem::take(&mut is_first))
            && !prepared.has_columns(row.columns())
        {
            return Err(Failure::Stale);
        }
        send(&reply, wire);
    }
    Ok(())
}

/// Runs a text of one or more statements, whose values are in text format.
pub(crate) async fn query(tx: &mut Tx<Postgres>, sql: String, wire: &mut Wire) -> sqlx::Result<()> {
    let (mut replies, mut is_described) = (tx.fetch_many(sqlx::raw_sql(AssertSqlSafe(sql))), false);
    while let Some(reply) = replies.try_next().await? {
        // sqlx shows the columns only with a row.
        if let (Either::Right(row), false) = (&reply, is_described) {
            wire.send(&RowDescription::new(fields(
                row.columns(),
                FORMAT_CODE_TEXT,
            )));
        }
        is_described = reply.is_right();
        send(&reply, wire);
    }
    Ok(())
}

fn send(reply: &Either<PgQueryResult, PgRow>, wire: &mut Wire) {
    match reply {
        // sqlx keeps only the number in the server's tag, and the drivers read nothing else.
        Either::Left(result) => wire.send(&CommandComplete::new(format!(
            "SELECT {}",
            result.rows_affected()
        ))),
        Either::Right(row) => {
            // Only NULL has no bytes.
            let value = |position| row.try_get_raw(position).ok()?.as_bytes().ok();
            wire.send(&data_row((0..row.len()).map(value)));
        }
    }
}

pub(crate) fn data_row<'v>(values: impl IntoIterator<Item = Option<&'v [u8]>>) -> DataRow {
    let mut row = DataRow::new(BytesMut::new(), 0);
    for value in values {
        // The length came in 32 bits, and the count in 16.
        row.data
            .put_i32(value.map_or(-1, |bytes| bytes.len() as i32));
        row.data.put_slice(value.unwrap_or_default());
        row.field_count = row.field_count.wrapping_add(1);
    }
    row
}

/// Describes columns. sqlx does not keep the size and the modifier of their types.
pub(crate) fn fields(columns: &[PgColumn], format: i16) -> Vec<FieldDescription> {
    let field = |column: &PgColumn| {
        let table = column.relation_id().map_or(0, |oid| oid.0.cast_signed());
        let number = column.relation_attribute_no().unwrap_or(0);
        FieldDescription::new(
            column.name().to_owned(),
            table,
            number,
            oid(column.type_info()),
            -1,
            -1,
            format,
        )
    };
    columns.iter().map(field).collect()
}

/// A parameter that the driver has encoded, with its type.
struct Encoded(Option<Bytes>, Option<PgTypeInfo>);

impl Type<Postgres> for Encoded {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(Oid(0))
    }
}

impl Encode<'_, Postgres> for Encoded {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        let Some(bytes) = &self.0 else {
            return Ok(IsNull::Yes);
        };
        buffer.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    /// sqlx needs the type if it has to prepare the statement again.
    fn produces(&self) -> Option<PgTypeInfo> {
        self.1.clone()
    }
}
