//! Fills a group with the rows that wait behind its heads, so that a key catches up in the groups that its handler allows.
//!
//! Such a follower exists only in its head's group. Unless it finishes there, it is dropped, and its row still waits.

use std::sync::Arc;

use super::dispatcher::Dispatcher;
use super::gather::{Entry, JobGroup};
use super::job::Job;
use super::queue::Taken;
use super::receipt::Receipt;
use crate::db::{InboxDatabase, LeasedMessage, RowKind, StoredKey};
use crate::origin::{LeaseGuard, Origin};
use crate::process::{Cause, Connection, Outcome, Retry, take_followers, takes_type};

/// Limits the size of the query.
const MAX_KEYS: usize = 64;

/// A job whose row is the head of its ordering key.
struct Head<'j, Db: InboxDatabase> {
    job: &'j Job<Db>,
    lease: &'j LeaseGuard,
    key: &'j StoredKey,
}

impl<Db: InboxDatabase> JobGroup<Db> {
    fn heads(&self) -> impl Iterator<Item = Head<'_, Db>> {
        self.entries.iter().filter_map(|Entry { job, .. }| {
            let Origin::Row(lease) = job.origin() else {
                return None;
            };
            let key = lease.row().kind.ordering_key()?;
            // A message that has been tried runs alone.
            (!lease.row().is_retry && !job.has_pending_writes()).then_some(Head { job, lease, key })
        })
    }

    /// Returns how many followers the group could take.
    pub(super) fn room_for_followers(&self) -> usize {
        let handler = &self.subscriber.handler;
        let max = handler
            .spec
            .batch
            .map_or_else(|| handler.sharing.limit(), |it| it.max);
        if max == 1 || self.heads().next().is_none() {
            return 0;
        }
        let limits = self.entries.iter().filter_map(|it| it.job.group_limit);
        limits
            .fold(max, usize::min)
            .saturating_sub(self.entries.len())
    }

    pub(super) async fn add_followers(
        &mut self,
        dispatcher: &Dispatcher<Db>,
        conn: &mut Connection<'_, Db>,
    ) {
        let (room, spec) = (self.room_for_followers(), &self.subscriber.handler.spec);
        let heads = Vec::from_iter(self.heads().take(room.min(MAX_KEYS)));
        let Some(first) = heads.first() else { return };
        let head_of = |row: &LeasedMessage| {
            heads
                .iter()
                .position(|it| Some(it.key) == row.row.kind.ordering_key())
        };
        let fits = |row: &LeasedMessage| {
            head_of(row).is_some_and(|at| heads[at].job.route.source == row.source)
                && matches!(row.row.kind, RowKind::Stored(_))
                && row.problem.is_none()
                && takes_type(spec, row.received.content().message_type().as_deref())
        };
        let keys = Vec::from_iter(heads.iter().map(|it| it.key));
        let (limit, nonce) = (room / heads.len(), first.lease.nonce_of_followers());
        let rows = take_followers(conn, spec.consumer, &keys, limit, nonce, fits).await;
        conn.release();
        let (mut followers, mut has_ended) = (Vec::new(), vec![false; heads.len()]);
        for row in rows.unwrap_or_default() {
            if let Some(at) = head_of(&row).filter(|at| !has_ended[*at]) {
                let follower = self.follower(dispatcher, &heads[at], row).await;
                has_ended[at] = follower.is_none();
                followers.extend(follower);
            }
        }
        self.entries.extend(followers);
    }

    /// Routes a row like a leased one. Returns `None` if it cannot join this group.
    async fn follower(
        &self,
        dispatcher: &Dispatcher<Db>,
        head: &Head<'_, Db>,
        LeasedMessage {
            row, mut received, ..
        }: LeasedMessage,
    ) -> Option<Entry<Db>> {
        let (cx, route) = (&*dispatcher.cx, &head.job.route);
        cx.unless_stopped(route.format.apply(cx, &mut received))
            .await?
            .ok()?;
        let target = route.targets(&received, Some(&row)).pop()?;
        let (subscriber, id) = target.taker().ok()?;
        if !Arc::ptr_eq(&subscriber, &self.subscriber) || id.tenant() != self.tenant() {
            return None;
        }
        let in_flight = dispatcher
            .in_flight
            .try_enter((subscriber.handler.consumer.clone(), id.clone()))?;
        let receipt = Receipt::new(Origin::Row(head.lease.follower(row)));
        let job = Job::new(received, Arc::clone(route), Arc::new(receipt), target);
        Some(Entry::new(Taken::new(job), id, in_flight))
    }

    /// Makes the next group end before a follower that must run alone, because that follower will not remember it.
    pub(super) fn stop_before_lone_follower(&self, outcomes: &mut [Outcome]) {
        let mut members = self.entries.iter().zip(&*outcomes);
        let lone = members.position(|(it, outcome)| {
            it.job.origin().is_follower() && *outcome == Err(Retry::ALONE)
        });
        if let Some(limit) = lone {
            for outcome in outcomes.iter_mut().filter(|it| **it == Err(Retry::REQUEUE)) {
                *outcome = Err(Retry::new(Cause::Regroup(limit)));
            }
        }
    }
}
