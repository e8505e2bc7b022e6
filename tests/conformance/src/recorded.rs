//! A source wrapper that records deliveries, acks and nacks for tests.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use async_trait::async_trait;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition, Gap,
    QueueDepth, Reservation, Settle, SettleError, SettleToken, Source, SourceError,
};
use inbox_runtime::testing::FailPoint;
use std::time::SystemTime;

/// An event of a [`Recorded`] source.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Event {
    /// The inbox tried to open the source. The value is `false` if opening it or inspecting its broker failed.
    Opened(bool),
    /// The source has stopped delivering.
    Stopped,
    /// The inbox received a delivery.
    Delivered {
        /// The message id.
        id: String,
        /// Whether the broker marked the delivery as redelivered.
        redelivered: bool,
    },
    /// A message reached a fail point. This is recorded only with [`Record::fail_point_hook`].
    Reached {
        /// The fail point.
        point: FailPoint,
        /// The message id.
        id: String,
    },
    /// The inbox started to settle the messages with these ids. Other deliveries may arrive before that completes.
    Settling(Vec<String>),
    /// A delivery was settled.
    Settled {
        /// The message id.
        id: String,
        /// The requested disposition.
        disposition: Disposition,
        /// The time at which the inbox requested the ack or nack.
        at: Instant,
        /// Whether the ack or nack succeeded.
        done: bool,
    },
}

/// The event log of a [`Recorded`] source. Clones share the same log.
#[derive(Debug, Clone, Default)]
pub struct Record(Arc<Mutex<Vec<Event>>>);

impl Record {
    fn lock(&self) -> MutexGuard<'_, Vec<Event>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, event: Event) {
        self.lock().push(event);
    }

    /// Returns a hook that records fail points in this log.
    ///
    /// Pass it to [`InboxBuilder::on_fail_point`](inbox_runtime::InboxBuilder::on_fail_point).
    pub fn fail_point_hook(&self) -> impl Fn(FailPoint, &str) + Send + Sync + 'static {
        let record = self.clone();
        move |point, id| {
            record.add(Event::Reached {
                point,
                id: id.to_owned(),
            });
        }
    }

    /// Returns all events so far, in order.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.lock().clone()
    }

    /// Returns the number of attempts to open the source, and the number that succeeded.
    #[must_use]
    pub fn opened(&self) -> (usize, usize) {
        let events = self.lock();
        let tries = events.iter().filter_map(|event| match event {
            Event::Opened(done) => Some(*done),
            _ => None,
        });
        tries.fold((0, 0), |(tries, done), worked| {
            (tries + 1, done + usize::from(worked))
        })
    }

    /// Returns how many times the message with this id was delivered.
    #[must_use]
    pub fn deliveries(&self, message: &str) -> usize {
        self.lock()
            .iter()
            .filter(|event| matches!(event, Event::Delivered { id, .. } if id == message))
            .count()
    }

    /// Returns the number of deliveries that the broker marked as redelivered.
    #[must_use]
    pub fn redelivered(&self) -> usize {
        let is_redelivery =
            |event: &&Event| matches!(event, Event::Delivered { redelivered, .. } if *redelivered);
        self.lock().iter().filter(is_redelivery).count()
    }

    /// Returns the message id and time of each successful ack, in order.
    #[must_use]
    pub fn acks(&self) -> Vec<(String, Instant)> {
        self.lock()
            .iter()
            .filter_map(|event| match event {
                Event::Settled {
                    id,
                    disposition: Disposition::Ack,
                    at,
                    done: true,
                } => Some((id.clone(), *at)),
                _ => None,
            })
            .collect()
    }

    /// Returns the number of nacks, including failed ones.
    #[must_use]
    pub fn nacks(&self) -> usize {
        self.lock()
            .iter()
            .filter(
                |event| matches!(event, Event::Settled { disposition, .. } if *disposition != Disposition::Ack),
            )
            .count()
    }

    /// Returns the message id of each ack or nack that failed, in order.
    #[must_use]
    pub fn failed_settles(&self) -> Vec<String> {
        self.lock()
            .iter()
            .filter_map(|event| match event {
                Event::Settled {
                    id, done: false, ..
                } => Some(id.clone()),
                _ => None,
            })
            .collect()
    }

    /// Returns the highest number of deliveries that were unsettled at one time since the source was last opened.
    #[must_use]
    pub fn max_outstanding(&self) -> usize {
        let (mut now, mut limit) = (0_usize, 0);
        for event in self.lock().iter() {
            match event {
                Event::Opened(_) => (now, limit) = (0, 0),
                Event::Delivered { .. } => now += 1,
                Event::Settling(deliveries) => now = now.saturating_sub(deliveries.len()),
                Event::Stopped | Event::Reached { .. } | Event::Settled { .. } => {}
            }
            limit = limit.max(now);
        }
        limit
    }
}

/// A source that records the events of the source it wraps.
#[derive(Debug)]
pub struct Recorded<S> {
    source: S,
    record: Record,
}

impl<S: Source> Recorded<S> {
    /// Wraps `source`, and returns the wrapper and its event log.
    #[must_use]
    pub fn new(source: S) -> (Self, Record) {
        let record = Record::default();
        let recorded = Self {
            source,
            record: record.clone(),
        };
        (recorded, record)
    }
}

#[async_trait]
impl<S: Source> Source for Recorded<S> {
    fn system(&self) -> &'static str {
        self.source.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.source.capabilities()
    }

    fn id_places(&self) -> Vec<Place> {
        self.source.id_places()
    }

    fn reservations(&self) -> Vec<Reservation> {
        self.source.reservations()
    }

    fn problems(&self) -> Vec<String> {
        self.source.problems()
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let broker_info = self.source.inspect(limits).await;
        broker_info.inspect_err(|_| self.record.add(Event::Opened(false)))
    }

    async fn old_history(&self, cutoff: SystemTime) -> Result<Option<String>, SourceError> {
        self.source.old_history(cutoff).await
    }

    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        self.source.gap().await
    }

    async fn skipped(&self) -> Vec<Gap> {
        self.source.skipped().await
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        self.source.queue_depth().await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let opened = self.source.open(prefetch).await;
        self.record.add(Event::Opened(opened.is_ok()));
        let assignment = opened?;
        let names = Names::default();
        Ok(Assignment::new(
            Box::new(RecordedDeliveries {
                deliveries: assignment.deliveries,
                id_places: self.source.id_places(),
                names: Arc::clone(&names),
                record: self.record.clone(),
            }),
            Arc::new(RecordedSettle {
                settle: assignment.settle,
                names,
                record: self.record.clone(),
            }),
        ))
    }
}

/// Maps token numbers to message ids.
type Names = Arc<Mutex<HashMap<u64, String>>>;

struct RecordedDeliveries {
    deliveries: Box<dyn Deliveries>,
    id_places: Vec<Place>,
    names: Names,
    record: Record,
}

#[async_trait]
impl Deliveries for RecordedDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let next = self.deliveries.next().await?;
        if let Some(delivery) = &next {
            let id = delivery.envelope.identify(&self.id_places, None, None);
            let id = id.map(|id| id.to_string()).unwrap_or_default();
            self.names
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(delivery.token.number(), id.clone());
            self.record.add(Event::Delivered {
                id,
                redelivered: delivery.redelivered,
            });
        }
        Ok(next)
    }

    async fn stop(&mut self) {
        self.deliveries.stop().await;
        self.record.add(Event::Stopped);
    }
}

struct RecordedSettle {
    settle: Arc<dyn Settle>,
    names: Names,
    record: Record,
}

#[async_trait]
impl Settle for RecordedSettle {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let asked: Vec<_> = {
            let names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
            dispositions
                .iter()
                .map(|(token, disposition)| {
                    let id = names.get(&token.number()).cloned().unwrap_or_default();
                    (id, *disposition, Instant::now())
                })
                .collect()
        };
        let ids = asked.iter().map(|(id, ..)| id.clone()).collect();
        self.record.add(Event::Settling(ids));
        let answers = self.settle.settle(dispositions).await;
        for ((id, disposition, at), answer) in asked.into_iter().zip(&answers) {
            self.record.add(Event::Settled {
                id,
                disposition,
                at,
                done: answer.is_ok(),
            });
        }
        answers
    }

    fn is_gone(&self) -> bool {
        self.settle.is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        self.settle.is_revoked(token)
    }
}
