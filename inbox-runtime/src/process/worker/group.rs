//! A group: the messages of one handler that share a transaction.
//!
//! Only a message that is alone in its group is ever blamed, parked or counted. Whatever needs that returns to the
//! queue and comes again as a group of one.

use std::sync::Arc;
use std::time::Instant;

use inbox_core::{Incoming, MessageId};
use smallvec::SmallVec;

use super::abort::Barred;
use super::report::record;
use crate::db::{Claim, ClaimKey, Claimed, Counted, InboxDatabase, Kept};
use crate::model::{Context, Finished, Identity, Job, Outcome, Registered, Retry, Stored};
use crate::observe::Step;
use crate::wait::{InFlightGuard, Permit, Taken};

/// Jobs in a worker's hands, in the order in which they came.
pub(crate) type Jobs<Db> = SmallVec<[Taken<Job<Db>>; 1]>;

/// The answers to the claims of a group, in the order of the claims.
pub(crate) type Answers = Result<Vec<Claimed>, sqlx::Error>;

pub(crate) struct Group<Db: InboxDatabase> {
    pub(crate) handler: Arc<Registered<Db>>,
    /// At least one, in the order in which they came.
    pub(crate) members: SmallVec<[Member<Db>; 1]>,
    /// How many there may be.
    pub(crate) limit: usize,
    /// Whether all its jobs are.
    pub(crate) is_fresh: bool,
    pub(crate) permit: Option<Permit>,
    /// When the worker turned to it.
    pub(crate) begun: Instant,
}

pub(crate) struct Member<Db: InboxDatabase> {
    pub(crate) job: Taken<Job<Db>>,
    pub(crate) id: MessageId,
    pub(crate) state: State,
    pub(crate) _in_flight: InFlightGuard<Identity, Job<Db>>,
}

pub(crate) enum State {
    Unclaimed,
    /// Its claim is in the transaction.
    Won(Won),
    Duplicate,
    /// It has no part in the transaction any more, nor in the group's outcome.
    Left(Retry),
}

/// What the database said with a claim that was won.
pub(crate) struct Won {
    pub(crate) counted: Counted,
    pub(crate) kept: Option<Kept>,
    /// What the transaction is recognised by afterwards.
    pub(crate) mark: Option<String>,
}

impl<Db: InboxDatabase> Member<Db> {
    pub(crate) fn key<'a>(&'a self, handler: &'a Registered<Db>) -> ClaimKey<'a> {
        ClaimKey {
            consumer: handler.consumer.as_str(),
            message_id: self.id.as_str(),
        }
    }

    pub(crate) fn note_claim(&mut self, answer: Claimed) {
        self.state = match answer {
            Claimed::Won {
                counted,
                kept,
                mark,
            } => State::Won(Won {
                counted,
                kept,
                mark,
            }),
            _ => State::Duplicate,
        };
    }

    pub(crate) fn leave(&mut self, retry: Retry) {
        self.state = State::Left(retry);
    }

    pub(crate) const fn won(&self) -> Option<&Won> {
        match &self.state {
            State::Won(won) => Some(won),
            _ => None,
        }
    }

    pub(crate) const fn is_duplicate(&self) -> bool {
        matches!(self.state, State::Duplicate)
    }

    /// What the outcome of the group means for this member.
    pub(crate) const fn outcome(&self, of_group: Outcome) -> Outcome {
        match (&self.state, of_group) {
            (State::Left(retry), _) => Err(*retry),
            (State::Duplicate, Ok(Finished::Processed)) => Ok(Finished::Duplicate),
            _ => of_group,
        }
    }

    pub(crate) fn counted(&self) -> Counted {
        self.won().map(|won| won.counted).unwrap_or_default()
    }

    /// Failures and crashes before this attempt.
    pub(crate) fn earlier(&self) -> Counted {
        let Counted {
            attempts, starts, ..
        } = self.counted();
        Counted::new(
            attempts,
            starts.saturating_sub(self.job.has_open_start.into()),
        )
    }

    pub(crate) fn earlier_attempts(&self) -> u32 {
        self.earlier().all()
    }

    /// Which attempt this is, for the handler. A lease that ran out may have been one, though it costs none.
    pub(crate) fn attempt(&self) -> u32 {
        let lost = self.job.receipt.kept_row().map_or(0, |row| row.lost_leases);
        self.earlier_attempts().max(lost).saturating_add(1)
    }

    /// The message as its handler sees it.
    pub(crate) fn incoming<'a>(
        &'a self,
        cx: &'a Context<Db>,
        handler: &'a Registered<Db>,
    ) -> Incoming<'a> {
        let (job, consumer) = (&self.job, &handler.consumer);
        Incoming::new(
            &job.envelope,
            &self.id,
            consumer,
            &job.route.source,
            self.attempt(),
            &cx.state,
        )
    }

    /// The dead letter or the parked copy that stands in its way.
    pub(crate) fn stored_copy(&self) -> Option<Barred> {
        match self.won()?.kept? {
            Kept::Dead => Some(Barred::DeadLetter),
            // The parked row is this very delivery.
            _ if self.job.receipt.stored_for().is_some() => None,
            _ => Some(Barred::Parked),
        }
    }

    pub(crate) fn span(&self, cx: &Context<Db>, handler: &Registered<Db>) -> tracing::Span {
        let span = tracing::info_span!(
            "inbox.process",
            "messaging.system" = self.job.route.system,
            "messaging.message.id" = self.id.as_str(),
            "messaging.consumer.group.name" = handler.consumer.as_str(),
            source = self.job.route.source.as_str(),
        );
        cx.traces.continued(&self.job.envelope.headers, span)
    }
}

impl<Db: InboxDatabase> Group<Db> {
    pub(crate) fn is_single(&self) -> bool {
        self.members.len() == 1
    }

    /// The first member with its handler: the only one, where the group [is single](Self::is_single).
    pub(crate) fn first(&mut self) -> (&Registered<Db>, &mut Member<Db>) {
        (&self.handler, &mut self.members[0])
    }

    /// The members whose claims are in the transaction.
    pub(crate) fn claimed(&self) -> impl Iterator<Item = &Member<Db>> {
        self.members.iter().filter(|member| member.won().is_some())
    }

    /// The rows of the stored messages among those.
    pub(crate) fn kept_rows(&self) -> impl Iterator<Item = &Stored> {
        self.claimed()
            .filter_map(|member| member.job.receipt.kept_row())
    }

    pub(crate) fn has_no_claim(&self) -> bool {
        self.claimed().next().is_none()
    }

    /// Claims are made in the order of their ids, so that two transactions never wait for each other's.
    fn claim_order(&self) -> SmallVec<[usize; 4]> {
        let mut order: SmallVec<[usize; 4]> = (0..self.members.len()).collect();
        order.sort_unstable_by_key(|position| self.members[*position].id.as_str());
        order
    }

    /// The claims that are about to be sent.
    pub(crate) fn claims(&self, cx: &Context<Db>) -> SmallVec<[Claim<'_>; 1]> {
        let claim = |position: usize| {
            let member = &self.members[position];
            cx.hook.reach(Step::BeforeClaim, member.id.as_str());
            Claim::new(member.key(&self.handler), &member.job.envelope)
                .leased(member.job.receipt.stored_for().is_some())
        };
        self.claim_order().into_iter().map(claim).collect()
    }

    pub(crate) fn note_claims(&mut self, answers: Vec<Claimed>) {
        for (position, answer) in self.claim_order().into_iter().zip(answers) {
            self.members[position].note_claim(answer);
        }
    }

    /// Shows a test's hook that the claimed members have reached a step.
    pub(crate) fn reach(&self, cx: &Context<Db>, step: Step) {
        for member in self.claimed() {
            cx.hook.reach(step, member.id.as_str());
        }
    }

    /// A single message has its span for the whole pass; several have theirs while they are handled.
    pub(crate) fn span(&self, cx: &Context<Db>) -> tracing::Span {
        match self.members.as_slice() {
            [single] => single.span(cx, &self.handler),
            _ => tracing::Span::none(),
        }
    }

    /// Records the group's outcome in its jobs. They are no longer in flight.
    pub(crate) fn finish(self, outcome: Outcome) -> Jobs<Db> {
        if self.is_fresh && outcome.is_ok() {
            let took = self.begun.elapsed();
            self.handler.sharing.note_success(self.members.len(), took);
        }
        let finish = |mut member: Member<Db>| {
            let outcome = member.outcome(outcome);
            if outcome == Ok(Finished::Processed) {
                let meters = &self.handler.counters.meters;
                meters.note_processed(self.begun, member.job.envelope.published_at);
            }
            record(&mut member.job, Some(&member.id), outcome);
            member.job
        };
        self.members.into_iter().map(finish).collect()
    }

    /// Returns its jobs to the queue as they were.
    pub(crate) fn put_back(self, cx: &Context<Db>) {
        for job in self.finish(Err(Retry::Requeue)).into_iter().rev() {
            cx.queue.put_back(job);
        }
    }
}
