//! Reads a queue's settings, and receives messages by long polling.

use std::time::Duration;

use aws_sdk_sqs::Config;
use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::error::{ProvideErrorMetadata as _, SdkError};
use aws_sdk_sqs::operation::get_queue_attributes::GetQueueAttributesError;
use aws_sdk_sqs::types::{Message, MessageSystemAttributeName as System, QueueAttributeName};
use inbox_core::adapter::SourceError;
use serde_json::Value;

use super::broker::{Sqs, describe, is_denial, is_fifo};

/// The longest that a message can stay invisible after it is received, including extensions.
pub(super) const MAX_VISIBILITY: Duration = Duration::from_hours(12);
pub(super) const MAX_RETENTION: Duration = Duration::from_hours(14 * 24);

/// How long a response may take, in addition to the wait of a long poll.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub(super) struct Queue {
    pub(super) sqs: Sqs,
    pub(super) url: String,
}

pub(super) struct Settings {
    pub(super) visibility: Duration,
    pub(super) retention: Duration,
    pub(super) max_message_bytes: Option<u64>,
    pub(super) max_receive_count: Option<u64>,
    /// The name of the dead-letter queue.
    pub(super) dead_letter_queue: Option<String>,
}

impl Queue {
    /// Returns the approximate number of messages that are neither in flight nor delayed.
    pub(super) async fn count_visible(&self) -> Result<Option<u64>, SourceError> {
        let name = QueueAttributeName::ApproximateNumberOfMessages;
        let request = self.sqs.client.get_queue_attributes().queue_url(&self.url);
        let response = request.attribute_names(name.clone()).send().await;
        let response = response.map_err(|error| unreadable(&self.url, &error))?;
        Ok(response
            .attributes
            .and_then(|all| all.get(&name)?.parse().ok()))
    }

    /// Returns `None` if access is denied.
    pub(super) async fn settings(&self) -> Result<Option<Settings>, SourceError> {
        match self.settings_at(&self.url).await {
            Ok(settings) => Ok(Some(settings)),
            Err(error) if is_denial(error.code()) => Ok(None),
            Err(error) => Err(unreadable(&self.url, &error)),
        }
    }

    /// Returns `None` if the queue is missing or access is denied, which is common for dead-letter queues.
    pub(super) async fn retention_of(&self, name: &str) -> Result<Option<Duration>, SourceError> {
        // A dead-letter queue is always in the same account and region as its source queue.
        let (account, _) = self.url.rsplit_once('/').unwrap_or_default();
        let url = format!("{account}/{name}");
        match self.settings_at(&url).await {
            Ok(settings) => Ok(Some(settings.retention)),
            Err(error) if is_denial(error.code()) => Ok(None),
            Err(SdkError::ServiceError(error)) if error.err().is_queue_does_not_exist() => Ok(None),
            Err(error) => Err(unreadable(&url, &error)),
        }
    }

    #[expect(
        clippy::result_large_err,
        reason = "the SDK's own error, on a rare request"
    )]
    async fn settings_at(&self, url: &str) -> Result<Settings, SdkError<GetQueueAttributesError>> {
        use QueueAttributeName as Name;

        let request = self.sqs.client.get_queue_attributes().queue_url(url);
        let response = request.attribute_names(Name::All).send().await?;
        let attributes = response.attributes.unwrap_or_default();
        let number = |name| attributes.get(&name)?.parse().ok();
        let time = |name| number(name).map(Duration::from_secs);
        let redrive = attributes.get(&Name::RedrivePolicy);
        let redrive: Value = redrive
            .and_then(|json| json.parse().ok())
            .unwrap_or_default();
        let count = &redrive["maxReceiveCount"];
        let arn = redrive["deadLetterTargetArn"].as_str().unwrap_or_default();
        Ok(Settings {
            visibility: time(Name::VisibilityTimeout).unwrap_or_default(),
            retention: time(Name::MessageRetentionPeriod).unwrap_or(MAX_RETENTION),
            max_message_bytes: number(Name::MaximumMessageSize),
            max_receive_count: count.as_u64().or_else(|| count.as_str()?.parse().ok()),
            dead_letter_queue: arn.rsplit_once(':').map(|(_, name)| name.to_owned()),
        })
    }

    pub(super) async fn receive(
        &self,
        limit: usize,
        wait: Duration,
        visibility: Duration,
    ) -> Result<Vec<Message>, String> {
        // aws-sdk-sqs 1 has no default timeout, and one that suits other requests would cut every long poll short.
        let limits = TimeoutConfig::builder()
            .operation_attempt_timeout(wait.saturating_add(RESPONSE_TIMEOUT))
            .disable_operation_timeout()
            .disable_read_timeout();
        // With an attempt id, the client's retry gets the messages of a lost response, so their groups are not blocked.
        let attempt = is_fifo(&self.url).then(|| fastrand::u128(..).to_string());
        let request = self.sqs.client.receive_message().queue_url(&self.url);
        let request = request
            .set_max_number_of_messages(limit.try_into().ok())
            .set_receive_request_attempt_id(attempt)
            .wait_time_seconds(seconds(wait))
            // Set explicitly, so that changing the queue's setting cannot silently shorten the lease.
            .visibility_timeout(seconds(visibility))
            .message_attribute_names("All")
            .message_system_attribute_names(System::ApproximateReceiveCount)
            .message_system_attribute_names(System::SentTimestamp)
            .message_system_attribute_names(System::MessageGroupId)
            .message_system_attribute_names(System::MessageDeduplicationId)
            .customize()
            .config_override(Config::builder().timeout_config(limits.build()));
        match request.send().await {
            Ok(response) => Ok(response.messages.unwrap_or_default()),
            Err(error) => Err(format!(
                "receiving from `{}` failed ({})",
                self.url,
                describe(&error)
            )),
        }
    }
}

fn unreadable(url: &str, error: &SdkError<GetQueueAttributesError>) -> SourceError {
    SourceError::new(match error.as_service_error() {
        Some(error) if error.is_queue_does_not_exist() => format!(
            "there is no queue `{url}`; create it, or correct its URL or the client's region"
        ),
        _ => format!(
            "failed to read the attributes of `{url}` ({})",
            describe(error)
        ),
    })
}

/// Converts to whole seconds, rounding up.
pub(super) fn seconds(time: Duration) -> i32 {
    i32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i32::MAX)
}
