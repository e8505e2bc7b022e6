//! A NATS connection, and requests to JetStream's JSON API.

use std::fmt;

use async_nats::connection::State;
use async_nats::{Client, Event, RequestErrorKind};
use inbox_core::BoxError;
use serde_json::Value;
use tokio::sync::watch;

/// A connection that does not reconnect.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) last_error: LastError,
    prefix: String,
}

/// The server's latest `-ERR`, such as a missing permission. It names no request, so it is appended to later errors.
#[derive(Clone, Default)]
pub(super) struct LastError(watch::Sender<String>);

impl LastError {
    pub(super) fn record(&self, event: &Event) {
        if let Event::ServerError(error) = event {
            // The adapter subscribes to nothing but replies.
            let remedy = match error.to_string().contains("Violation for Subscription") {
                true => "; set `Nats::reply_prefix` to a prefix that the user may subscribe to",
                false => "",
            };
            self.0
                .send_replace(format!(" (server error: {error}{remedy})"));
        }
    }

    /// Waits until the server next denies a publish to `subject`. Such a request gets no response.
    async fn denial(&self, subject: &str) {
        let denial = format!("Permissions Violation for Publish to \"{subject}\"");
        let mut errors = self.0.subscribe();
        while errors.changed().await.is_ok() && !errors.borrow().contains(&denial) {}
    }
}

impl fmt::Display for LastError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.borrow())
    }
}

/// A consumer of a stream.
#[derive(Debug, Clone)]
pub(super) struct ConsumerId {
    pub(super) stream: String,
    pub(super) name: String,
}

impl ConsumerId {
    /// Returns `STREAM.CONSUMER`, the form used in API subjects.
    pub(super) fn path(&self) -> String {
        format!("{}.{}", self.stream, self.name)
    }
}

impl fmt::Display for ConsumerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "consumer `{}` of the stream `{}`",
            self.name, self.stream
        )
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{description}")]
    Rejected { code: u64, description: String },
    #[error("JetStream is not responding; check that it is enabled for this account and domain")]
    NoJetStream,
    #[error("the user may not publish to `{0}`")]
    Denied(String),
    /// The response is missing or cannot be parsed.
    #[error("{0}")]
    Failed(BoxError),
}

impl ApiError {
    pub(super) const NO_STREAM: u64 = 10_059;
    pub(super) const NO_CONSUMER: u64 = 10_014;
    pub(super) const NO_MESSAGE: u64 = 10_037;
    pub(super) const MESSAGE_TOO_LARGE: u64 = 10_054;
    pub(super) const HEADERS_TOO_LARGE: u64 = 10_097;

    /// Returns `true` if JetStream responded with this error code.
    pub(super) const fn is(&self, expected: u64) -> bool {
        matches!(self, Self::Rejected { code, .. } if *code == expected)
    }
}

impl Connection {
    pub(super) fn new(client: Client, domain: Option<&str>, last_error: LastError) -> Self {
        let prefix = domain.map_or_else(
            || "$JS.API".to_owned(),
            |domain| format!("$JS.{domain}.API"),
        );
        Self {
            client,
            last_error,
            prefix,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.client.connection_state() != State::Connected
    }

    pub(super) async fn consumer_info(&self, id: &ConsumerId) -> Result<Value, ApiError> {
        self.request(&format!("CONSUMER.INFO.{}", id.path()), None)
            .await
    }

    /// Calls the JetStream API.
    pub(super) async fn request(
        &self,
        verb: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let subject = self.subject(verb);
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = tokio::select! {
            // Listens before the request is sent.
            biased;
            () = self.last_error.denial(&subject) => return Err(ApiError::Denied(subject.clone())),
            response = self.client.request(subject.clone(), body.into()) => response,
        };
        let response = response.map_err(|error| match error.kind() {
            RequestErrorKind::NoResponders => ApiError::NoJetStream,
            _ => ApiError::Failed(error.into()),
        })?;
        read(&response.payload)
    }

    pub(super) fn subject(&self, verb: &str) -> String {
        format!("{}.{verb}", self.prefix)
    }
}

/// Parses a JetStream response.
pub(super) fn read(payload: &[u8]) -> Result<Value, ApiError> {
    let response: Value =
        serde_json::from_slice(payload).map_err(|error| ApiError::Failed(error.into()))?;
    match response.get("error") {
        None => Ok(response),
        Some(error) => {
            let description = error.get("description").and_then(Value::as_str);
            Err(ApiError::Rejected {
                code: error.get("err_code").and_then(Value::as_u64).unwrap_or(0),
                description: description.unwrap_or("no reason given").to_owned(),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_responses_are_parsed_as_values_or_errors() {
        assert_eq!(read(b"{\"seq\":7}").unwrap()["seq"], 7);
        let missing =
            br#"{"error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        let missing = read(missing).unwrap_err();
        assert!(missing.is(ApiError::NO_STREAM));
        assert_eq!(missing.to_string(), "stream not found");
        assert!(matches!(
            read(b"{\"error\":{}}"),
            Err(ApiError::Rejected { code: 0, .. })
        ));
        assert!(matches!(read(b"+OK"), Err(ApiError::Failed(_))));
    }
}
