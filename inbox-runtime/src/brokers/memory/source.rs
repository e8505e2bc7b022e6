//! An in-memory queue as a source.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Place;
use inbox_core::adapter::{Assignment, Capabilities, QueueDepth, Source, SourceError};

use super::assignment;
use super::broker::MemoryBroker;
use crate::brokers::queue_name;

/// The default, as in SQS.
const MAX_DELAY: Duration = Duration::from_secs(12 * 60 * 60);

/// A source that consumes a queue of a [`MemoryBroker`], created by [`MemoryBroker::queue`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::memory::MemoryBroker;
/// # use inbox_runtime::{InboxBuilder, InboxDatabase};
/// # fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>) {
/// let broker = MemoryBroker::new();
/// let builder = builder.source("orders", broker.queue("orders"));
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct MemorySource {
    broker: MemoryBroker,
    queue: String,
    capabilities: Capabilities,
    counts_deliveries: bool,
    id_places: Vec<Place>,
}

impl MemoryBroker {
    /// Creates a source that consumes `queue`.
    ///
    /// Several sources can consume the same queue. Each message is delivered to one of them.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// let source = broker.queue("orders");
    /// ```
    #[must_use]
    pub fn queue(&self, queue: &str) -> MemorySource {
        MemorySource {
            broker: self.clone(),
            queue: queue.to_owned(),
            capabilities: Capabilities::new()
                .max_delay(MAX_DELAY)
                .counts_nacks(false)
                .has_broker_ids(true)
                .orders_by_key(true)
                .redelivers_in_order(true),
            counts_deliveries: true,
            id_places: vec![Place::CloudEventId, Place::IdProperty],
        }
    }
}

impl MemorySource {
    /// Makes the source imitate a broker with these capabilities.
    ///
    /// By default, the source supports delays of up to 12 hours, orders messages by key, does not count nacks, and has
    /// no settle window.
    ///
    /// - Without a [`max_delay`](Capabilities::max_delay), the delay of a nack is ignored.
    /// - Without [`has_broker_ids`](Capabilities::has_broker_ids()), a message is delivered without its broker id.
    /// - With a [`settle_window`](Capabilities::settle_window), a delivery that is not settled in time is revoked and
    ///   redelivered.
    /// - With a [`lease`](Capabilities::lease), the unacknowledged messages of a disconnected source are redelivered
    ///   only after the lease expires.
    /// - A [`redelivery_window`](Capabilities::redelivery_window) only affects the inbox's retention check. It causes
    ///   no redeliveries.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::adapter::Capabilities;
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// let capabilities = Capabilities::new().settle_window(Duration::from_secs(60));
    /// let source = broker.queue("orders").with_capabilities(capabilities);
    /// ```
    #[must_use]
    pub fn with_capabilities(mut self, capabilities: Capabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Makes the source imitate a broker that does not report delivery counts.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::memory::MemoryBroker::new();
    /// let source = broker.queue("orders").without_delivery_count();
    /// ```
    #[must_use]
    pub const fn without_delivery_count(mut self) -> Self {
        self.counts_deliveries = false;
        self
    }

    /// Looks for ids where the source that this one replaces does.
    #[cfg(feature = "testing")]
    pub(crate) fn with_id_places(mut self, places: Vec<Place>) -> Self {
        self.id_places = places;
        self
    }
}

#[async_trait]
impl Source for MemorySource {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
            .clone()
            .counts_deliveries(self.counts_deliveries)
    }

    fn id_places(&self) -> Vec<Place> {
        self.id_places.clone()
    }

    fn queues(&self) -> Vec<String> {
        vec![queue_name::join(
            &format!("the queue `{}`", self.queue),
            &self.broker.address(),
        )]
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.queue.is_empty() {
            problems.push(
                "the queue of a memory source has no name: pass one to `MemoryBroker::queue`"
                    .to_owned(),
            );
        }
        if self
            .capabilities
            .settle_window
            .is_some_and(|window| window.is_zero())
        {
            problems.push(format!(
                "the settle window of the memory queue `{}` is zero, so every delivery would be revoked immediately: \
                 set a longer one",
                self.queue
            ));
        }
        problems
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        let ready = self.broker.queue_state(&self.queue).ready;
        Ok(QueueDepth::Ready(ready as u64))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let mut state = self.broker.lock();
        let queue = state.queue(&self.queue);
        if queue.failing_opens > 0 {
            queue.failing_opens -= 1;
            return Err(SourceError::new(format!(
                "cannot open the memory queue `{}`: the failure was injected with `fail_open`",
                self.queue
            )));
        }
        state.assignments += 1;
        let id = state.assignments;
        state
            .queue(&self.queue)
            .subscribe(id, prefetch, self.capabilities());
        Ok(assignment::new(self.broker.clone(), self.queue.clone(), id))
    }
}
