//! An operator who works through [`Admin`] while processes and servers are killed.
//!
//! Each kind of action runs in its own loop, so the actions also race with each other. None of them is forced, so none
//! may apply a message twice.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_guarantees::{Sandbox, TestDatabase, eventually};
use inbox_runtime::admin::{
    self, Admin, AdminError, DeadLetterEntry, Filter, RecordKind, ReplayOutcome, WaitingState,
};
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::TimeLimit;
use sqlx::pool::PoolOptions;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::counts::Counts;
use crate::message::{NEEDS_REPLAY, consumers};
use crate::pooler::Pooler;

/// The operator's name in the audit log.
pub(crate) const BY: &str = "soak";

/// How the labels of the actions begin.
pub(crate) const LABEL: &str = "operator: ";

/// How long an action may have no effect once nothing is killed any more. The backlog may have to drain first.
const CATCH_UP_LIMIT: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy)]
enum Action {
    Replay,
    ReplayCause,
    Discard,
    RunNow,
    Cancel,
    Pause,
    Erase,
}

/// Each action, and what it counts.
const ACTIONS: [(Action, &str); 7] = [
    (Action::Replay, "operator: replayed by id"),
    (Action::ReplayCause, "operator: replayed by cause"),
    (Action::Discard, "operator: discarded"),
    (Action::RunNow, "operator: run now"),
    (Action::Cancel, "operator: dead-lettered"),
    (Action::Pause, "operator: paused and resumed"),
    (Action::Erase, "operator: erased and found"),
];

/// The number of messages that an action changed, or 1 for a completed pause.
type Changed = Result<u64, AdminError>;

pub(crate) struct Operator<'a, Db: TestDatabase> {
    admin: Admin<Db, admin::Operator>,
    counts: &'a Counts,
}

impl<'a, Db: TestDatabase> Operator<'a, Db> {
    pub(crate) async fn new(
        sandbox: &Sandbox<Db>,
        pooler: Option<&Pooler>,
        counts: &'a Counts,
    ) -> Self {
        let pool = match pooler {
            Some(pooler) => PoolOptions::new()
                .max_connections(8)
                .acquire_timeout(Duration::from_secs(5))
                .connect_lazy(&pooler.url_for(&sandbox.url))
                .expect("the URL is valid"),
            None => sandbox.another_pool(8).await,
        };
        let admin = Admin::open(pool, &Tables::default()).await;
        let admin = admin.expect("the tables exist").as_operator(BY);
        let nothing = ACTIONS.map(|(_, label)| (label.to_owned(), 0));
        counts.now().during_kills.extend(nothing);
        Self { admin, counts }
    }

    /// Acts until `end`. No consumer is paused when this returns.
    pub(crate) async fn work(&self, mut rng: Rng, end: watch::Receiver<bool>) {
        let actions = ACTIONS.map(|action| self.repeat(action, rng.fork(), end.clone()));
        tokio::select! {
            _ = join_all(actions) => {}
            () = Box::pin(self.keep_purging()) => {}
        }
    }

    /// Repeats each action that had no effect during the kills until it has one, and reports those that never do.
    ///
    /// On a busy machine, an action can lose every race for its message or for SQLite's lock. The caller therefore runs
    /// the processes without kills or new messages meanwhile, so that the contention ends.
    pub(crate) async fn catch_up(&self, mut rng: Rng) {
        for (action, label) in self.ineffective() {
            let mut time_limit = TimeLimit::new(CATCH_UP_LIMIT);
            let changed = loop {
                let changed = Box::pin(self.act(action, &mut rng)).await;
                if matches!(changed, Ok(1..)) || !time_limit.has_time_left() {
                    break changed;
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            };
            let mut counts = self.counts.now();
            match changed {
                Ok(1..) => counts.late_actions += 1,
                last => counts.violations.push(format!(
                    "`{label}` is 0, so the run proves nothing about it; its last result was {last:?}"
                )),
            }
        }
    }

    /// Returns `true` if every action has had an effect during the kills.
    pub(crate) fn has_done_everything(&self) -> bool {
        self.ineffective().is_empty()
    }

    fn ineffective(&self) -> Vec<(Action, &'static str)> {
        let counts = self.counts.now();
        let actions = ACTIONS.into_iter();
        Vec::from_iter(actions.filter(|(_, label)| counts.during_kills[*label] == 0))
    }

    /// Purges until dropped. A purge takes a transaction for each consumer and table, which may outlast a short run.
    async fn keep_purging(&self) {
        loop {
            let result = self.admin.purge(&Filter::new().all_consumers(), drop).await;
            self.counts.now().purges += usize::from(result.is_ok());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn repeat(
        &self,
        (action, label): (Action, &str),
        mut rng: Rng,
        mut end: watch::Receiver<bool>,
    ) {
        while !*end.borrow() {
            let start = Instant::now();
            // Outages and races make actions fail. `catch_up` finds an action that never succeeds.
            let changed = Box::pin(self.act(action, &mut rng)).await.unwrap_or(0);
            self.counts.now().add_during_kills(label, changed);
            let rest = Duration::from_millis(rng.u64(..if changed == 0 { 600 } else { 4_000 }));
            // Slow actions are repeated less often.
            let _ = tokio::time::timeout(rest + start.elapsed(), end.changed()).await;
        }
    }

    async fn act(&self, action: Action, rng: &mut Rng) -> Changed {
        match action {
            Action::Replay => self.replay(rng).await,
            Action::ReplayCause => self.replay_cause(rng).await,
            Action::Discard => self.discard(rng).await,
            Action::RunNow => self.run_now(rng).await,
            Action::Cancel => self.cancel(rng).await,
            Action::Pause => self.pause(rng).await,
            Action::Erase => self.erase(rng).await,
        }
    }

    /// Picks one of the newest dead letters, because copies of those may still arrive.
    async fn dead_letter(&self, rng: &mut Rng) -> Result<Option<DeadLetterEntry>, AdminError> {
        let newest = Filter::new().limit(10);
        Ok(rng.choice(self.admin.dead_letters().list(&newest).await?.entries))
    }

    async fn replay(&self, rng: &mut Rng) -> Changed {
        let Some(letter) = self.dead_letter(rng).await? else {
            return Ok(0);
        };
        let letters = self.admin.dead_letters();
        let outcome = match letters.replay(letter.id).await {
            // The verdict exempts replays from the order.
            Err(error) if error.to_string().contains("later messages") => {
                letters.force_replay(letter.id).await?
            }
            outcome => outcome?,
        };
        Ok((outcome == ReplayOutcome::Queued).into())
    }

    /// Replays a group of dead letters that will succeed.
    async fn replay_cause(&self, rng: &mut Rng) -> Changed {
        let letters = self.admin.dead_letters();
        let mut causes = letters.causes(&Filter::new().limit(1000)).await?;
        causes.retain(|cause| cause.pattern.contains(NEEDS_REPLAY));
        let Some(cause) = rng.choice(causes) else {
            return Ok(0);
        };
        let group = Filter::new().all_consumers().cause(cause.id);
        Ok(letters.replay_all(&group, drop).await?.changed)
    }

    async fn discard(&self, rng: &mut Rng) -> Changed {
        let Some(DeadLetterEntry {
            id,
            consumer,
            message_id: Some(name),
            ..
        }) = self.dead_letter(rng).await?
        else {
            return Ok(0);
        };
        // The message is published again at the end, and must then have an outcome.
        let result = self.admin.dead_letters().forget(id).await;
        if may_have_committed(&result) {
            let key = (consumer.unwrap_or_default(), name);
            self.counts.now().discarded.insert(key);
        }
        result.map(|()| 1)
    }

    async fn run_now(&self, rng: &mut Rng) -> Changed {
        let messages = self.admin.messages();
        let mut filter = Filter::new().limit(200);
        // This consumer has long delays, which the others' backlog could push off the list.
        if rng.bool() {
            filter = filter.consumer("printing");
        }
        let mut waiting = messages.waiting(&filter).await?;
        waiting.retain(|entry| entry.state == WaitingState::Delayed);
        // Short delays would be over before the action commits.
        waiting.sort_by_key(|entry| entry.next_attempt_at);
        let Some(entry) = rng.choice(&waiting[waiting.len() / 2..]) else {
            return Ok(0);
        };
        messages.retry_now(&Filter::new().id(entry.id), drop).await
    }

    async fn cancel(&self, rng: &mut Rng) -> Changed {
        let messages = self.admin.messages();
        let Some(entry) = rng.choice(messages.waiting(&Filter::new()).await?) else {
            return Ok(0);
        };
        let result = messages.dead_letter(entry.id).await;
        if may_have_committed(&result)
            && let Some(message_id) = entry.message_id
        {
            let key = (entry.consumer, message_id);
            self.counts.now().canceled.insert(key);
        }
        result.map(|()| 1)
    }

    async fn pause(&self, rng: &mut Rng) -> Changed {
        let consumer = rng.choice(Vec::from_iter(consumers()));
        let consumer = consumer.expect("there are consumers");
        let result = self.admin.pause(consumer).await;
        if may_have_committed(&result) {
            tokio::time::sleep(Duration::from_millis(rng.u64(200..1_500))).await;
            let resume = || async { self.admin.resume(consumer).await.is_ok() };
            eventually("the consumer is resumed", resume).await;
        }
        result.map(u64::from)
    }

    /// Erases a recently processed message, and checks that a search finds its claim and no payload.
    async fn erase(&self, rng: &mut Rng) -> Changed {
        let newest = Filter::new().consumer("printing").limit(10);
        let Some(entry) = rng.choice(self.admin.messages().processed(&newest).await?) else {
            return Ok(0);
        };
        let message = Filter::new()
            .all_consumers()
            .message_ids([&entry.message_id]);
        let rows = match self.admin.erase(&message).await {
            // The run always has dead letters without an id, which could belong to any message.
            Err(AdminError::PartlyErased { erased, .. }) => erased,
            result => result?,
        };
        let mut found = self.admin.find(&message).await?;
        found.retain(|it| it.consumer.as_ref() == Some(&entry.consumer));
        let has_claim = found.iter().any(|it| it.kind == RecordKind::Processed);
        let has_payload = found
            .iter()
            .any(|it| it.kind == RecordKind::Retained && !it.is_erased);
        if has_payload || !has_claim {
            let violation = format!("{} was erased, but has {found:?}", entry.message_id);
            self.counts.now().violations.push(violation);
        }
        Ok((rows > 0).into())
    }
}

/// Returns `false` if `Admin` promises that nothing was changed. The verdict holds it to that.
const fn may_have_committed<T>(result: &Result<T, AdminError>) -> bool {
    matches!(result, Ok(_) | Err(AdminError::CommitInDoubt { .. }))
}
