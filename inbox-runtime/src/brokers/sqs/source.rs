//! The SQS source: its options and their checks.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, QueueDepth, Reservation, Source,
    SourceError,
};
use inbox_core::{Envelope, Place};

use super::assignment;
use super::broker::{Sqs, is_fifo};
use super::message::{self, MESSAGE_ID};
use super::queue::{MAX_RETENTION, MAX_VISIBILITY, Queue};
use crate::brokers::common::{SAFE_DELIVERY_LIMIT, low_limit_warning, sole_reader};

const MAX_WAIT: Duration = Duration::from_secs(20);

/// Applies if the queue's own timeout cannot be read. Every receive states its timeout, so the two need not match.
const DEFAULT_VISIBILITY: Duration = Duration::from_secs(30);

/// The limit on the delay of a nack. A delayed message gets closer to expiring, and blocks its FIFO group.
const MAX_DELAY: Duration = Duration::from_mins(1);

/// `maxReceiveCount` must allow for this many attempts, or for `max_attempts` if that is lower.
const MAX_RECEIVES: u32 = 5;

/// A source that reads a standard or FIFO SQS queue.
///
/// Created by [`Sqs::queue`]. The source needs the permissions `sqs:ReceiveMessage`, `sqs:DeleteMessage` and
/// `sqs:ChangeMessageVisibility`. Its [checks](#checks) and its backlog need `sqs:GetQueueAttributes`. If the queue is
/// encrypted with your own key, it also needs `kms:Decrypt`.
///
/// The source uses your own client, which has the region and the credentials. Add `aws-sdk-sqs` and `aws-config`, and
/// create the client with `aws_sdk_sqs::Client::new(&aws_config::load_from_env().await)`.
///
/// Each request returns at most ten messages, so a prefetch of a few dozen is faster and cheaper than a small one.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::sqs::Sqs;
///
/// # fn example(pool: sqlx::PgPool, client: aws_sdk_sqs::Client, url: &str) {
/// let orders = inbox_runtime::SourceConfig::new(Sqs::new(client).queue(url)).prefetch(40);
/// let builder = inbox_runtime::Inbox::builder(pool).source("orders", orders);
/// # }
/// ```
///
/// # Deletes and retries
///
/// A message stays invisible while it is in flight, up to SQS's limit of 12 hours. When it is finished, the source
/// deletes it in the background, in batches of up to ten. Shutdown waits for these deletes.
///
/// A delete is attempted up to three times, and a failure is logged. If the permission is missing, the source is
/// reported as down and reopened. SQS also confirms deletes with stale receipts, so even a deleted message can be
/// redelivered. The inbox then recognizes it as a duplicate.
///
/// When a handler fails, the message waits for its retry in memory or is
/// [parked](crate::guide::inbox_pattern#glossary).
///
/// # Envelope
///
/// Message attributes become headers. The attributes `message-id`, `type`, `content-type` and `correlation-id` also set
/// the corresponding properties of the envelope. The message group id becomes the key.
///
/// On a FIFO queue, the deduplication id is in the `sqs-deduplication-id` header. Use it as the message id only if the
/// producer sets it, because otherwise it is a hash of the body.
///
/// # SNS
///
/// The source unwraps SNS notifications, so the payload and id are the same with and without raw message delivery.
/// Unwrapping adds the headers `sns-message-id`, `sns-topic-arn` and `sns-subject`. The notification's signature is not
/// verified, so restrict senders with the queue's access policy.
///
/// If the producer sends no id, leave raw message delivery off and use the header `sns-message-id`. This detects
/// duplicates from SNS, but not a producer's retries. [`Place::BrokerId`] detects neither, because it is always the
/// `MessageId` of SQS.
///
/// # FIFO queues
///
/// The message group id is the [ordering key](crate::guide::ordering#ordering-keys) for handlers that have no
/// `order_by`, so a group keeps its order through retries. A standard queue keeps no order, so `build()` rejects
/// `order_by` on it, unless the source is [`unordered`](crate::SourceConfig::unordered).
///
/// # Checks
///
/// At startup and each time the source opens, the inbox checks that:
///
/// - The inbox's retention is longer than the retention periods of the queue and its dead-letter queue combined,
///   because messages can be moved back from the dead-letter queue. Without `sqs:GetQueueAttributes` on that queue, the
///   inbox assumes the maximum of 14 days for it.
/// - The visibility timeout is not 0.
/// - `maxReceiveCount` is greater than 5, or greater than the handlers' `max_attempts` if that is lower.
///
/// A `maxReceiveCount` below 100 gets a warning. Each restart uses up receives of every prefetched message, so a few
/// deploys can move healthy messages to the queue's dead-letter queue. Keep an alarm on that queue.
///
/// Without `sqs:GetQueueAttributes` on the source's own queue, you must declare the
/// [redelivery window](crate::SourceConfig::redelivery_window). The visibility timeout then defaults to 30 seconds.
#[derive(Debug, Clone)]
pub struct SqsSource {
    queue: Queue,
    keeps_sns_envelopes: bool,
    wait: Duration,
    visibility: Option<Duration>,
    is_extended: bool,
}

impl Sqs {
    /// Creates a source that reads the queue at `url`. The queue must exist.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::sqs::Sqs;
    /// # fn example(sqs: Sqs) {
    /// let orders = sqs.queue("https://sqs.eu-west-1.amazonaws.com/123456789012/orders");
    /// # }
    /// ```
    pub fn queue(&self, url: impl Into<String>) -> SqsSource {
        SqsSource {
            queue: Queue {
                sqs: self.clone(),
                url: url.into(),
            },
            keeps_sns_envelopes: false,
            wait: MAX_WAIT,
            visibility: None,
            is_extended: true,
        }
    }
}

impl SqsSource {
    /// Passes SNS notifications to handlers with their JSON wrapper. By default, the source unwraps them.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(sqs: inbox_runtime::brokers::sqs::Sqs, url: &str) {
    /// let orders = sqs.queue(url).keep_sns_envelopes();
    /// # }
    /// ```
    #[must_use]
    pub const fn keep_sns_envelopes(mut self) -> Self {
        self.keeps_sns_envelopes = true;
        self
    }

    /// Sets how long a long poll waits for messages. Defaults to 20 seconds, and must be between 1 and 20 seconds.
    ///
    /// A poll times out 5 seconds after this wait, regardless of the client's timeouts. If the client's retries fail
    /// too, the source reopens. If it can still reach SQS, it makes its in-flight messages visible again after this
    /// wait.
    ///
    /// SQS may still deliver messages to a poll that timed out, or whose process has exited. Those messages are
    /// redelivered after the visibility timeout.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(sqs: inbox_runtime::brokers::sqs::Sqs, url: &str) {
    /// let orders = sqs.queue(url).wait_time(Duration::from_secs(5));
    /// # }
    /// ```
    #[must_use]
    pub const fn wait_time(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets the visibility timeout, which is how long the messages of a crashed process stay invisible.
    ///
    /// Defaults to the queue's `VisibilityTimeout`, and must be between 1 second and 12 hours.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(sqs: inbox_runtime::brokers::sqs::Sqs, url: &str) {
    /// let orders = sqs.queue(url).visibility_timeout(Duration::from_secs(60));
    /// # }
    /// ```
    #[must_use]
    pub const fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility = Some(timeout);
        self
    }

    /// Disables the automatic extension of the visibility timeout for messages in flight.
    ///
    /// SQS then redelivers any message that is not settled in time, which is safe but wasteful. The inbox refuses to
    /// start if a handler may run longer than the visibility timeout.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(sqs: inbox_runtime::brokers::sqs::Sqs, url: &str) {
    /// let orders = sqs.queue(url).without_extension();
    /// # }
    /// ```
    #[must_use]
    pub const fn without_extension(mut self) -> Self {
        self.is_extended = false;
        self
    }

    fn capabilities_with(&self, visibility: Option<Duration>) -> Capabilities {
        let mut capabilities = Capabilities::new()
            .max_delay(MAX_DELAY)
            .counts_deliveries(true)
            .has_broker_ids(true)
            .orders_by_key(is_fifo(&self.queue.url))
            .redelivers_in_order(is_fifo(&self.queue.url))
            .reorders(!is_fifo(&self.queue.url))
            .order_remedy("use a FIFO queue, with the ordering key as the message group id")
            .settle_setting("VisibilityTimeout");
        if self.is_extended {
            capabilities.lease = visibility;
        } else {
            capabilities.settle_window = visibility;
        }
        capabilities
    }

    fn without_settings(&self) -> BrokerInfo {
        let mut capabilities = self.capabilities_with(self.visibility.or(Some(DEFAULT_VISIBILITY)));
        capabilities.settle_window.get_or_insert(MAX_VISIBILITY);
        // A nacked message might expire, or reach `maxReceiveCount`.
        capabilities.max_delay = None;
        let why = "`sqs:GetQueueAttributes` is denied";
        BrokerInfo::new(capabilities)
            .not_checked("retention, message size and `maxReceiveCount`", why)
            .unknown_window(why)
    }

    /// Returns the dead-letter queue's retention period, and the name of the combined window for error messages.
    async fn dead_letter_retention(
        &self,
        name: Option<&str>,
    ) -> Result<(Duration, &'static str), SourceError> {
        let Some(name) = name else {
            return Ok((Duration::ZERO, "MessageRetentionPeriod"));
        };
        Ok(match self.queue.retention_of(name).await? {
            Some(time) => (time, "MessageRetentionPeriod, plus the dead-letter queue's"),
            None => (
                MAX_RETENTION,
                "MessageRetentionPeriod, plus 14 days for a dead-letter queue that denies sqs:GetQueueAttributes",
            ),
        })
    }
}

#[async_trait]
impl Source for SqsSource {
    fn system(&self) -> &'static str {
        "aws_sqs"
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities_with(self.visibility)
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::CloudEventId, Place::header(MESSAGE_ID)]
    }

    fn queue_name(&self) -> Option<String> {
        Some(format!("the queue `{}`", self.queue.url))
    }

    fn queues(&self) -> Vec<String> {
        let (account, name) = self
            .queue
            .url
            .rsplit_once('/')
            .unwrap_or(("", &self.queue.url));
        vec![crate::brokers::queue_name::join(
            &format!("the queue `{name}`"),
            &format!("sqs:{account}"),
        )]
    }

    fn reservations(&self) -> Vec<Reservation> {
        let queue = format!("the queue `{}`", self.queue.url);
        vec![sole_reader(self.system(), &queue)]
    }

    fn read(&self, message: Envelope) -> Envelope {
        message::envelope(message, Vec::new(), self.keeps_sns_envelopes)
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let url = &self.queue.url;
        if !url.starts_with("https://") && !url.starts_with("http://") {
            problems.push(format!(
                "`{url}` is not the URL of a queue; pass `Sqs::queue` a URL like \
                 `https://sqs.REGION.amazonaws.com/ACCOUNT/NAME`"
            ));
        }
        for (option, time, max) in [
            ("wait_time", Some(self.wait), MAX_WAIT),
            ("visibility_timeout", self.visibility, MAX_VISIBILITY),
        ] {
            if let Some(time) = time.filter(|time| time.as_secs() == 0 || *time > max) {
                problems.push(format!(
                    "{option}({time:?}) is out of range; use a value from 1s to {max:?}"
                ));
            }
        }
        problems
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let Some(settings) = self.queue.settings().await? else {
            return Ok(self.without_settings());
        };
        let (dead_letter_retention, setting) = self
            .dead_letter_retention(settings.dead_letter_queue.as_deref())
            .await?;
        let visibility = self.visibility.unwrap_or(settings.visibility);
        let mut capabilities = self
            .capabilities_with(Some(visibility))
            .redelivery_window(settings.retention.saturating_add(dead_letter_retention))
            .redelivery_setting(setting);
        capabilities.settle_window.get_or_insert(MAX_VISIBILITY);
        capabilities.max_payload = settings.max_message_bytes;
        if settings.retention < Duration::from_hours(1) {
            // A message could expire while it waits for its next attempt.
            capabilities.max_delay = None;
        }

        let mut problems = Vec::new();
        if visibility.is_zero() {
            problems.push(
                "the queue's `VisibilityTimeout` is 0, so messages in flight would be redelivered continuously; raise \
                 it, or set `.visibility_timeout(..)` on the source"
                    .to_owned(),
            );
        }
        let attempts = u64::from(limits.max_attempts.min(MAX_RECEIVES));
        let mut warning = None;
        match settings.max_receive_count {
            Some(count) if count <= attempts => problems.push(format!(
                "the queue's `maxReceiveCount` is {count}, so SQS could move a message to its dead-letter queue before \
                 {attempts} attempts have finished; raise it to {SAFE_DELIVERY_LIMIT} or more, because restarts use up \
                 receives too"
            )),
            Some(count) if count < SAFE_DELIVERY_LIMIT.into() => {
                let setting = format!("the queue's `maxReceiveCount` is {count}");
                warning = Some(low_limit_warning(&setting, "in the redrive policy"));
            }
            _ => {}
        }
        Ok(BrokerInfo::new(capabilities)
            .problems(problems)
            .warnings(warning))
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        let visible = self.queue.count_visible().await?;
        Ok(visible.map_or(QueueDepth::Unknown, QueueDepth::Ready))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let visibility = match self.visibility {
            Some(stated) => stated,
            None => {
                let settings = self.queue.settings().await?;
                settings.map_or(DEFAULT_VISIBILITY, |settings| settings.visibility)
            }
        };
        Ok(assignment::open(
            self.queue.clone(),
            self.keeps_sns_envelopes,
            self.wait,
            visibility,
            self.is_extended,
            prefetch,
        ))
    }
}
