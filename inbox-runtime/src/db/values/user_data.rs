//! Every payload, header, step result and error text enters and leaves the database through this file.
//!
//! The one exception is the insert into the outbox, in the core's `outgoing.rs`. Besides, SQL copies these columns
//! between tables, erases them, takes their length, and compares payloads in `db/admin/cancel.rs` and `traces.rs`.

use std::borrow::Cow;

use bytes::Bytes;
use inbox_core::__internal::{StepResult, write_document};

use super::content::Content;
use super::dead_letter::DeadLetterDetails;
use super::failure_text::FailureText;
use crate::db::driver::query::{ColumnIndex, Driver, Query, Row, required};

/// The columns of a message, both in the messages table and in the dead letters.
pub(in crate::db) const CONTENT: &str = "source, message_type, headers, payload, caused_by";

/// The values of the columns [`CONTENT`].
pub(in crate::db) struct ContentColumns<'a> {
    pub(in crate::db) source: &'a str,
    pub(in crate::db) message_type: Option<Cow<'a, str>>,
    pub(in crate::db) headers: String,
    pub(in crate::db) payload: &'a [u8],
    pub(in crate::db) caused_by: Option<&'a str>,
}

impl<'a> Content<'a> {
    /// Returns the values under which the message is stored.
    pub(in crate::db) fn columns(self, source: &'a str) -> ContentColumns<'a> {
        ContentColumns {
            source,
            message_type: self.message_type(),
            headers: write_document(self.original, self.needs_transform),
            payload: &self.original.payload,
            caused_by: self.caused_by,
        }
    }
}

impl DeadLetterDetails {
    /// Returns the values under which its replay is stored.
    pub(in crate::db) fn columns(&self) -> ContentColumns<'_> {
        ContentColumns {
            source: &self.entry.source,
            message_type: self.entry.message_type.as_deref().map(Into::into),
            headers: self.document.clone(),
            payload: &self.payload,
            caused_by: self.caused_by.as_deref(),
        }
    }
}

/// Reads the column `result`. PostgreSQL's statements return it as hex digits, so this takes its bytes.
pub(in crate::db) const fn read_step_result(json: Vec<u8>) -> StepResult {
    StepResult { json }
}

/// Returns the value of the column `result`.
pub(in crate::db) fn step_result_column(result: &StepResult) -> &[u8] {
    &result.json
}

impl<'a, Db: Driver> Query<'a, Db> {
    /// Binds five parameters, for the columns [`CONTENT`].
    pub(in crate::db) fn content(self, columns: &'a ContentColumns<'_>) -> Self {
        self.text(columns.source)
            .text(columns.message_type.as_deref())
            .text(&*columns.headers)
            .bytes(columns.payload)
            .id(columns.caused_by)
    }

    pub(in crate::db) fn step_result(self, result: impl Into<Option<&'a StepResult>>) -> Self {
        self.optional_bytes(result.into().map(step_result_column))
    }

    pub(in crate::db) fn failure(self, text: impl Into<Option<&'a FailureText>>) -> Self {
        self.text(text.into().map(FailureText::as_str))
    }
}

impl<Db: Driver> Row<Db> {
    pub(in crate::db) fn optional_payload(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<Bytes>> {
        Ok(self.optional_bytes(column)?.map(Bytes::from))
    }

    pub(in crate::db) fn payload(&self, column: impl ColumnIndex) -> sqlx::Result<Bytes> {
        required(column, self.optional_payload(column)?)
    }

    /// Reads the document with a message's headers and properties.
    pub(in crate::db) fn headers(&self, column: impl ColumnIndex) -> sqlx::Result<Option<String>> {
        self.optional_text(column)
    }

    pub(in crate::db) fn optional_failure(
        &self,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<String>> {
        self.optional_text(column)
    }

    pub(in crate::db) fn failure(&self, column: impl ColumnIndex) -> sqlx::Result<String> {
        required(column, self.optional_failure(column)?)
    }
}
