//! What a request asks for, and the links to other things.

use std::collections::BTreeMap;

use axum::http::StatusCode;

use crate::admin::OperatorError;
use crate::admin::operator::Filter;

/// The parameters of the query, and over them those of a form. Empty ones are none.
#[derive(Clone, Default)]
pub(super) struct Params(BTreeMap<String, String>);

impl Params {
    pub(super) fn add(&mut self, encoded: &[u8]) {
        let pairs: Vec<(String, String)> =
            serde_urlencoded::from_bytes(encoded).unwrap_or_default();
        self.0
            .extend(pairs.into_iter().filter(|(_, value)| !value.is_empty()));
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<i64>, Problem> {
        let number = self.get(name).map(str::parse).transpose();
        number.map_err(|_| Problem(StatusCode::BAD_REQUEST, format!("`{name}` is no number")))
    }

    pub(super) fn filter(&self) -> Result<Filter, Problem> {
        let (text, reason) = (
            |name| self.get(name).map(str::to_owned),
            self.get("reason").map(str::parse).transpose(),
        );
        Ok(Filter {
            consumer: text("consumer"),
            source: text("source"),
            reason: reason.map_err(|error: crate::db::UnknownReason| {
                Problem(StatusCode::BAD_REQUEST, error.to_string())
            })?,
            message_type: text("type"),
            message_id: text("message_id"),
            through: self.number("through")?,
            counted_at: self.number("counted_at")?,
        })
    }

    #[must_use]
    pub(super) fn with(&self, name: &str, value: impl std::fmt::Display) -> Self {
        let mut all = self.0.clone();
        all.insert(name.to_owned(), value.to_string());
        Self(all)
    }

    #[must_use]
    pub(super) fn without(&self, name: &str) -> Self {
        let mut all = self.0.clone();
        all.remove(name);
        Self(all)
    }

    pub(super) fn link(&self) -> String {
        format!(
            "?{}",
            serde_urlencoded::to_string(&self.0).unwrap_or_default()
        )
    }
}

/// One request, as a view sees it.
pub(super) struct Visit<'a> {
    pub(super) params: Params,
    /// For forms; `None` if this visitor may only read.
    pub(super) token: Option<&'a str>,
}

/// Why something cannot be shown or done.
pub(super) struct Problem(pub(super) StatusCode, pub(super) String);

impl From<OperatorError> for Problem {
    fn from(error: OperatorError) -> Self {
        let status = match error {
            OperatorError::Unknown { .. } => StatusCode::NOT_FOUND,
            OperatorError::Database(_)
            | OperatorError::Hung { .. }
            | OperatorError::Unconfirmed { .. } => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::CONFLICT,
        };
        Self(status, inbox_core::__private::with_causes(&error))
    }
}
