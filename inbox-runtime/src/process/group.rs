//! A group is the messages of one handler that share a transaction.
//!
//! A failure is only ever attributed to a message that is alone in its group. The members of a larger group that fails
//! are returned to the caller, to run again in smaller groups.

use std::time::Instant;

use inbox_core::__internal::Cause;
use inbox_core::MessageId;
use inbox_core::extract::{Headers, Incoming};
use smallvec::SmallVec;

use super::connection::Connection;
use super::failure::Blocked;
use super::handler::Registered;
use super::message::Message;
use super::order::Order;
use super::outcome::{Finished, Outcome, Retry};
use crate::context::{Context, Permit};
use crate::db::{
    AttemptCounts, Begin, Claim, ClaimKey, ClaimOutcome, Claims, Content, HistoryLookup,
    InboxDatabase, StoredAs, StoredKey, Won,
};
use crate::observe::FailPoint;
use crate::origin::Origin;

/// One outcome for each member of a group.
pub(super) type Outcomes = SmallVec<Outcome, 1>;

/// Tells whether the caller still wants a group to run, which may have waited long for its permit and its session.
type MayStart<'a> = &'a (dyn Fn() -> bool + Sync);

pub(crate) struct Group<'a, Db: InboxDatabase> {
    pub(super) handler: &'a Registered<Db>,
    /// At least one, in order of arrival.
    pub(super) members: SmallVec<Member<'a>, 1>,
    /// Whether none of the messages has been tried before.
    pub(super) is_fresh: bool,
    pub(super) permit: Option<Permit>,
    may_start: MayStart<'a>,
    pub(super) started_at: Instant,
}

pub(super) struct Member<'a> {
    pub(super) message: Message<'a>,
    pub(super) id: &'a MessageId,
    pub(super) state: State,
}

pub(super) enum State {
    Unclaimed,
    /// The claim is in the open transaction.
    Won(Won),
    Duplicate,
    /// The member no longer takes part in the transaction, and has its own outcome.
    Left(Retry),
}

/// Supplies the next group, so that the round trip that ends one transaction can also make the claims of the next.
///
/// The caller must pass that group to its next call of [`process`](super::process) on the same connection.
pub(crate) trait Lookahead: Send {
    /// Reserves the next group, if one is ready.
    fn reserve(&mut self) -> Option<GroupClaims<'_>>;

    /// Releases the reserved group, if there is one.
    fn cancel(&mut self);
}

/// The claims of a group, and the options of their transaction.
pub(crate) struct GroupClaims<'a> {
    pub(super) begin: &'a Begin,
    claims: SmallVec<Claim<'a>, 1>,
    fails_on_lock: bool,
}

impl GroupClaims<'_> {
    pub(super) fn as_claims(&self) -> Claims<'_> {
        Claims {
            begin: self.begin,
            claims: &self.claims,
            fails_on_lock: self.fails_on_lock,
        }
    }
}

/// For a caller with a single group.
pub(crate) struct NoLookahead;

impl Lookahead for NoLookahead {
    fn reserve(&mut self) -> Option<GroupClaims<'_>> {
        None
    }

    fn cancel(&mut self) {}
}

/// The parts of a [`Message`] that its claim needs.
pub(crate) struct ToClaim<'a> {
    pub(crate) key: ClaimKey<'a>,
    pub(crate) content: Content<'a>,
    pub(crate) origin: &'a Origin,
    pub(crate) order: &'a Order,
}

/// Builds the claims of a group.
///
/// They are sorted by id, so that two transactions never deadlock on their claims. `is_fresh` says that none of
/// the messages has been tried.
pub(crate) fn claims<'a, Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &'a Registered<Db>,
    messages: impl Iterator<Item = ToClaim<'a>>,
    is_fresh: bool,
) -> GroupClaims<'a> {
    let mut messages: SmallVec<_, 4> = messages.collect();
    messages.sort_unstable_by_key(|it| it.key.message_id);
    let is_first_delivery = is_fresh
        && !handler.always_reads_history
        && messages.iter().all(|it| it.origin.is_untried());
    let claim = |message: ToClaim<'a>| {
        let (key, content, row) = (message.key, message.content, message.origin.row());
        cx.hook.reach(FailPoint::BeforeClaim, key.message_id.id());
        let mut claim = Claim::new(key, content).for_rerun(message.origin.rerun());
        claim.ordering_key = row.and_then(|row| Some(row.kind.ordering_key()?.as_str()));
        claim.is_leased = row.is_some_and(|row| handler.marks_done(row));
        claim.kept_key = message.order.kept_key().map(StoredKey::as_str);
        claim.looking_up(match row {
            _ if is_first_delivery => HistoryLookup::AnyDeadLetter,
            Some(row) if row.kind.identified().is_some() => HistoryLookup::Failures,
            _ => HistoryLookup::All,
        })
    };
    GroupClaims {
        begin: &handler.begin_first,
        // A batch handler chooses the order of its locks, and gains too much from its size to split it.
        fails_on_lock: messages.len() > 1 && handler.spec.batch.is_none(),
        claims: messages.into_iter().map(claim).collect(),
    }
}

impl<'a> Member<'a> {
    pub(super) const fn new(message: Message<'a>, id: &'a MessageId) -> Self {
        Self {
            message,
            id,
            state: State::Unclaimed,
        }
    }

    pub(super) fn key<'k, Db: InboxDatabase>(&self, handler: &'k Registered<Db>) -> ClaimKey<'k>
    where
        'a: 'k,
    {
        handler.key(self.id, self.message.created_at)
    }

    pub(super) fn is_below_watermark(&self) -> bool {
        self.won().is_some_and(|won| won.is_below_watermark)
    }

    pub(super) fn has_unread_history(&self) -> bool {
        self.won()
            .is_some_and(|won| won.kept == Some(StoredAs::Unknown))
    }

    /// Returns `true` if the claim found signs of an earlier run, but not how that run ended.
    pub(super) fn may_have_run(&self) -> bool {
        self.has_unread_history() || self.earlier().starts > 0
    }

    /// Returns `true` if winning the claim does not prove that the message is new.
    pub(super) fn is_late(&self) -> bool {
        self.is_below_watermark() && self.message.own_row().is_none()
    }

    /// Returns the reason why a message that won its claim must not run, apart from its attempts.
    pub(super) fn blocked(&self) -> Option<Blocked> {
        match self.stored_copy() {
            None | Some(Blocked::DeadLetter) if self.is_late() => Some(Blocked::Late),
            None => self.won()?.head.map(Blocked::Behind),
            other => other,
        }
    }

    pub(super) fn record_claim(&mut self, result: ClaimOutcome) {
        self.state = match result {
            ClaimOutcome::Won(won) => State::Won(won),
            _ => State::Duplicate,
        };
    }

    pub(super) fn leave(&mut self, retry: Retry) {
        self.state = State::Left(retry);
    }

    pub(super) const fn won(&self) -> Option<&Won> {
        match &self.state {
            State::Won(won) => Some(won),
            _ => None,
        }
    }

    pub(super) const fn is_duplicate(&self) -> bool {
        matches!(self.state, State::Duplicate)
    }

    /// Returns this member's outcome, given the outcome of its group.
    pub(super) const fn outcome(&self, of_group: Outcome) -> Outcome {
        match (&self.state, of_group) {
            (State::Left(retry), _) => Err(*retry),
            (State::Duplicate, Ok(Finished::Processed)) => Ok(Finished::Duplicate),
            _ => of_group,
        }
    }

    pub(super) fn counted(&self) -> AttemptCounts {
        self.won().map(|won| won.counted).unwrap_or_default()
    }

    /// Returns the failures and crashes before this attempt.
    pub(super) fn earlier(&self) -> AttemptCounts {
        let counted = self.counted();
        let own_start = self.message.progress.has_open_start.into();
        AttemptCounts::new(counted.attempts, counted.starts.saturating_sub(own_start))
    }

    /// Returns the message as its handler sees it.
    pub(super) fn incoming<'s, Db: InboxDatabase>(
        &'s self,
        cx: &'s Context<Db>,
        handler: &'s Registered<Db>,
    ) -> Incoming<'s> {
        // An expired lease costs no attempt, but the handler may have run under it.
        let lost_leases = self.message.stored_row().map_or(0, |row| row.lost_leases);
        Incoming::new(
            self.message.content.envelope,
            self.id,
            handler.consumer.as_str(),
            self.message.source,
            self.earlier().all().max(lost_leases).saturating_add(1),
            &cx.state,
        )
        .with_namespace(cx.session_config.namespace())
    }

    /// Returns the values that published messages get from this one.
    pub(super) fn cause<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        rerun: &str,
        trace: &Headers,
    ) -> Cause {
        let envelope = self.message.content.envelope;
        Cause::new(self.id, self.message.created_at, rerun, envelope, trace)
            .propagating(&cx.propagated_headers, &envelope.headers)
    }

    /// Returns the dead letter or parked copy that keeps this message from running.
    pub(super) fn stored_copy(&self) -> Option<Blocked> {
        match self.won()?.kept? {
            StoredAs::Dead => Some(Blocked::DeadLetter),
            // The parked row is this very delivery.
            _ if self.message.own_row().is_some() => None,
            _ => Some(Blocked::Parked),
        }
    }

    pub(super) fn span<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
        handler: &Registered<Db>,
    ) -> tracing::Span {
        let message = &self.message;
        cx.traces.process(
            message.system,
            message.source,
            handler.consumer.as_str(),
            self.id,
            &message.content.envelope.headers,
        )
    }
}

impl<'a, Db: InboxDatabase> Group<'a, Db> {
    /// Groups one or more messages of one tenant with distinct ids. Reruns and redeliveries must be alone.
    ///
    /// Without a `permit`, the claim stage acquires one.
    pub(crate) fn new(
        handler: &'a Registered<Db>,
        messages: impl Iterator<Item = (Message<'a>, &'a MessageId)>,
        is_fresh: bool,
        permit: Option<Permit>,
        may_start: MayStart<'a>,
    ) -> Self {
        Self {
            handler,
            members: messages.map(|(it, id)| Member::new(it, id)).collect(),
            is_fresh,
            permit,
            may_start,
            started_at: Instant::now(),
        }
    }

    /// Returns `true` if the group must return to the caller before its handler starts.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.first_message().origin.is_revoked() || !(self.may_start)()
    }

    pub(super) fn is_single(&self) -> bool {
        self.members.len() == 1
    }

    pub(super) fn first_message(&self) -> &Message<'a> {
        &self.members[0].message
    }

    /// Returns the first member, with the handler.
    pub(super) fn first(&mut self) -> (&'a Registered<Db>, &mut Member<'a>) {
        (self.handler, &mut self.members[0])
    }

    /// Returns the members whose claims are in the transaction.
    pub(super) fn claimed(&self) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.members.iter().filter(|member| member.won().is_some())
    }

    pub(super) fn has_no_claim(&self) -> bool {
        self.claimed().next().is_none()
    }

    pub(super) fn claims(&self, cx: &Context<Db>) -> GroupClaims<'_> {
        let members = self.members.iter();
        let messages = members.map(|it| ToClaim {
            key: it.key(self.handler),
            content: it.message.content,
            origin: it.message.origin,
            order: &it.message.progress.order,
        });
        claims(cx, self.handler, messages, self.is_fresh)
    }

    /// Gives each member the result of its claim. The results are sorted by id, like the [`claims`].
    pub(super) fn record_claims(&mut self, results: Vec<ClaimOutcome>) {
        let mut members: SmallVec<_, 4> = self.members.iter_mut().collect();
        members.sort_unstable_by_key(|member| member.id.stored());
        for (member, result) in members.into_iter().zip(results) {
            member.record_claim(result);
        }
    }

    /// Calls the test hook for each claimed member.
    pub(super) fn reach(&self, cx: &Context<Db>, point: FailPoint) {
        for member in self.claimed() {
            cx.hook.reach(point, member.id.as_str());
        }
    }

    /// Returns the span of a single message. In a larger group, a message has a span only while its handler runs.
    pub(super) fn span(&self, cx: &Context<Db>) -> tracing::Span {
        match self.members.as_slice() {
            [single] => single.span(cx, self.handler),
            _ => tracing::Span::none(),
        }
    }

    /// Returns the span of a batch handler's call.
    pub(super) fn batch_span(&self, cx: &Context<Db>) -> tracing::Span {
        let Message { system, source, .. } = self.members[0].message;
        let has_one_source = self.claimed().all(|it| it.message.source == source);
        let headers = self
            .claimed()
            .map(|it| &it.message.content.envelope.headers);
        cx.traces.process_batch(
            system,
            has_one_source.then_some(source),
            self.handler.consumer.as_str(),
            self.members[0].id.tenant(),
            headers,
        )
    }

    /// Reserves the next group, unless this one still needs the session or has members that must not be overtaken.
    pub(super) fn reserve_next<'l>(
        &self,
        conn: &Connection<'_, Db>,
        lookahead: &'l mut dyn Lookahead,
    ) -> Option<GroupClaims<'l>> {
        let has_left = |member: &Member<'_>| matches!(member.state, State::Left(_));
        let ends_here = self.is_fresh && !self.members.iter().any(has_left);
        // Steps precede their claim, and the next message most likely has some too.
        if ends_here && !self.handler.spec.has_steps && conn.may_claim_ahead() {
            lookahead.reserve()
        } else {
            None
        }
    }

    pub(super) fn finish(&self, outcome: Outcome) -> Outcomes {
        let (handler, started_at) = (self.handler, self.started_at);
        if self.is_fresh && outcome.is_ok() {
            let sharing = &handler.sharing;
            sharing.record_success(self.members.len(), started_at.elapsed());
        }
        let finish = |member: &Member<'_>| {
            let outcome = member.outcome(outcome);
            if outcome == Ok(Finished::Processed) {
                let published_at = member.message.content.envelope.published_at;
                handler.counters.meters.record_processed(
                    member.message.system,
                    started_at,
                    published_at,
                );
            }
            outcome
        };
        self.members.iter().map(finish).collect()
    }
}
