//! An in-memory queue as a source.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{Assignment, Capabilities, IdSource, Source, SourceError};

use super::assignment;
use super::broker::MemoryBroker;
use crate::brokers::common::id_options;

/// The default, as in SQS.
const MAX_DELAY: Duration = Duration::from_secs(12 * 60 * 60);

/// A queue of a [`MemoryBroker`] as a source of messages.
#[derive(Debug, Clone)]
pub struct MemorySource {
    broker: MemoryBroker,
    queue: String,
    capabilities: Capabilities,
    counts_deliveries: bool,
    id_sources: Vec<IdSource>,
}

impl MemoryBroker {
    /// A source that consumes a queue. Any number of sources may consume the same one; each message goes to
    /// one of them.
    #[must_use]
    pub fn queue(&self, queue: &str) -> MemorySource {
        MemorySource {
            broker: self.clone(),
            queue: queue.to_owned(),
            capabilities: Capabilities::new()
                .max_delay(MAX_DELAY)
                .counts_nacks(false)
                .orders_by_key(true),
            counts_deliveries: true,
            id_sources: vec![IdSource::CloudEvents, IdSource::Property],
        }
    }
}

impl MemorySource {
    /// Imitates a broker with these capabilities. The default: delays up to twelve hours, nacks that are not
    /// counted, no settle window.
    ///
    /// Without [`max_delay`](Capabilities::max_delay) every delay is ignored; with
    /// [`settle_window`](Capabilities::settle_window) a delivery that is not settled in time is taken away and
    /// delivered again. With a [`lease`](Capabilities::lease) what an assignment leaves behind comes again only when
    /// that is over. A [`redelivery_window`](Capabilities::redelivery_window) is what the inbox has to remember;
    /// this broker repeats nothing by it.
    #[must_use]
    pub fn with_capabilities(mut self, capabilities: Capabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Behaves like a broker that does not say how often it delivered a message.
    #[must_use]
    pub const fn without_delivery_count(mut self) -> Self {
        self.counts_deliveries = false;
        self
    }

    id_options!(
        "a CloudEvent's `source` and `id`, then [`Envelope::id`](inbox_core::Envelope::id)."
    );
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

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.queue.is_empty() {
            problems.push(
                "the queue of a memory source has no name: name it in `MemoryBroker::queue`"
                    .to_owned(),
            );
        }
        if self
            .capabilities
            .settle_window
            .is_some_and(|window| window.is_zero())
        {
            problems.push(format!(
                "the memory queue `{}` takes every delivery away at once: its settle window is zero",
                self.queue
            ));
        }
        problems
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let mut state = self.broker.lock();
        let queue = state.queue(&self.queue);
        if queue.failing_opens > 0 {
            queue.failing_opens -= 1;
            return Err(SourceError::new(format!(
                "the memory broker refuses to open the queue `{}`, as it was told to",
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
