//! Publishing to queues, in batches with a confirm for each message.

use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::error::SdkError;
use aws_sdk_sqs::types::SendMessageBatchRequestEntry as Entry;
use futures_util::stream::{self, StreamExt as _};
use inbox_core::{Envelope, PublishError, Publisher};

use super::broker::{BATCH, Sqs, describe, entry_result, is_fifo};
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, check_size};

/// What every implementation of SQS takes in one request. A larger message goes alone, and fails alone.
const BATCH_BYTES: usize = 256 * 1024;

/// The largest message of SQS, with its attributes.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

/// Requests at a time to a standard queue.
const MAX_REQUESTS: usize = 8;

/// Publishes to queues of SQS and waits until it has stored each message; made by [`Sqs::publisher`].
///
/// The destination is a queue's URL; one that does not exist is [`Unroutable`](PublishError::Unroutable). It needs
/// `sqs:SendMessage`. [`publish_all`](Publisher::publish_all) sends up to ten messages in a request.
///
/// | of the envelope | becomes |
/// |---|---|
/// | id, type, content type, correlation id | the attributes `message-id`, `type`, `content-type`, `correlation-id` |
/// | headers | attributes |
/// | key | the attribute `inbox-key`, unless the message group says it |
/// | a payload that SQS cannot carry | Base64, or `-` for none; the attribute `inbox-body` says `base64` or `empty` |
/// | headers beyond ten attributes, repeated, empty or oddly named | the attribute `inbox-headers`: `[["name", "Base64"], ..]` |
///
/// An [`SqsSource`](crate::brokers::SqsSource) undoes all of that.
///
/// In a FIFO queue the key is the message group; without one, a message is a group of its own. The id alone is the
/// deduplication id, so for five minutes SQS confirms and drops whatever has the same id, **even with another type or
/// payload**. Key and id are hashed if SQS would refuse them. Messages are sent in their order, but one that fails does not
/// stop the next.
#[derive(Debug, Clone)]
pub struct SqsPublisher {
    sqs: Sqs,
    confirm_timeout: Duration,
}

impl Sqs {
    /// A publisher that waits until SQS has stored the message.
    #[must_use]
    pub fn publisher(&self) -> SqsPublisher {
        SqsPublisher {
            sqs: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
        }
    }
}

impl SqsPublisher {
    /// How long to wait for the answer to a request, the client's retries included. The default is 30 seconds.
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    async fn send(&self, url: &str, batch: Batch) -> Vec<(usize, Result<(), Unpublished>)> {
        let limit = self.confirm_timeout;
        let request = self.sqs.client.send_message_batch().queue_url(url);
        let sent =
            tokio::time::timeout(limit, request.set_entries(Some(batch.entries)).send()).await;
        let confirm = |place: usize| match &sent {
            Ok(Ok(output)) => {
                let done = output.successful.iter().map(|entry| entry.id());
                entry_result(&place.to_string(), done, &output.failed).map_err(|failure| {
                    match failure.is_about_the_message() {
                        true => Unpublished::Invalid(failure.to_string()),
                        false => failure.into(),
                    }
                })
            }
            Ok(Err(SdkError::ServiceError(error))) if error.err().is_queue_does_not_exist() => {
                Err(Unpublished::Unroutable)
            }
            Ok(Err(error @ SdkError::ServiceError(response)))
                if response.err().is_batch_request_too_long() =>
            {
                Err(Unpublished::Invalid(describe(error)))
            }
            Ok(Err(error)) => Err(describe(error).into()),
            Err(_) => Err(format!("there was no confirm within {limit:?}").into()),
        };
        let places = batch.places.into_iter();
        places.map(|place| (place, confirm(place))).collect()
    }
}

#[derive(Default)]
struct Batch {
    /// Of the entries, among the caller's envelopes.
    places: Vec<usize>,
    entries: Vec<Entry>,
    bytes: usize,
}

/// The entry, and its size in bytes.
fn checked_entry(
    place: usize,
    envelope: &Envelope,
    is_fifo: bool,
) -> Result<(Entry, usize), Unpublished> {
    let entry = message::entry(place, envelope, is_fifo);
    let entry = entry.map_err(|error| Unpublished::Invalid(error.to_string()))?;
    let attributes = entry.message_attributes.iter().flatten();
    let bytes = attributes.fold(entry.message_body.len(), |sum, (name, value)| {
        sum + name.len() + value.data_type.len() + message::bytes_of(value).len()
    });
    check_size(bytes, MAX_MESSAGE_BYTES, "the limit of SQS")?;
    Ok((entry, bytes))
}

fn add(batches: &mut Vec<Batch>, place: usize, (entry, bytes): (Entry, usize)) {
    let has_room =
        |last: &mut Batch| last.entries.len() < BATCH && last.bytes + bytes <= BATCH_BYTES;
    let mut batch = batches.pop_if(has_room).unwrap_or_default();
    batch.places.push(place);
    batch.entries.push(entry);
    batch.bytes += bytes;
    batches.push(batch);
}

#[async_trait]
impl Publisher for SqsPublisher {
    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let checked = checked_entry(0, envelope, is_fifo(destination));
        checked.map(drop).map_err(|why| why.at(destination))
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let alone = std::slice::from_ref(envelope);
        let results = self.publish_all(destination, alone).await;
        results.into_iter().collect()
    }

    async fn publish_all(
        &self,
        destination: &str,
        envelopes: &[Envelope],
    ) -> Vec<Result<(), PublishError>> {
        let is_fifo = is_fifo(destination);
        let (mut batches, mut results) = (Vec::new(), Vec::new());
        for (place, envelope) in envelopes.iter().enumerate() {
            let entry = checked_entry(place, envelope, is_fifo);
            results.push(entry.map(|entry| add(&mut batches, place, entry)));
        }
        let requests = stream::iter(batches).map(|batch| self.send(destination, batch));
        let confirms = requests.buffered(if is_fifo { 1 } else { MAX_REQUESTS });
        for (place, confirm) in confirms.concat().await {
            results[place] = confirm;
        }
        let results = results.into_iter();
        results
            .map(|result| result.map_err(|why| why.at(destination)))
            .collect()
    }
}
