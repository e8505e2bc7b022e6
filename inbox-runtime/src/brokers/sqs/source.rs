//! A queue as a source: its options and their checks.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, IdSource, Reservation, Source,
    SourceError,
};

use super::assignment;
use super::broker::{Sqs, is_fifo};
use super::message::{MESSAGE_ID, ReadOptions};
use super::queue::{MAX_RETENTION, MAX_VISIBILITY, Queue};
use crate::brokers::common::{id_options, sole_reader};

const MAX_WAIT: Duration = Duration::from_secs(20);

/// Longer delays are parked: in SQS a message ages towards its deletion, and holds up its group.
const MAX_DELAY: Duration = Duration::from_mins(1);

/// After so many receives the runtime hands a failed message back no more, whatever its `max_attempts`.
const MAX_RECEIVES: u32 = 5;

/// A standard or FIFO queue of SQS as a source of messages; made by [`Sqs::queue`].
///
/// It needs `sqs:ReceiveMessage`, `sqs:DeleteMessage`, `sqs:ChangeMessageVisibility` and `sqs:GetQueueAttributes`.
///
/// # What becomes of a message
///
/// It stays invisible while it is in flight, for up to the 12 hours that SQS allows. After a handler's failure it waits
/// in SQS only if the delay is at most a minute, it was received fewer than five times, no other consumer shares it and
/// the queue keeps messages for an hour or more. Otherwise it waits in memory or is parked.
///
/// Once finished it is deleted together with up to nine others, and only a shutdown waits for that. A delete that fails
/// is tried three times and logged; if the permission is missing, the source is reported as down and opened again. One
/// that succeeds proves nothing, since SQS also confirms stale receipts. Whatever comes again is a duplicate.
///
/// A request brings ten messages at most, so a prefetch of several tens is faster and cheaper.
///
/// # The envelope
///
/// Attributes are headers; `message-id`, `type`, `content-type` and `correlation-id` are also the properties of these
/// names. The message group is the key. A FIFO queue's deduplication id is the header `sqs-deduplication-id`: an id only
/// if the producer sets it, for otherwise it is a hash of the body.
///
/// A notification of SNS is unwrapped, so payload and id are the same with and without raw delivery. The wrapper leaves
/// the headers `sns-message-id`, `sns-topic-arn` and `sns-subject`. Its signature is not checked: the queue's policy
/// decides who may send. If the producer sends no id, leave raw delivery off and use `.id_header("sns-message-id")`: that
/// finds SNS's own copies, though not a producer's retry.
///
/// # FIFO queues
///
/// The group is the ordering key, unless the handler has an `order_by`. As on every broker, **an inline handler's order
/// ends with a failure**: messages of the group that were received already pass the one that waits, and all do once it
/// is parked. [Stored mode](crate::guide::stored_mode) keeps the order through failures.
///
/// # What is checked
///
/// At start-up and whenever the source is opened:
///
/// - The inbox's retention outlasts the queue's plus that of its dead-letter queue, from which messages can be moved back.
///   Without `sqs:GetQueueAttributes` on the latter, the longest is assumed: 14 days.
/// - `maxReceiveCount` exceeds 5, or the handlers' `max_attempts` if that is less. Leave room: crashes and shutdowns
///   count too.
#[derive(Debug, Clone)]
pub struct SqsSource {
    queue: Queue,
    id_sources: Vec<IdSource>,
    read_options: ReadOptions,
    wait: Duration,
    visibility: Option<Duration>,
    is_extended: bool,
}

impl Sqs {
    /// A source of the messages in the queue at `url`, which must exist.
    pub fn queue(&self, url: impl Into<String>) -> SqsSource {
        SqsSource {
            queue: Queue {
                sqs: self.clone(),
                url: url.into(),
            },
            id_sources: vec![
                IdSource::CloudEvents,
                IdSource::Header(MESSAGE_ID.to_owned()),
            ],
            read_options: ReadOptions::default(),
            wait: MAX_WAIT,
            visibility: None,
            is_extended: true,
        }
    }
}

impl SqsSource {
    id_options!("a CloudEvent's `source` and `id`, the attribute `message-id`.");

    /// Takes SQS's own `MessageId` as the id, for producers that send none. That finds redeliveries only: a producer's
    /// retry, a second copy from SNS and a message moved back from the dead-letter queue are **processed again**.
    #[must_use]
    pub fn id_from_sqs(mut self) -> Self {
        self.read_options.takes_id_of_sqs = true;
        self.id_from([IdSource::Property])
    }

    /// Leaves notifications of SNS wrapped.
    #[must_use]
    pub const fn keep_sns_envelopes(mut self) -> Self {
        self.read_options.keeps_sns_envelopes = true;
        self
    }

    /// How long a poll waits for messages: 1 to 20 seconds, by default 20.
    ///
    /// A poll is given up 5 seconds after that, whatever time-outs the client has. When the client's retries are used up
    /// too, the source is opened again, and what was in flight is made visible after this time, if SQS can be reached.
    /// SQS may still give messages to such a poll, or to the last ones of a process that has ended; they come again after
    /// the visibility timeout.
    #[must_use]
    pub const fn wait_time(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// How long the messages of a process that died stay invisible: 1 second to 12 hours. The default is the queue's.
    #[must_use]
    pub const fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility = Some(timeout);
        self
    }

    /// Does not extend the visibility timeout. What is not settled in time is delivered again, which is safe but
    /// wasteful. The inbox refuses to start if a handler may run for longer.
    #[must_use]
    pub const fn without_extension(mut self) -> Self {
        self.is_extended = false;
        self
    }

    fn capabilities_with(&self, visibility: Option<Duration>) -> Capabilities {
        let mut capabilities = Capabilities::new()
            .max_delay(MAX_DELAY)
            .counts_deliveries(true)
            .orders_by_key(is_fifo(&self.queue.url))
            .settle_setting("VisibilityTimeout");
        if self.is_extended {
            capabilities.lease = visibility;
        } else {
            capabilities.settle_window = visibility;
        }
        capabilities
    }

    /// How long a message can lie in the dead-letter queue, and what the whole window is then called.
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
                "MessageRetentionPeriod, plus 14 days for a dead-letter queue that refuses sqs:GetQueueAttributes",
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

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn reservations(&self) -> Vec<Reservation> {
        let queue = format!("the queue `{}`", self.queue.url);
        vec![sole_reader(self.system(), &queue)]
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let url = &self.queue.url;
        if !url.starts_with("https://") && !url.starts_with("http://") {
            problems.push(format!(
                "`{url}` is not the URL of a queue: give `Sqs::queue` one like `https://sqs.REGION.amazonaws.com/ACCOUNT/NAME`"
            ));
        }
        for (option, time, max) in [
            ("wait_time", Some(self.wait), MAX_WAIT),
            ("visibility_timeout", self.visibility, MAX_VISIBILITY),
        ] {
            if let Some(time) = time.filter(|time| time.as_secs() == 0 || *time > max) {
                problems.push(format!(
                    "{option}({time:?}) is out of range: give 1s to {max:?}"
                ));
            }
        }
        problems
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let settings = self.queue.settings().await?;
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
                "the queue's `VisibilityTimeout` is 0, so a message in flight would be delivered again and again: raise \
                 it, or give the source a `.visibility_timeout(..)`"
                    .to_owned(),
            );
        }
        let attempts = u64::from(limits.max_attempts.min(MAX_RECEIVES));
        if let Some(count) = settings
            .max_receive_count
            .filter(|count| *count <= attempts)
        {
            problems.push(format!(
                "the queue's `maxReceiveCount` is {count}, so SQS could move a message away before its first {attempts} attempts \
                 are over: raise it above {attempts}, or lower the handlers' `max_attempts`"
            ));
        }
        Ok(BrokerInfo::new(capabilities).problems(problems))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let visibility = match self.visibility {
            Some(stated) => stated,
            None => self.queue.settings().await?.visibility,
        };
        Ok(assignment::open(
            self.queue.clone(),
            self.read_options,
            self.wait,
            visibility,
            self.is_extended,
            prefetch,
        ))
    }
}
