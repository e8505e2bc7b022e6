//! Request parameters, links and error responses.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::StatusCode;
use inbox_runtime::admin::{AdminError, DeadLetterState, Filter, Status, UnknownReason};
use maud::Html;

use super::started::Started;
use crate::moment::Moment;
use crate::queries::waiting_state;

/// Query parameters, overridden by those of a form. Empty values are dropped.
#[derive(Clone, Default)]
pub(super) struct Params(BTreeMap<String, String>);

impl Params {
    pub(super) fn view(name: &str) -> Self {
        Self::default().with("view", name)
    }

    pub(super) fn add(&mut self, encoded: &[u8]) {
        let pairs: Vec<(String, String)> =
            serde_urlencoded::from_bytes(encoded).unwrap_or_default();
        for (name, value) in pairs.into_iter().filter(|(_, value)| !value.is_empty()) {
            match self.0.get_mut(&name) {
                // Each selected row adds a target.
                Some(ids) if name == "target" => *ids += &format!(",{value}"),
                _ => _ = self.0.insert(name, value),
            }
        }
    }

    /// Returns the ids of the rows that an action is for.
    pub(super) fn targets(&self) -> Result<Vec<i64>, PageError> {
        let ids = self
            .get("target")
            .into_iter()
            .flat_map(|ids| ids.split(','));
        Result::from_iter(ids.map(str::parse)).map_err(|_| {
            PageError(
                StatusCode::BAD_REQUEST,
                "`target` is not a number".to_owned(),
            )
        })
    }

    /// Returns `true` unless a parameter has different values in the two.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.0
            .iter()
            .all(|(name, value)| other.get(name).is_none_or(|it| it == value))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<i64>, PageError> {
        let number = self.get(name).map(str::parse).transpose();
        number.map_err(|_| PageError(StatusCode::BAD_REQUEST, format!("`{name}` is not a number")))
    }

    /// Parses a time in the format of [`microseconds`].
    pub(super) fn time(&self, name: &str) -> Result<Option<SystemTime>, PageError> {
        let time =
            |number: i64| UNIX_EPOCH.checked_add(Duration::from_micros(number.unsigned_abs()));
        Ok(self.number(name)?.and_then(time))
    }

    pub(super) fn filter(&self) -> Result<Filter, PageError> {
        let now = self.time("as_of")?.unwrap_or_else(SystemTime::now);
        let mut filter = Filter::new();
        for (name, value) in &self.0 {
            let invalid = |why| PageError(StatusCode::BAD_REQUEST, format!("`{name}`: {why}"));
            filter = match name.as_str() {
                "consumer" => filter.consumer(value),
                "tenant" => filter.tenant(value),
                "source" => filter.source(value),
                "destination" => filter.destination(value),
                "reason" => filter.reason(value.parse().map_err(|error: UnknownReason| {
                    PageError(StatusCode::BAD_REQUEST, error.to_string())
                })?),
                "cause" => filter.cause(value),
                "since" => filter.since(value.parse::<Moment>().map_err(invalid)?.resolve(now)),
                "until" => filter.until(value.parse::<Moment>().map_err(invalid)?.resolve(now)),
                "type" => filter.message_type(value),
                "message_id" => filter.message_ids([value]),
                "containing" => filter.containing(value.trim()),
                "key" => filter.ordering_key(value),
                "state" => filter.waiting_state(waiting_state(value).map_err(|why| {
                    PageError(StatusCode::BAD_REQUEST, format!("`{name}`: {why}"))
                })?),
                "replayed" => filter.state(DeadLetterState::Replayed),
                _ => filter,
            };
        }
        Ok(filter)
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

    pub(super) fn pairs(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter()
    }

    pub(super) fn link(&self) -> String {
        format!(
            "?{}",
            serde_urlencoded::to_string(&self.0).unwrap_or_default()
        )
    }
}

pub(super) fn microseconds(time: SystemTime) -> u128 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros()
}

/// The parts of a request that views need.
pub(super) struct PageRequest<'a> {
    pub(super) params: Params,
    pub(super) installation: String,
    /// The status for the navigation, which shows every view if it is unknown.
    pub(super) status: Option<&'a Status>,
    /// The operator's name, or `None` for a read-only visitor.
    pub(super) by: Option<&'a str>,
    /// The CSRF token, or `None` for a read-only visitor.
    pub(super) token: Option<&'a str>,
    pub(super) started: &'a Started,
}

/// The title and the content of a page.
pub(super) type View = Result<(String, Html), PageError>;

/// The status and message of an error page.
#[derive(Clone)]
pub(super) struct PageError(pub(super) StatusCode, pub(super) String);

impl From<AdminError> for PageError {
    fn from(error: AdminError) -> Self {
        let status = match error {
            AdminError::DeadLetterNotFound { .. }
            | AdminError::NotWaiting { .. }
            | AdminError::NotInOutbox { .. }
            | AdminError::ConsumerNotFound { .. } => StatusCode::NOT_FOUND,
            AdminError::UnsupportedFilter { .. }
            | AdminError::InvalidText { .. }
            | AdminError::NoConsumer => StatusCode::BAD_REQUEST,
            AdminError::Database(_) | AdminError::CommitInDoubt { .. } => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::CONFLICT,
        };
        Self(status, crate::format::with_causes(&error))
    }
}
