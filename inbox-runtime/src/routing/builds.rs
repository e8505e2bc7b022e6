//! The other builds that read a source's queues, and the consumers that they have in addition.
//!
//! **The consumers that run a message are exactly those that one recorded build has for its type.** A process therefore
//! looks for the latest build that has all of its own consumers for that type, and more. It keeps the message for the
//! others. A rename or a move has no such build, so it never runs under both names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::Envelope;
use inbox_core::adapter::Source;
use parking_lot::RwLock;

use crate::db::{BuildRecord, BuildRecords, QueueName, RecordedSubscription};
use crate::settings::{Subscription, share_a_broker};

/// One build's record, with the name of its row.
pub(crate) type Named = Arc<(String, BuildRecord)>;

/// What this process knows about the builds that read one of its sources.
pub(crate) struct Builds {
    pub(crate) own: BuildRecord,
    /// The records of this build's other sources, whose queues may have the same names.
    siblings: Vec<BuildRecord>,
    source: Arc<dyn Source>,
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    /// When the query for these records began.
    read_at: Option<Instant>,
    /// For each queue, the builds that have a subscription that this one lacks, latest first. Empty if none has.
    larger: Vec<Vec<Named>>,
}

impl Builds {
    pub(crate) fn new(
        own: BuildRecord,
        siblings: Vec<BuildRecord>,
        source: Arc<dyn Source>,
    ) -> Self {
        Self {
            own,
            siblings,
            source,
            known: RwLock::default(),
        }
    }

    /// Returns this build's records for all its sources.
    pub(crate) fn all_own(&self) -> Vec<BuildRecord> {
        let mut all = [&self.siblings[..], std::slice::from_ref(&self.own)].concat();
        all.sort_by(|one, other| one.source.cmp(&other.source));
        all
    }

    /// Applies the result of a query that began at `read_at`, unless a later one has overtaken it.
    pub(crate) fn apply(&self, records: &BuildRecords, read_at: Instant) {
        let larger = |queue| {
            let readers = self.readers_of(queue, records);
            let larger =
                readers.filter(|(_, it)| !it.subscriptions.iter().all(|it| self.own.covers(it)));
            Vec::from_iter(larger.map(|(name, it)| Arc::new((name.clone(), it.clone()))))
        };
        let mut larger = Vec::from_iter(self.own.queues.iter().map(larger));
        if larger.iter().all(Vec::is_empty) {
            larger.clear();
        }
        let (mut known, read_at) = (self.known.write(), Some(read_at));
        if known.read_at <= read_at {
            *known = Known { read_at, larger };
        }
    }

    /// Returns `true` if this build has moved a subscription of `other` to a new source, which may get the same messages.
    /// A kept row must then have no id, or it would take the place of that source's copy.
    pub(super) fn has_moved(&self, other: &BuildRecord, old: &RecordedSubscription) -> bool {
        let new = self
            .siblings
            .iter()
            .filter(|it| !other.sources.contains(&it.source));
        let mut takers = new.flat_map(|it| it.takers(old.message_type.as_deref()));
        takers.any(|it| it.consumer == old.consumer && it.scope == old.scope)
    }

    /// Returns `true` if this process may keep messages for a subscription that has an ordering key.
    pub(crate) fn keeps_order(&self) -> bool {
        let known = self.known.read();
        let mut subscriptions = known
            .larger
            .iter()
            .flatten()
            .flat_map(|it| &it.1.subscriptions);
        subscriptions.any(|it| it.key.is_some() && !self.own.covers(it))
    }

    /// Returns the recorded builds that read one of this source's queues, latest first.
    pub(crate) fn readers_of<'a>(
        &'a self,
        queue: &'a QueueName,
        records: &'a BuildRecords,
    ) -> impl Iterator<Item = (&'a String, &'a BuildRecord)> {
        records.by_name.iter().filter(move |(_, other)| {
            let own = likeness(&self.own, queue, other);
            let mut others = self
                .siblings
                .iter()
                .flat_map(|it| it.queues.iter().map(move |queue| (it, queue)));
            own.is_some()
                && others.all(|(it, its)| its.name != queue.name || likeness(it, its, other) <= own)
        })
    }

    /// Returns the queue that a message is from.
    pub(crate) fn queue_of(&self, message: &Envelope) -> Option<&QueueName> {
        self.own.queues.get(self.source.queue_of(message)?)
    }

    /// Calls `find` with each build that may have further consumers for a message, latest first, until it succeeds.
    pub(super) fn find<T>(
        &self,
        message: &Envelope,
        find: impl FnMut(&Named) -> Option<T>,
    ) -> Option<T> {
        let known = self.known.read();
        if known.larger.is_empty() {
            return None;
        }
        known
            .larger
            .get(self.source.queue_of(message)?)?
            .iter()
            .find_map(find)
    }

    /// Returns the subscriptions for which this process keeps messages, under their own source names.
    pub(crate) fn absent(&self) -> BTreeSet<Subscription> {
        let mut absent = BTreeSet::new();
        for builds in &self.known.read().larger {
            let subscriptions = builds.iter().flat_map(|it| &it.1.subscriptions);
            for message_type in
                BTreeSet::from_iter(subscriptions.map(|it| it.message_type.as_deref()))
            {
                let found = builds.iter().find_map(|it| {
                    Some((
                        &it.1,
                        further(&self.own, message_type, &it.1, message_type)?,
                    ))
                });
                let Some((build, further)) = found else {
                    continue;
                };
                absent.extend(further.into_iter().map(|it| Subscription {
                    consumer: it.consumer.clone(),
                    source: Some(build.source.clone()),
                    message_type: it.message_type.clone(),
                }));
            }
        }
        absent
    }
}

/// Returns the subscriptions that `other` has in addition, if it has all of `own`'s consumers for a message, and more.
///
/// Each build reads the message's type in its own way.
pub(super) fn further<'b>(
    own: &BuildRecord,
    own_type: Option<&str>,
    other: &'b BuildRecord,
    its_type: Option<&str>,
) -> Option<Vec<&'b RecordedSubscription>> {
    if !own
        .takers(own_type)
        .all(|it| other.has(&it.consumer, its_type))
    {
        return None;
    }
    let is_absent = |it: &&RecordedSubscription| {
        it.takes(its_type) && !own.has(&it.consumer, own_type) && !own.has(&it.consumer, its_type)
    };
    Some(Vec::from_iter(other.subscriptions.iter().filter(is_absent))).filter(|it| !it.is_empty())
}

/// Ranks the evidence that `other` reads the same `queue` as `own`: the address, then the source's name. Returns `None`
/// if it does not.
///
/// Services that share the tables can have queues with the same name, and a queue can get a new address.
fn likeness(own: &BuildRecord, queue: &QueueName, other: &BuildRecord) -> Option<(bool, bool)> {
    let its = other.queues.iter().find(|it| it.name == queue.name)?;
    let (has_address, has_name) = (share_a_broker(queue, its), own.source == other.source);
    let is_same_service = !own.consumers.is_disjoint(&other.consumers);
    let is_same = match has_address {
        Some(true) => true,
        Some(false) => is_same_service && has_name,
        None => is_same_service,
    };
    is_same.then_some((has_address == Some(true), has_name))
}
