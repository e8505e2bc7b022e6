//! The loop of an assignment's thread: poll, rebalance, fetch, commit, and finally leave the group.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::adapter::SourceError;
use rdkafka::consumer::Consumer as _;
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use super::committer::Committer;
use super::context::{Event, Rebalance, assign, events, unassign};
use super::fetcher::Fetcher;
use super::gap;
use super::member::{Member, Options};
use super::state::{Shared, WindowId};
use super::window::{Checkpoint, Inherited, Window};
use crate::log_limit::log_limited;

/// For reading the committed offsets of new partitions. Without them, extra records count as redelivered.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(2);

/// For the last commit before partitions are released.
const LAST_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest sleep between two polls. `SHORT_TICK` applies while a deadline or a commit is pending.
const TICK: Duration = Duration::from_millis(250);
const SHORT_TICK: Duration = Duration::from_millis(10);

pub(super) struct Poller {
    member: Member,
    fetcher: Fetcher,
    committer: Committer,
    revocation: Option<Revocation>,
    close_by: Option<Instant>,
}

/// Partitions that are moving to another member, with the deadlines for their handlers and their last commit.
struct Revocation {
    partitions: TopicPartitionList,
    windows: Vec<WindowId>,
    settle_by: Instant,
    commit_by: Instant,
}

impl Poller {
    pub(super) fn new(options: Options, shared: Arc<Shared>) -> Result<Self, SourceError> {
        let member = Member::subscribe(options, shared)?;
        let committer = Committer::start(&member).map_err(|error| {
            SourceError::with_source("cannot start the Kafka commit thread", error)
        })?;
        Ok(Self {
            member,
            fetcher: Fetcher::default(),
            committer,
            revocation: None,
            close_by: None,
        })
    }

    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.member.shared);
        // `close` must run even if `serve` panics, because dropping a client during a rebalance hangs (rdkafka 0.40).
        shared.lose_on_panic(|| self.serve());
        shared.lose_on_panic(|| self.close());
    }

    fn serve(&mut self) {
        loop {
            let mut is_busy = self.poll();
            self.committer.receive(&self.member);
            is_busy |= self.fetcher.fetch(&self.member);
            self.fetcher.skip_gaps(&self.member);
            self.fetcher.rewind(&self.member);
            self.fetcher.refill(&self.member);
            self.committer.send(&self.member);
            self.finish_revocation();
            self.member.check_outage();
            if self.is_done() {
                return;
            }
            if !is_busy {
                self.sleep();
            }
        }
    }

    fn sleep(&self) {
        let is_pending = self.revocation.is_some()
            || self.close_by.is_some()
            || !self.member.shared.lock().is_committed();
        std::thread::park_timeout(if is_pending { SHORT_TICK } else { TICK });
    }

    /// Serves the client's queue. Returns `true` if it was not empty.
    ///
    /// The thread may sleep only on an empty queue, because the client wakes it only for the first event. Otherwise,
    /// records would wait for minutes behind the log lines of an outage.
    fn poll(&mut self) -> bool {
        let client = Arc::clone(&self.member.client);
        let mut is_busy = false;
        for event in events(&client) {
            is_busy = true;
            match event {
                Event::Record(record) => self.fetcher.buffer(&self.member, &record),
                Event::Error(error) => self.fetcher.on_error(&self.member, error),
                Event::Served => gap::check(&self.member),
            }
            for rebalance in client.context().take_rebalances() {
                match rebalance {
                    Rebalance::Assigned(partitions) => self.on_assigned(&partitions),
                    Rebalance::Revoked(partitions) => self.on_revoked(partitions),
                    Rebalance::Lost(partitions) => self.on_lost(&partitions),
                }
            }
        }
        is_busy
    }

    fn on_assigned(&mut self, partitions: &TopicPartitionList) {
        let committed = self.committed(partitions);
        // A partition is still paused if it was when this member last owned it. The call writes to its list.
        let resumed = self.member.client.resume(&partitions.clone());
        if let Err(error) = assign(&self.member.client, partitions).and(resumed) {
            let why = format!("cannot accept the partitions that the group assigned ({error})");
            return self.member.shared.lose(why);
        }
        let (mut unset, mut windows) = (TopicPartitionList::new(), Vec::new());
        for entry in partitions.elements() {
            let (topic, partition) = (entry.topic(), entry.partition());
            let inherited = committed
                .as_ref()
                .and_then(|committed| committed.find_partition(topic, partition))
                .map_or(Inherited::Unread, |entry| inherited(&entry));
            let window = self.fetcher.add(&self.member, topic, partition, inherited);
            if inherited == Inherited::Nothing {
                unset.add_partition(topic, partition);
                windows.push(window);
            }
            tracing::debug!(topic, partition, ?inherited, "a partition was assigned");
        }
        let empty = self.member.empty_among(&unset);
        for (entry, window) in unset.elements().iter().zip(windows) {
            let found = empty
                .iter()
                .find(|(topic, number, _)| topic == entry.topic() && *number == entry.partition());
            if let Some(&(.., offset)) = found {
                self.member
                    .shared
                    .with_window(window, |it| it.skip_to(offset));
            }
        }
        self.member.end_outage();
    }

    fn committed(&self, partitions: &TopicPartitionList) -> Option<TopicPartitionList> {
        if partitions.count() == 0 {
            return None;
        }
        self.member
            .client
            .committed_offsets(partitions.clone(), OFFSETS_TIMEOUT)
            .inspect_err(|error| tracing::debug!(%error, "the committed offsets cannot be read"))
            .ok()
    }

    fn on_revoked(&mut self, partitions: TopicPartitionList) {
        let windows: Vec<_> = partitions
            .elements()
            .iter()
            .filter_map(|entry| self.fetcher.remove(entry.topic(), entry.partition()))
            .collect();
        tracing::debug!(partitions = windows.len(), "partitions are revoked");
        self.member.shared.lock().revoke(&windows);
        let timeout = self.member.options.revoke_timeout;
        let settle_by = Instant::now() + timeout;
        self.revocation = Some(Revocation {
            partitions,
            windows,
            settle_by,
            commit_by: settle_by + LAST_COMMIT_TIMEOUT.min(timeout),
        });
        self.committer.skip_delay();
    }

    /// Ends the assignment, so that the source rejoins with a new client.
    ///
    /// An erased cluster also evicts its members. The old client would reject its lower leader epochs as outdated, and
    /// never fetch again, without reporting an error (librdkafka 2.12).
    fn on_lost(&self, partitions: &TopicPartitionList) {
        let Member { client, shared, .. } = &self.member;
        shared.lose(
            "the Kafka group evicted this member, so its messages in flight will be redelivered"
                .to_owned(),
        );
        // Otherwise the client would start to rejoin, and compete with its successor.
        client.unsubscribe();
        unassign(client, partitions);
    }

    /// Releases revoked partitions once they are settled and committed, or their deadlines have passed.
    fn finish_revocation(&mut self) {
        let Some(revocation) = &self.revocation else {
            return;
        };
        let now = Instant::now();
        let mut state = self.member.shared.lock();
        let ids = &revocation.windows;
        let windows = || ids.iter().filter_map(|id| state.windows.get(id));
        let is_in_flight = windows().any(Window::is_in_flight);
        let is_committed = windows().all(|window| window.to_commit(true).is_none());
        if is_in_flight && now < revocation.settle_by || !is_committed && now < revocation.commit_by
        {
            return;
        }
        state.close_windows(ids);
        drop(state);
        if is_in_flight || !is_committed {
            log_limited!(
                warn,
                (),
                waited = ?self.member.options.revoke_timeout,
                "releasing partitions with unfinished or uncommitted messages; the new owner will receive them again"
            );
        }
        unassign(&self.member.client, &revocation.partitions);
        self.revocation = None;
    }

    fn is_done(&mut self) -> bool {
        let state = self.member.shared.lock();
        if state.lost.is_some() {
            return true;
        }
        let may_close = state.is_dropped || state.is_stopping && !state.has_unsettled();
        if !may_close {
            return false;
        }
        let now = Instant::now();
        let close_by = *self.close_by.get_or_insert(now + LAST_COMMIT_TIMEOUT);
        state.is_committed() || now >= close_by
    }

    fn close(self) {
        let member = self.member;
        drop(self.fetcher);
        if let Some(revocation) = self.revocation {
            unassign(&member.client, &revocation.partitions);
        }
        member.client.context().close(&member.client);
        member.leave();
        self.committer.join();
        // Releases the remaining partitions, and waits until the group has confirmed that the member left.
        drop(member.client);
        member.shared.close();
    }
}

fn inherited(entry: &TopicPartitionListElem<'_>) -> Inherited {
    match (entry.error(), entry.offset()) {
        (Ok(()), Offset::Offset(offset)) => Checkpoint::of(offset, entry.metadata())
            .map_or(Inherited::Unknown, Inherited::Checkpoint),
        (Ok(()), Offset::Invalid) => Inherited::Nothing,
        _ => Inherited::Unread,
    }
}
