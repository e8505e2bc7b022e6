//! One round of the relay: lock the outbox, read messages, send them once durable, and record the outcomes.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use inbox_core::__internal::ErrorClass;

use super::local;
use super::outcome::{outage, outcome_of, report};
use super::schedule::linger;
use super::send::SendReport;
use super::task::Task;
use crate::backoff;
use crate::barrier::Records;
use crate::connection::{
    Checkout, RELEASE_AFTER, STATEMENT_LIMIT, is_full, release_at, with_timeout,
};
use crate::context::Context;
use crate::db::{
    Begin, InboxDatabase, OutboxKind, OutboxMessage, PublishOutcome, Round, Server, Session,
};
use crate::log_limit::log_limited;
use crate::task::timeout;

/// The maximum pause after a round that could not reach the broker. It is short because only one destination may be
/// down.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// How often a round that waits at the barrier uses its session, so that the server does not end its transaction.
const KEEP_ALIVE: Duration = Duration::from_secs(3);

/// A round that has waited this long for standbys starts over, because its transaction holds back vacuum.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The bounds of [`connection_limit`].
const MIN_CONNECTION_LIMIT: Duration = Duration::from_secs(2);
const MAX_CONNECTION_LIMIT: Duration = Duration::from_secs(30);

impl<Db: InboxDatabase> Task<'_, Db> {
    /// Returns how long to pause.
    pub(super) async fn round(&mut self) -> sqlx::Result<Duration> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => {
                self.release_at = release_at(&self.cx.pool);
                self.cx.open_session().await?
            }
        };
        let began = Instant::now();
        let locking = Self::lock(&mut session, &self.begin);
        match with_timeout(STATEMENT_LIMIT, "locking the outbox", locking).await {
            // Another relay holds the lock, and may not have seen the latest messages.
            Err(error) if Db::classify(&error) == ErrorClass::Transient => {
                return self.give_up(session).await;
            }
            locked => locked?,
        }
        let lock_time = began.elapsed();
        // Late results get their own round, so that the next round does not read their messages again.
        let tried = self.relay.sender.take_late_results();
        if !tried.is_empty() {
            let sent = SendReport {
                tried,
                ..SendReport::default()
            };
            self.end(session, &Round::default(), &sent).await?;
            self.has_due = true;
            return Ok(Duration::ZERO);
        }

        let (mut round, messages) = self.take(&mut session).await?;
        let taken = messages.len();
        // A local message stays in the database, so a crash cannot lose its cause and keep its delivery.
        if Db::HAS_BARRIER && messages.iter().any(|it| !it.is_local) {
            let limit = match Db::is_behind_pooler(self.cx.session_config.statements()) {
                true => connection_limit(lock_time, self.connection_wait),
                false => Duration::MAX,
            };
            let waited = wait_until_durable(self.cx, &mut session, limit).await?;
            self.connection_wait = waited.unwrap_or(limit);
            if waited.is_none() {
                let why = match is_full(&self.cx.pool) {
                    true => "the application's pool is full",
                    false => "the pooler is paused or busy",
                };
                log_limited!(
                    warn,
                    why,
                    waited = ?limit,
                    "the relay got no second connection, because {why}; trying again"
                );
                return self.give_up(session).await;
            }
        }
        let sent = self.send(&mut session, &mut round, messages).await?;
        let has_advanced = self.end(session, &round, &sent).await?;

        // Only a poll moves the cursor.
        if round.is_full {
            self.schedule.poll_by(Instant::now());
        }
        let has_more =
            round.is_full || sent.tried.len() + sent.local.len() + sent.postponed.len() < taken;
        self.has_pending = has_more;
        self.has_due = has_advanced || (self.has_due && has_more);
        Ok(self.pause_after(&round, &sent))
    }

    /// Ends a round that has sent nothing. Returns how long to pause.
    async fn give_up(&mut self, mut session: Session<Db>) -> sqlx::Result<Duration> {
        with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
        self.keep(session);
        Ok(backoff::conflict(1))
    }

    async fn take(
        &mut self,
        session: &mut Session<Db>,
    ) -> sqlx::Result<(Round, Vec<OutboxMessage>)> {
        self.relay.sender.rests.expire();
        let (from, filter) = (self.cursor.position, self.relay.sender.due_filter());
        let pause = self.empty_scans.time_left();
        if self.has_due && !filter.is_empty() && !pause.is_zero() {
            self.schedule.record_due(Instant::now() + pause);
            self.has_due = false;
        }
        let (began, with_due) = (
            Instant::now(),
            self.has_due && !self.relay.sender.is_saturated(),
        );
        if let Some(time) = self.relay.sender.resend_at() {
            self.resends.stall();
            self.schedule.record_due(time);
        }
        let resends = self.resends.position();
        let mut rows = session
            .outbox()
            .for_relay(self.relay.sender.has_publisher());
        let reading = rows.take(from, with_due.then_some(&filter), resends);
        let taken = with_timeout(STATEMENT_LIMIT, "reading the outbox", reading).await;
        // An error ends the sweep too, so that a scan that times out cannot stop the new messages.
        let read = taken.as_ref().map_or(&[][..], |(_, messages)| messages);
        self.resends
            .record_read(read, &self.relay.sender.rests, began.elapsed());
        let (round, messages) = taken?;
        let is_due = |message: &OutboxMessage| message.kind == OutboxKind::Due;
        if with_due && !filter.is_empty() && !messages.iter().any(is_due) {
            self.empty_scans.record(began.elapsed());
        }
        Ok((round, messages))
    }

    /// While a backlog drains without errors, marks the rows during the send. Otherwise, that would gain little or be
    /// undone.
    async fn send(
        &mut self,
        session: &mut Session<Db>,
        round: &mut Round,
        mut messages: Vec<OutboxMessage>,
    ) -> sqlx::Result<SendReport> {
        for message in &mut messages {
            message.find_tenant(self.cx.session_config.tenant_header());
        }
        // Undoing the marks would also undo the delivery of local messages.
        let has_local = messages.iter().any(|it| it.is_local);
        let marks_ahead =
            Self::LOCKS_WHILE_SENDING && round.is_full && self.has_sent_all && !has_local;
        let rows = Vec::from_iter(messages.iter().map(|message| message.row));
        let taken = rows.len();
        let marking = async {
            if marks_ahead {
                session.outbox().mark_ahead(round, rows).await?;
            }
            Ok(())
        };
        let marking = with_timeout(STATEMENT_LIMIT, "marking sent messages", marking);
        let (sent, marked) = tokio::join!(self.relay.sender.send(messages), marking);
        let confirmed = sent.tried.iter().filter(|(_, result)| result.is_ok());
        self.has_sent_all = confirmed.count() == taken;
        marked.map(|()| sent)
    }

    fn pause_after(&mut self, round: &Round, SendReport { tried, .. }: &SendReport) -> Duration {
        let has_sent = tried.iter().any(|(_, result)| result.is_ok());
        let mut unreached = tried.iter().filter(|(_, result)| outage(result).is_some());
        // Retries have their own delays. New messages are read only once, and those behind them may be deliverable.
        let is_out = !round.has_more_new && unreached.any(|(message, _)| message.is_new());
        if has_sent {
            self.outages = 0;
        } else if is_out {
            self.outages = self.outages.saturating_add(1);
            return backoff::reconnect(self.outages).min(OUTAGE_PAUSE);
        }
        match self.has_pending && (has_sent || tried.is_empty() || round.has_more_new) {
            true => Duration::ZERO,
            false => linger(tried.len()),
        }
    }

    fn keep(&mut self, session: Session<Db>) {
        self.session = Some(session);
        self.idle_at = Instant::now() + RELEASE_AFTER;
    }

    /// On a database with one writer, holding the lock would make handlers wait for the broker.
    const LOCKS_WHILE_SENDING: bool = !matches!(Db::MAX_CONCURRENCY, Some(1));

    async fn lock(session: &mut Session<Db>, begin: &Begin) -> sqlx::Result<()> {
        if Self::LOCKS_WHILE_SENDING {
            session.begin_round(begin).await?;
        }
        Ok(())
    }

    /// Records a round's outcomes. Returns `true` if that made more rows due.
    async fn end(
        &mut self,
        mut session: Session<Db>,
        round: &Round,
        sent: &SendReport,
    ) -> sqlx::Result<bool> {
        let policy = &self.cx.settings.relay;
        let tried = Vec::from_iter(sent.tried.iter().map(|it| (it, outcome_of(it, policy))));
        report(self.cx, &self.relay.watch, &tried);
        let (mut outcomes, mut resent) = (Vec::new(), Vec::new());
        for ((message, _), outcome) in &tried {
            outcomes.push((message.row, outcome.clone()));
            if let OutboxKind::Resent(resend) = message.kind {
                resent.push((message.row, resend, outcome));
            }
        }
        let postponed = sent.postponed.iter();
        outcomes.extend(postponed.map(|&(row, after)| (row, PublishOutcome::Postponed { after })));
        let has_advanced = self
            .record(&mut session, round, sent, &mut outcomes, &resent)
            .await?;
        self.resends.record_results(&sent.tried);
        self.keep(session);
        let rests = &mut self.relay.sender.rests;
        if round.is_full {
            rests.rest_failing(&sent.tried);
        }
        for time in rests.take_due() {
            self.schedule.record_due(time);
        }
        let now = Instant::now();
        for (_, outcome) in outcomes {
            if let PublishOutcome::Retry { after, .. } | PublishOutcome::Postponed { after } =
                outcome
            {
                self.schedule.record_due(now + after);
            }
        }
        Ok(has_advanced)
    }

    /// Delivers the local messages, adds their outcomes, and commits all outcomes.
    async fn record(
        &mut self,
        session: &mut Session<Db>,
        round: &Round,
        sent: &SendReport,
        outcomes: &mut Vec<(i64, PublishOutcome)>,
        resent: &[(i64, i64, &PublishOutcome)],
    ) -> sqlx::Result<bool> {
        let _turn = self.cx.write_permit().await;
        let recording = async {
            let mut has_advanced = false;
            if outcomes.is_empty() && sent.local.is_empty() && !round.has_blocked() {
                session.roll_back().await?;
            } else {
                let mut local = &sent.local[..];
                if !Self::LOCKS_WHILE_SENDING {
                    session.begin(&self.cx.begin).await?;
                    // Another relay may have delivered some since they were read. If an operator had redirected
                    // them first, they would reach two consumers. The next poll finds the rest.
                    if !session.outbox().has_all(local).await? {
                        local = &[];
                    }
                }
                let (delivered, unstored) = local::deliver(self.cx, session, local).await?;
                outcomes.extend_from_slice(&delivered);
                let moved = delivered.iter().filter(|it| it.1 == PublishOutcome::Sent);
                let moved = Vec::from_iter(moved.map(|(row, _)| *row));
                let mut rows = session.outbox();
                has_advanced = rows.record(round, outcomes).await?;
                rows.record_resends(resent).await?;
                rows.remove_delivered(&moved).await?;
                session.commit().await?;
                for message in unstored {
                    message.count(self.handlers, &self.relay.unrouted);
                }
                self.relay
                    .watch
                    .count(moved.len(), delivered.len() - moved.len());
                if !moved.is_empty() {
                    self.due.scheduled.notify_one();
                }
            }
            Ok(has_advanced)
        };
        with_timeout(
            self.cx.settings.commit_timeout + STATEMENT_LIMIT,
            "recording sent messages",
            recording,
        )
        .await
    }
}

/// Returns how long a round may wait for a second connection from a pooler, while its own transaction is open.
///
/// PgBouncer's PAUSE starts no transaction until all have ended, and holds back the whole application meanwhile. A
/// pooler or a pool that is only slow looks the same, so the limit grows with the evidence for that. The round waited
/// for the pooler once during its `lock_time`, and a second connection waits twice: for the pool's test, and for BEGIN.
fn connection_limit(lock_time: Duration, previous_wait: Duration) -> Duration {
    (lock_time * 3)
        .max(previous_wait * 2)
        .clamp(MIN_CONNECTION_LIMIT, MAX_CONNECTION_LIMIT)
}

/// Waits until the rows that a round has read are durable, because a sent message cannot be recalled.
///
/// Any transaction can publish, even one that commits asynchronously, so this always flushes. A commit on the round's
/// own session would release the lock. That session outlives the flush, which proves that no crash came in between.
///
/// Returns how long it waited for a second connection, or `None` if it gave up because that took longer than `limit`.
async fn wait_until_durable<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    limit: Duration,
) -> sqlx::Result<Option<Duration>> {
    let mut barrier = pin!(pass_barrier(cx, limit));
    loop {
        // A process records its standbys before it publishes, so this covers every row that the round has read.
        let recorded = with_timeout(
            STATEMENT_LIMIT,
            "reading the consumer records",
            session.relay().standbys(),
        )
        .await?;
        cx.barrier.set_recorded(Records::All, recorded);
        let passed = tokio::time::timeout(KEEP_ALIVE, &mut barrier).await;
        let own = with_timeout(
            STATEMENT_LIMIT,
            "identifying the server",
            session.read_server(),
        )
        .await?;
        let Ok(passed) = passed else {
            continue;
        };
        return match passed? {
            BarrierOutcome::Durable { server, waited } if server == own => Ok(Some(waited)),
            BarrierOutcome::NoConnection => Ok(None),
            _ => {
                Err(io::Error::other("the server has changed, or its standbys are missing").into())
            }
        };
    }
}

enum BarrierOutcome {
    /// Everything that was visible is now durable on `server`. The flush had `waited` for its connection.
    Durable {
        server: Server,
        waited: Duration,
    },
    /// The standbys have not confirmed it.
    Unconfirmed,
    NoConnection,
}

/// `limit` applies to the start of the flush, and to each poll of the standbys. It never cancels the commit.
async fn pass_barrier<Db: InboxDatabase>(
    cx: &Context<Db>,
    limit: Duration,
) -> sqlx::Result<BarrierOutcome> {
    let (statements, began) = (cx.session_config.statements(), Instant::now());
    let connecting = match Db::is_behind_pooler(statements) {
        true => Checkout::new(&cx.pool, statements),
        // The flush uses no table, and is one round trip.
        false => Checkout::with_own_limits(&cx.pool),
    };
    // This includes the pool, whose test of a connection also waits for the pooler.
    let Ok(conn) = timeout(limit, connecting).await else {
        return Ok(BarrierOutcome::NoConnection);
    };
    let (mut conn, waited) = (conn?, began.elapsed());
    let flushing = async move {
        let server = Db::flush(conn.get(), statements).await?;
        conn.finish().await.and(Ok(server))
    };
    let server = with_timeout(cx.settings.commit_timeout, "COMMIT", flushing)
        .await
        .inspect_err(|_| cx.session_config.set_stalled_commit(true))?;
    Ok(tokio::select! {
        is_replicated = cx.barrier.is_replicated(Records::All, server, MAX_WAIT) => match is_replicated {
            true => BarrierOutcome::Durable { server, waited },
            false => BarrierOutcome::Unconfirmed,
        },
        () = cx.barrier.stalled(limit) => BarrierOutcome::NoConnection,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_waits_longer_for_a_connection_only_if_the_pooler_or_the_pool_is_slow() {
        let secs = Duration::from_secs;
        for (lock_time, previous_wait, limit) in [
            (0, 0, 2),
            (0, 1, 2),
            (0, 2, 4),
            (4, 0, 12),
            (4, 8, 16),
            (0, 30, 30),
        ] {
            let actual = connection_limit(secs(lock_time), secs(previous_wait));
            assert_eq!(actual, secs(limit), "{lock_time} s, {previous_wait} s");
        }
    }
}
