//! The calls of a handler with steps, between the look at its claim and the claim that counts. No transaction waits for one.
//!
//! A step is leased, called, and its answer committed. After a crash before that commit the lease runs out, and the call is
//! repeated under the same key. What the handler returns is judged behind the claim, like the result of any other.

use std::collections::BTreeSet;
use std::time::Instant;

use inbox_core::__private::StepResult;
use inbox_core::PayloadHash;

use super::connection::Connection;
use super::exclusive::Permit;
use super::failure::Abort;
use super::group::Group;
use super::message::Message;
use super::outcome::Retry;
use super::report::statement;
use super::suspended::{Request, Suspended};
use crate::db::{ClaimKey, InboxDatabase, Session, StepLease, StepState};
use crate::observe::{Event, FailPoint};

/// How often an answer is offered to a database that takes connections.
const MAX_STORE_TRIES: usize = 3;

/// Ends the look in `session`, and runs the handler until it asks for its transaction or ends.
pub(super) async fn run_steps<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    session: Session<Db>,
) -> Result<Box<Suspended<Db>>, Abort<Db>> {
    let cx = conn.cx;
    conn.roll_back(session).await;
    // Others that wait for their turn to write need not wait for a service.
    if Db::MAX_CONCURRENCY == Some(1) {
        group.permit = None;
    }
    let (handler, member) = group.first();
    let mut suspended = Suspended::new(cx, handler, member.incoming(cx, handler)).await;
    let mut calls = Calls {
        conn,
        message: &member.message,
        key: handler.key(member.id),
        lease: StepLease::new(cx.settings.lease),
        leased: BTreeSet::new(),
    };
    let served = calls.serve(&mut suspended).await;
    // If this fails, the next attempt waits until the lease has run out.
    let _ = calls.release().await;
    if suspended.is_aborted() {
        tracing::warn!(
            handler = handler.spec.name,
            "the handler was cut off by the shutdown in its steps"
        );
        conn.aborted += 1;
        return Err(Retry::Aborted.into());
    }
    served.map(|()| suspended)
}

struct Calls<'w, 'cx, Db: InboxDatabase> {
    conn: &'w mut Connection<'cx, Db>,
    message: &'w Message<'w>,
    key: ClaimKey<'w>,
    lease: StepLease,
    /// The steps that it has leased.
    leased: BTreeSet<String>,
}

impl<Db: InboxDatabase> Calls<'_, '_, Db> {
    async fn serve(&mut self, suspended: &mut Suspended<Db>) -> Result<(), Abort<Db>> {
        let cx = self.conn.cx;
        let limit = cx.session_config.max_payload();
        // Early enough for one renewal to fail.
        let next_renewal = || Instant::now() + cx.settings.lease / 3;
        let mut renew_at = next_renewal();
        while let Some(request) = suspended.run(cx, renew_at).await {
            match request {
                Request::Start(step, reply) => _ = reply.send(self.start(step).await?),
                // It would fail like an outage, which costs no attempt, and the call be repeated for ever.
                Request::Store(step, result, _) if result.json.len() as u64 > limit => suspended.fail(format!(
                    "the answer of the step `{step}` has {} bytes as JSON, and the database takes {limit}; return a \
                     reference to it",
                    result.json.len()
                )),
                Request::Store(step, result, reply) => {
                    _ = reply.send(self.store(&step, &result).await?)
                }
                // The call goes on whatever becomes of this: its answer is worth having.
                Request::Time => {
                    let _ = self.renew().await;
                    renew_at = next_renewal();
                }
            }
        }
        Ok(())
    }

    /// The remembered answer, or else the lease.
    async fn start(&mut self, step: String) -> Result<Option<StepResult>, Abort<Db>> {
        let (mut session, _permit) = self.begin().await?;
        let state = statement(
            "leasing a step",
            session.steps(self.key).lease(&step, self.lease),
        )
        .await?;
        if matches!(state, StepState::Leased) {
            self.leased.insert(step);
        }
        self.conn.commit(session).await?;
        match state {
            StepState::Completed {
                result,
                payload_hash,
            } => {
                if self.payload_hash().differs_from(payload_hash.as_deref()) {
                    self.on_other_payload()?;
                }
                Ok(Some(result))
            }
            StepState::Leased => Ok(None),
            StepState::Busy => Err(Retry::InProgressElsewhere.into()),
        }
    }

    /// The call was made for another message with this id. The rule is that for a duplicate with another payload.
    fn on_other_payload(&self) -> Result<(), Abort<Db>> {
        if self.message.is_request || self.conn.cx.settings.dead_letter_collisions {
            return Err(Abort::Collision);
        }
        self.message.counters.count(Event::Collision);
        tracing::error!(
            "another payload under an id whose step has answered: the id is not unique, or the producer changed the \
             message between two sends; it goes on with that answer"
        );
        Ok(())
    }

    fn payload_hash(&self) -> PayloadHash {
        PayloadHash::of(&self.message.envelope.payload)
    }

    /// Waits out an outage: nobody else has the answer.
    async fn store(&mut self, step: &str, result: &StepResult) -> Result<StepResult, Retry> {
        self.conn
            .cx
            .hook
            .reach(FailPoint::AfterCall, self.key.message_id);
        let mut stored = self.try_store(step, result).await;
        for _ in 1..MAX_STORE_TRIES {
            if stored.is_err() {
                let session = self.conn.session_despite_shutdown().await?;
                self.conn.keep(session);
                stored = self.try_store(step, result).await;
            }
        }
        stored.inspect(|_| _ = self.leased.remove(step))
    }

    async fn try_store(&mut self, step: &str, result: &StepResult) -> Result<StepResult, Retry> {
        let (mut session, _permit) = self.begin().await?;
        let (what, hash) = ("storing the answer of a step", self.payload_hash());
        let stored = statement(
            what,
            session
                .steps(self.key)
                .store(step, self.lease, result, &hash),
        )
        .await?;
        self.conn.commit(session).await.and(Ok(stored))
    }

    async fn renew(&mut self) -> Result<(), Retry> {
        if self.leased.is_empty() {
            return Ok(());
        }
        let (mut session, _permit) = self.begin().await?;
        statement(
            "renewing the lease of a step",
            session.steps(self.key).renew(self.lease),
        )
        .await?;
        self.conn.commit(session).await
    }

    async fn release(mut self) -> Result<(), Retry> {
        if self.leased.is_empty() {
            return Ok(());
        }
        let (mut session, _permit) = self.begin().await?;
        statement(
            "ending the lease of a step",
            session.steps(self.key).release(self.lease),
        )
        .await?;
        self.conn.commit(session).await
    }

    async fn begin(&mut self) -> Result<(Session<Db>, Option<Permit>), Retry> {
        let mut session = self.conn.try_session().await?;
        let permit = self.conn.cx.write_permit().await;
        statement("BEGIN", session.begin(&self.conn.cx.begin)).await?;
        Ok((session, permit))
    }
}
