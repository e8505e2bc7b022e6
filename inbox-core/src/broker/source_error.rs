//! The error of a source.

use crate::error::BoxError;

/// The error returned when a source cannot be opened or an assignment is lost.
#[derive(thiserror::Error)]
#[error("{what}")]
pub struct SourceError {
    what: String,
    #[source]
    source: Option<BoxError>,
}

crate::debug_as_display!(SourceError);

impl SourceError {
    /// Creates an error that describes the failed operation.
    pub fn new(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            source: None,
        }
    }

    /// Creates an error that describes the failed operation and has an underlying cause.
    pub fn with_source(what: impl Into<String>, source: impl Into<BoxError>) -> Self {
        Self {
            what: what.into(),
            source: Some(source.into()),
        }
    }
}
