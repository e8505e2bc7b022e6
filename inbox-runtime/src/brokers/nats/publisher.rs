//! Publishes to JetStream and waits for its acknowledgments.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use async_nats::{HeaderMap, Request, RequestErrorKind};
use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{PublishError, Publisher, SourceError};

use super::broker::Nats;
use super::connection::{self, ApiError, Connection};
use super::message;
use crate::brokers::common::{
    CONFIRM_TIMEOUT, Unpublished, confirm_timeout_problem, connected_within,
};

/// A [`Publisher`] that sends messages to JetStream and waits until a stream has stored them.
///
/// Created by [`Nats::publisher`]. The destination is a subject, such as `orders.placed`. If no stream listens on the
/// subject, publishing fails with [`Unroutable`](PublishError::Unroutable). An unconfirmed message counts as not
/// published, although the stream may have stored it.
///
/// The id, type, content type and correlation id are sent in the `message-id`, `type`, `content-type` and
/// `correlation-id` headers. The [deduplication id](Envelope::deduplication_id) is sent in `Nats-Msg-Id`. The server
/// confirms and drops messages that repeat it within the stream's `duplicate_window`, which defaults to two minutes.
///
/// The publisher connects on first use, and reconnects on the next publish after a lost connection or a timeout.
/// After a timeout, it starts with the next server in the list of URLs. Clones share the connection.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::nats::Nats;
/// use inbox_runtime::brokers::{PublishError, Publisher};
/// use inbox_runtime::Envelope;
///
/// # async fn example() -> Result<(), PublishError> {
/// let publisher = Nats::new("nats://localhost").publisher();
/// publisher.publish("orders.placed", &Envelope::new("{}").id("order-1")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct JetStreamPublisher {
    broker: Nats,
    confirm_timeout: Duration,
    connection: Arc<tokio::sync::Mutex<Option<(Connection, usize)>>>,
    /// The number of connections that have timed out. It selects the server that is tried first.
    generation: Arc<AtomicUsize>,
}

impl Nats {
    /// Creates a publisher, which connects on first use.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let publisher = Nats::new("nats://localhost").publisher();
    /// ```
    #[must_use]
    pub fn publisher(&self) -> JetStreamPublisher {
        JetStreamPublisher {
            broker: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
            connection: Arc::default(),
            generation: Arc::default(),
        }
    }
}

impl JetStreamPublisher {
    /// Sets how long a publish waits for the stream's acknowledgment. Defaults to 30 seconds.
    ///
    /// The same limit applies separately to waiting for a connection.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let publisher = Nats::new("nats://localhost").publisher().confirm_timeout(Duration::from_secs(5));
    /// ```
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    /// Returns the connection and its generation.
    async fn connection(&self) -> Result<(Connection, usize), SourceError> {
        let mut slot = self.connection.lock().await;
        let generation = self.generation.load(Relaxed);
        if let Some(current) = slot
            .as_ref()
            .filter(|it| it.1 == generation && !it.0.is_lost())
        {
            return Ok(current.clone());
        }
        *slot = None;
        let connection = self
            .broker
            .connect_from(generation, self.confirm_timeout)
            .await?;
        Ok(slot.insert((connection, generation)).clone())
    }

    async fn send(&self, destination: &str, envelope: &Envelope) -> Result<(), Unpublished> {
        let (headers, limit) = (
            checked_headers(destination, envelope)?,
            self.confirm_timeout,
        );
        let (connection, generation) = connected_within(limit, self.connection()).await?;
        // The timeout of async-nats 0.53 does not cover waiting for room in its buffer.
        let request = Request::new()
            .headers(headers)
            .payload(envelope.payload.clone())
            .timeout(None);
        let sending = connection
            .client
            .send_request(destination.to_owned(), request);
        let Ok(response) = tokio::time::timeout(limit, sending).await else {
            self.generation
                .fetch_max(generation.saturating_add(1), Relaxed);
            let last_error = &connection.last_error;
            return Err(format!("the request timed out after {limit:?}{last_error}").into());
        };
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
                Err("the response did not come from a JetStream stream".into())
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
        let problem = "the subject must not be empty or contain wildcards or whitespace";
        return Err(Unpublished::Invalid(problem.to_owned()));
    }
    message::headers(envelope).map_err(Unpublished::Invalid)
}

/// Distinguishes a missing stream from a stream without a leader. Neither responds, but the latter is an outage.
async fn explain_no_responders(connection: &Connection, subject: &str) -> Unpublished {
    let filter = serde_json::json!({ "subject": subject });
    match connection.request("STREAM.NAMES", Some(&filter)).await {
        Ok(streams) if streams["total"] == 0 => Unpublished::Unroutable(
            "no stream listens on the subject; create one, or correct the name",
        ),
        Ok(_) => "the subject's stream is not responding".into(),
        Err(error) => error.into(),
    }
}

#[async_trait]
impl Publisher for JetStreamPublisher {
    fn system(&self) -> &'static str {
        "nats"
    }

    fn broker_name(&self) -> String {
        self.broker.locator.broker_name("nats")
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        problems.extend(confirm_timeout_problem(self.confirm_timeout));
        problems
    }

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
