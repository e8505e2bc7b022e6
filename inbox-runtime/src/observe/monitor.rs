//! What an inbox has done, and whether it can do its work now.

use std::fmt;
use std::sync::Arc;

use inbox_core::ConsumerName;

use super::counts::{Counters, Counts};
use super::health::{Health, Watched};

/// Counts and health of a running [`Inbox`](crate::Inbox), for metrics and readiness probes.
///
/// Clones look at the same inbox, and can be kept when it runs.
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn run(inbox: inbox_runtime::Inbox<sqlx::Postgres>) {
/// let monitor = inbox.monitor();
/// let running = tokio::spawn(inbox.run_until(std::future::pending()));
/// if monitor.health().is_degraded() {
///     eprintln!("{:?}, {:?}", monitor.health(), monitor.total());
/// }
/// # let _ = running.await;
/// # }
/// ```
#[derive(Clone)]
pub struct Monitor(Arc<State>);

struct State {
    consumers: Vec<(ConsumerName, Arc<Counters>)>,
    unrouted: Counters,
    database: Watched,
    sources: Vec<(String, Arc<Watched>)>,
}

impl Monitor {
    pub(crate) fn new(
        consumers: Vec<(ConsumerName, Arc<Counters>)>,
        sources: Vec<(String, Arc<Watched>)>,
    ) -> Self {
        Self(Arc::new(State {
            consumers,
            unrouted: Counters::new(u32::MAX),
            database: Watched::default(),
            sources,
        }))
    }

    /// What became of the messages of one consumer, all of its handlers together; `None`: there is none of that name.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Option<Counts> {
        let handlers = self.0.consumers.iter();
        let mut handlers = handlers
            .filter(|(consumer, _)| consumer.as_str() == name)
            .peekable();
        handlers.peek()?;
        Some(Counts::sum(handlers.map(|(_, counters)| &**counters)))
    }

    /// What became of all messages, those that no handler takes included. A message counts once for each consumer.
    #[must_use]
    pub fn total(&self) -> Counts {
        let handlers = self.0.consumers.iter().map(|(_, counters)| &**counters);
        Counts::sum(handlers.chain([&self.0.unrouted]))
    }

    /// Whether the inbox can do its work now.
    #[must_use]
    pub fn health(&self) -> Health {
        let State {
            consumers,
            database,
            sources,
            ..
        } = &*self.0;
        let mut broken_consumers: Vec<String> = consumers
            .iter()
            .filter(|(_, counters)| counters.seems_broken())
            .map(|(consumer, _)| consumer.as_str().to_owned())
            .collect();
        broken_consumers.dedup();
        Health {
            database: database.condition(),
            sources: sources
                .iter()
                .map(|(name, source)| (name.clone(), source.condition()))
                .collect(),
            broken_consumers,
        }
    }

    pub(crate) fn database(&self) -> &Watched {
        &self.0.database
    }

    /// The counts of messages that no handler takes.
    pub(crate) fn unrouted(&self) -> &Counters {
        &self.0.unrouted
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor")
            .field("total", &self.total())
            .field("health", &self.health())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::counts::Event;

    #[test]
    fn handlers_of_one_consumer_are_counted_together() {
        let consumer = |name| ConsumerName::new(name).unwrap();
        let handlers = [
            Arc::new(Counters::new(u32::MAX)),
            Arc::new(Counters::new(u32::MAX)),
        ];
        let consumers = handlers
            .iter()
            .map(|counters| (consumer("billing"), Arc::clone(counters)))
            .collect();
        let monitor = Monitor::new(consumers, vec![("orders".to_owned(), Arc::default())]);
        for counters in &handlers {
            counters.count(Event::Processed);
            counters.count(Event::Failure);
        }
        monitor.unrouted().count(Event::DeadLetter);
        let counts = monitor.consumer("billing").unwrap();
        assert_eq!((counts.processed, counts.failures), (2, 2));
        assert_eq!(monitor.total().dead_letters, 1);
        assert_eq!(monitor.consumer("other"), None);
        assert!(monitor.health().is_degraded(), "nothing was reached yet");
    }
}
