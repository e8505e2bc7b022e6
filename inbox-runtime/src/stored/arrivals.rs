//! The messages that wait to be stored for one consumer, in order of arrival.
//!
//! A message that could not be stored keeps its place, and blocks only its own ordering key.

use std::collections::HashSet;
use std::time::{Instant, SystemTime};

use inbox_core::MessageId;

use crate::db::{ClaimKey, InboxDatabase, NewMessage, StoredKey, WaitingMessage};
use crate::dispatch::{Job, JobState, Taken, start};
use crate::process::{BatchLimit, Invalid};

/// The values that identify and schedule a stored message.
pub(super) struct Placement {
    pub(super) id: MessageId,
    created_at: Option<SystemTime>,
    pub(super) ordering_key: Option<StoredKey>,
    pub(super) not_before: Option<SystemTime>,
    /// Whether its handler is inline, so that the row only waits for its turn.
    pub(super) is_parked: bool,
}

impl Placement {
    pub(super) fn of<Db: InboxDatabase>(job: &Job<Db>) -> Result<Self, Invalid> {
        if let Some(absent) = job.target.absent()
            && let Some(identity) = &absent.identity
        {
            return Ok(Self {
                id: identity.id.clone(),
                created_at: identity.created_at,
                ordering_key: identity.ordering_key.as_deref().map(StoredKey::new),
                not_before: identity.not_before,
                is_parked: !absent.subscription.is_stored,
            });
        }
        let (subscriber, id) = job.target.taker()?;
        let handler = &subscriber.handler;
        let key = job
            .route
            .ordering_key(job.received.envelope(), Some(&id), &subscriber);
        if key.is_none()
            && let Some(by) = job
                .route
                .required_key(job.received.envelope(), &handler.spec)
        {
            return Err(job.route.missing_key(job.received.envelope(), by));
        }
        let not_before = handler.spec.not_before.map_or(Ok(None), |placement| {
            job.received.envelope().not_before(placement)
        });
        Ok(Self {
            not_before: not_before?,
            ordering_key: key.as_deref().map(StoredKey::new),
            id,
            created_at: job.created_at(),
            is_parked: !handler.spec.is_stored(),
        })
    }
}

pub(super) struct Arrival<Db: InboxDatabase> {
    pub(super) job: Taken<Job<Db>>,
    pub(super) placement: Placement,
}

impl<Db: InboxDatabase> Arrival<Db> {
    pub(super) fn key(&self) -> ClaimKey<'_> {
        ClaimKey {
            consumer: self.job.target.consumer().unwrap_or_default(),
            message_id: self.placement.id.stored(),
            created_at: self.placement.created_at,
        }
    }

    pub(super) fn received(&self) -> NewMessage<'_> {
        let (source, received) = match self.job.target.absent() {
            Some(absent) => (&absent.build.1.source, &absent.received),
            None => (&self.job.route.source, &self.job.received),
        };
        NewMessage {
            message: WaitingMessage {
                key: self.key(),
                source,
                content: received.content(),
            },
            ordering_key: self.placement.ordering_key.as_ref(),
            not_before: self.placement.not_before,
            is_parked: self.placement.is_parked,
            retry: self.job.parked_retry(),
        }
    }
}

pub(super) struct Arrivals<Db: InboxDatabase>(Vec<Arrival<Db>>);

impl<Db: InboxDatabase> Arrivals<Db> {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn push(&mut self, mut job: Taken<Job<Db>>, placement: Placement) {
        // No handler runs here, so a redelivery need not be alone.
        job.group_limit = None;
        self.0.push(Arrival { job, placement });
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the unfinished part of a batch to the front.
    pub(super) fn put_back(&mut self, batch: Vec<Arrival<Db>>) {
        self.0.splice(..0, batch);
    }

    /// Removes and returns the next due messages, with distinct ids.
    pub(super) fn next_batch(&mut self) -> Vec<Arrival<Db>> {
        self.0.retain(|arrival| start(&arrival.job));
        let (mut batch, mut limit, mut waiting) = (BatchLimit::default(), None, HashSet::new());
        let joins = |Arrival { job, placement }: &mut Arrival<Db>| {
            let may_go =
                job.check_due() && job.ordering_key.is_none_or(|key| !waiting.contains(&key));
            let payload = &job.received.original.payload;
            let fits = may_go && batch.fits(payload, *limit.get_or_insert(job.group_limit));
            if !fits {
                waiting.extend(job.ordering_key);
            }
            fits && batch.add(&placement.id, payload)
        };
        self.0.extract_if(.., joins).collect()
    }

    /// Returns the time of the earliest retry.
    pub(super) fn next_try(&self) -> Option<Instant> {
        let until = |arrival: &Arrival<Db>| match arrival.job.state {
            JobState::Waiting { until, .. } => Some(until),
            _ => None,
        };
        self.0.iter().filter_map(until).min()
    }

    pub(super) fn into_jobs(self) -> impl Iterator<Item = Taken<Job<Db>>> {
        self.0.into_iter().map(|arrival| arrival.job)
    }
}
