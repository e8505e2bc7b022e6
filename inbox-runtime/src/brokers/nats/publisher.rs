//! Publishing to JetStream, with its acknowledgements.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{HeaderMap, Request, RequestErrorKind};
use async_trait::async_trait;
use inbox_core::{Envelope, PublishError, Publisher, SourceError};

use super::broker::Nats;
use super::connection::{self, ApiError, Connection};
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, connected_within};

/// Publishes to subjects of JetStream and waits until a stream has stored the message; made by [`Nats::publisher`].
///
/// The destination is a subject, such as `orders.placed`. A message of a subject that no stream takes is
/// [`Unroutable`](PublishError::Unroutable); one that was not confirmed counts as not published, although it may have been
/// stored. It connects with its first message, and again with the next one after a connection was lost. Clones share the
/// connection.
///
/// The id goes into the header `Nats-Msg-Id`, by which the server drops copies itself for a while (the stream's
/// `duplicate_window`, two minutes unless set): such a copy is confirmed like any other message. Type, content type and
/// correlation id go into the headers `type`, `content-type` and `correlation-id`.
#[derive(Clone)]
pub struct JetStreamPublisher {
    broker: Nats,
    confirm_timeout: Duration,
    connection: Arc<tokio::sync::Mutex<Option<Connection>>>,
}

impl Nats {
    /// A publisher that waits until a stream has stored the message. Connects with its first one.
    #[must_use]
    pub fn publisher(&self) -> JetStreamPublisher {
        JetStreamPublisher {
            broker: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
            connection: Arc::default(),
        }
    }
}

impl JetStreamPublisher {
    /// How long to wait for a stream's acknowledgement. The default is 30 seconds.
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    async fn connection(&self) -> Result<Connection, SourceError> {
        let mut slot = self.connection.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_lost()) {
            return Ok(connection.clone());
        }
        *slot = None;
        Ok(slot.insert(self.broker.connect().await?).clone())
    }

    async fn send(&self, destination: &str, envelope: &Envelope) -> Result<(), Unpublished> {
        let headers = checked_headers(destination, envelope)?;
        let connection = connected_within(self.confirm_timeout, self.connection()).await?;
        let request = Request::new()
            .headers(headers)
            .payload(envelope.payload.clone())
            .timeout(Some(self.confirm_timeout));
        let subject = destination.to_owned();
        let response = connection.client.send_request(subject, request).await;
        let response = match response.map_err(|error| (error.kind(), error)) {
            Ok(response) => response,
            Err((RequestErrorKind::NoResponders, _)) => {
                return Err(explain_no_responders(&connection, destination).await);
            }
            Err((RequestErrorKind::MaxPayloadExceeded, error)) => {
                return Err(Unpublished::Invalid(error.to_string()));
            }
            Err((_, error)) => return Err(format!("{error}{}", connection.last_error).into()),
        };
        match connection::read(&response.payload) {
            Ok(confirm) if confirm["seq"].is_u64() => Ok(()),
            Ok(_) | Err(ApiError::Failed(_)) => {
                Err("what answered there is no stream of JetStream".into())
            }
            Err(error)
                if error.is(ApiError::MESSAGE_TOO_LARGE)
                    || error.is(ApiError::HEADERS_TOO_LARGE) =>
            {
                Err(Unpublished::Invalid(error.to_string()))
            }
            Err(error) => Err(Unpublished::Rejected(error.to_string())),
        }
    }
}

fn checked_headers(subject: &str, envelope: &Envelope) -> Result<HeaderMap, Unpublished> {
    if subject.is_empty() || subject.contains(['*', '>']) || subject.contains(char::is_whitespace) {
        let problem =
            "a subject to publish to has no wildcards and no white space: name the very subject";
        return Err(Unpublished::Invalid(problem.to_owned()));
    }
    message::headers(envelope).map_err(Unpublished::Invalid)
}

/// A stream that has no leader is as silent as one that does not exist, but that is an outage.
async fn explain_no_responders(connection: &Connection, subject: &str) -> Unpublished {
    let filter = serde_json::json!({ "subject": subject });
    match connection.request("STREAM.NAMES", Some(&filter)).await {
        Ok(streams) if streams["total"] == 0 => Unpublished::Unroutable,
        Ok(_) => "its stream does not answer".into(),
        Err(error) => error.into(),
    }
}

#[async_trait]
impl Publisher for JetStreamPublisher {
    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let checked = checked_headers(destination, envelope);
        checked.map(drop).map_err(|why| why.at(destination))
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let sent = self.send(destination, envelope).await;
        sent.map_err(|why| why.at(destination))
    }
}

impl fmt::Debug for JetStreamPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JetStreamPublisher")
            .field("broker", &self.broker)
            .field("confirm_timeout", &self.confirm_timeout)
            .finish_non_exhaustive()
    }
}
