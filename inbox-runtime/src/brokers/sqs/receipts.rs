//! The batch requests that delete messages and change their visibility, with a result for each entry.

use std::time::{Duration, Instant};

use aws_sdk_sqs::types::{
    ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry,
};
use tokio::time::{sleep, timeout};

use super::broker::{Failure, entry_result};
use super::queue::{MAX_VISIBILITY, Queue, RESPONSE_TIMEOUT, seconds};

const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];

pub(super) type EntryResults = Vec<Result<(), Failure>>;

/// One delivery of a message.
#[derive(Debug, Clone)]
pub(super) struct Receipt {
    /// SQS's `MessageId`, which all deliveries of the message share.
    pub(super) message: String,
    pub(super) handle: String,
    pub(super) at: Instant,
}

impl Queue {
    pub(super) async fn delete(&self, receipts: Vec<Receipt>) -> Result<EntryResults, Failure> {
        let ids = 0..receipts.len();
        let mut request = self.sqs.client.delete_message_batch().queue_url(&self.url);
        for (id, receipt) in receipts.into_iter().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder()
                .id(id.to_string())
                .receipt_handle(receipt.handle);
            request = request.entries(entry.build()?);
        }
        let output = request.send().await?;
        let done = output.successful.iter().map(|entry| entry.id());
        let results = ids.map(|id| entry_result(&id.to_string(), done.clone(), &output.failed));
        Ok(results.collect())
    }

    /// Makes each message visible after its delay.
    pub(super) async fn hide(
        &self,
        changes: Vec<(Receipt, Duration)>,
    ) -> Result<EntryResults, Failure> {
        let ids = 0..changes.len();
        let request = self.sqs.client.change_message_visibility_batch();
        let mut request = request.queue_url(&self.url);
        for (id, (receipt, time)) in changes.into_iter().enumerate() {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder()
                .id(id.to_string())
                .visibility_timeout(visibility(time, receipt.at.elapsed()))
                .receipt_handle(receipt.handle);
            request = request.entries(entry.build()?);
        }
        let output = request.send().await?;
        let done = output.successful.iter().map(|entry| entry.id());
        let results = ids.map(|id| entry_result(&id.to_string(), done.clone(), &output.failed));
        Ok(results.collect())
    }
}

/// Caps the timeout, because SQS rejects one that ends after its limit. The margin covers SQS's earlier start.
fn visibility(wanted: Duration, age: Duration) -> i32 {
    let left = MAX_VISIBILITY.saturating_sub(age + Duration::from_mins(1));
    seconds(wanted.min(left))
}

/// Sends one batch, and retries the entries that failed temporarily. The client does not retry them, because the
/// request as a whole succeeded.
pub(super) async fn with_retries<T: Clone, F: Future<Output = Result<EntryResults, Failure>>>(
    entries: &[T],
    send: impl Fn(Vec<T>) -> F,
) -> EntryResults {
    let mut results = vec![Ok(()); entries.len()];
    let mut open: Vec<usize> = (0..entries.len()).collect();
    let mut pauses = RETRY_DELAYS.into_iter();
    loop {
        let batch = open.iter().map(|&place| entries[place].clone()).collect();
        let latest = timeout(RESPONSE_TIMEOUT, send(batch))
            .await
            .unwrap_or_else(|_| Err(Failure::timed_out(RESPONSE_TIMEOUT)))
            .unwrap_or_else(|failure| vec![Err(failure); open.len()]);
        for (&place, result) in open.iter().zip(latest) {
            results[place] = result;
        }
        open.retain(|&place| matches!(&results[place], Err(failure) if !failure.is_final));
        match pauses.next() {
            Some(pause) if !open.is_empty() => sleep(pause).await,
            _ => return results,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_visibility_is_rounded_up_and_ends_within_twelve_hours_of_the_receive() {
        let hours = Duration::from_hours;
        for (wanted, age, granted) in [
            (Duration::ZERO, hours(0), 0),
            (Duration::from_millis(1001), hours(0), 2),
            (hours(2), hours(11), 59 * 60),
            (hours(2), hours(13), 0),
        ] {
            assert_eq!(visibility(wanted, age), granted, "{wanted:?} at {age:?}");
        }
    }
}
