//! The relay's task. Every process may have one; they take turns under a lock, a round each.
//!
//! It may be dropped, and its process may die, at any await: what was sent and not recorded is sent again, with its id.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{
    ErrorClass, FailureText, Fate, InboxDatabase, Isolation, OutboxRows, PublishError, Publisher,
    Round, Session, Tables, TransactionOptions, application_writes,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::fate::fate;
use super::pace::{Pace, linger};
use super::send::{Sender, Sending, Tried};
use crate::connection::{ClosedUnlessDone, RELEASE_AFTER, STATEMENT_LIMIT, limited, release_at};
use crate::model::Context;
use crate::observe::{Clock, RelayWatch, Step};
use crate::wait::backoff;

/// How long a round waits for that of another relay before it asks again.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// How long a shutdown waits for the last messages to go out. The next start sends the rest.
const FAREWELL: Duration = Duration::from_secs(5);

/// The longest pause after new messages have found no broker. It may be only their destination that is down.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// So many polls apart the outbox is measured.
const POLLS_PER_MEASURE: u32 = 5;

/// What an inbox relays with.
pub(crate) struct Relay {
    sender: Sender,
    pub(crate) watch: Arc<RelayWatch>,
    writes: watch::Receiver<()>,
}

impl Relay {
    pub(crate) fn new(publisher: Arc<dyn Publisher>, tables: &Tables) -> Self {
        Self {
            sender: Sender::new(publisher),
            watch: Arc::default(),
            writes: application_writes(tables),
        }
    }

    /// Runs until the last handler has ended, and sends what that has left.
    pub(crate) async fn run<Db: InboxDatabase>(
        self,
        cx: Arc<Context<Db>>,
        handlers_ended: CancellationToken,
    ) {
        let farewell = async {
            handlers_ended.cancelled().await;
            tokio::time::sleep(FAREWELL).await;
        };
        tokio::select! {
            () = Task::new(&cx, self).serve(&handlers_ended) => {}
            () = farewell => {}
            () = cx.cut_off.cancelled() => {}
        }
    }
}

struct Task<'cx, Db: InboxDatabase> {
    cx: &'cx Context<Db>,
    relay: Relay,
    begin: Arc<str>,
    /// Kept between rounds that follow each other closely.
    session: Option<Session<Db>>,
    /// When the pool wants it back, and when it has been idle for long enough.
    release_at: Option<Instant>,
    idle_at: Instant,
    pace: Pace,
    measure_at: Instant,
    /// How often the clock had jumped when dates were last corrected.
    redated: Option<u64>,
    has_pending: bool,
    has_due: bool,
    /// Rounds in a row whose new messages could not reach the broker.
    outages: u32,
}

impl<'cx, Db: InboxDatabase> Task<'cx, Db> {
    fn new(cx: &'cx Context<Db>, relay: Relay) -> Self {
        let begin = cx.layout.begin_text(&TransactionOptions {
            isolation: Isolation::ReadCommitted,
            claim_timeout: LOCK_WAIT,
            // A relay that is frozen keeps the lock for so long.
            idle_limit: STATEMENT_LIMIT,
        });
        // The statistics of a queue are always stale.
        let begin = [&[&*begin], Db::BY_INDEX].concat().join("; ");
        Self {
            pace: Pace::new(cx.settings.poll_interval, Instant::now()),
            cx,
            relay,
            begin: begin.into(),
            session: None,
            release_at: None,
            idle_at: Instant::now(),
            measure_at: Instant::now(),
            redated: None,
            has_pending: false,
            has_due: false,
            outages: 0,
        }
    }

    async fn serve(mut self, ended: &CancellationToken) {
        let mut failures = 0;
        while !ended.is_cancelled() {
            let pause = self.try_work(&mut failures).await;
            if !pause.is_zero() {
                ended.run_until_cancelled(tokio::time::sleep(pause)).await;
            }
            ended.run_until_cancelled(self.wait_for_work()).await;
        }
        self.pace.look_by(Instant::now());
        while failures == 0 && self.outages == 0 {
            self.try_work(&mut failures).await;
            match self.has_work() {
                true => {}
                false if self.relay.sender.is_idle() => break,
                false => self.wait_for_work().await,
            }
        }
        self.rest().await;
    }

    const fn has_work(&self) -> bool {
        self.has_pending || self.has_due
    }

    async fn wait_for_work(&mut self) {
        let release_at = self
            .release_at
            .map_or(self.idle_at, |at| at.min(self.idle_at));
        loop {
            if release_at <= Instant::now() {
                self.rest().await;
            }
            if self.has_work() {
                return;
            }
            tokio::select! {
                biased;
                () = self.cx.backlog.published.notified() => self.has_pending = true,
                () = self.relay.sender.until_answered() => self.has_due = true,
                () = tokio::time::sleep_until(self.pace.look_at().into()) => return,
                Ok(()) = self.relay.writes.changed() => self.pace.note_write(Instant::now()),
                () = tokio::time::sleep_until(release_at.into()), if self.session.is_some() => {}
            }
        }
    }

    async fn rest(&mut self) {
        if let Some(session) = self.session.take() {
            let _ = tokio::time::timeout(STATEMENT_LIMIT, session.release()).await;
        }
    }

    /// Returns how long to pause.
    async fn try_work(&mut self, failures: &mut u32) -> Duration {
        let error = match self.work().await {
            Ok(pause) => {
                *failures = 0;
                return pause;
            }
            Err(error) => error,
        };
        let (what, text) = (
            "the outbox cannot be relayed",
            FailureText::of_error(&error),
        );
        match Db::classify(&error) {
            ErrorClass::Transient => tracing::debug!(error = text.as_str(), "{what} yet"),
            ErrorClass::Outage | ErrorClass::Connection => {
                self.cx.monitor.database().note_down(&error);
                tracing::warn!(error = text.as_str(), "{what}; trying again");
            }
            _ => self.cx.monitor.report_fault(what, text.as_str()),
        }
        *failures = failures.saturating_add(1);
        self.pace.look_by(Instant::now());
        backoff::reconnect(*failures)
    }

    async fn work(&mut self) -> sqlx::Result<Duration> {
        if self.pace.look_at() <= Instant::now() {
            limited(STATEMENT_LIMIT, "the look at the outbox", self.look()).await?;
        }
        if self.has_work() {
            return self.round().await;
        }
        Ok(Duration::ZERO)
    }

    /// With nothing to do that is one statement, which locks nothing and needs no session.
    async fn look(&mut self) -> sqlx::Result<()> {
        self.pace.note_look(Instant::now());
        if let Some(mut session) = self.session.take() {
            self.look_at(session.outbox()).await?;
            self.session = Some(session);
        } else {
            let mut conn = ClosedUnlessDone::new(self.cx.pool.acquire().await?);
            let rows = OutboxRows::<Db>::new(&mut conn.conn, self.cx.layout.statements());
            self.look_at(rows).await?;
            conn.done();
        }
        Ok(())
    }

    async fn look_at(&mut self, mut rows: OutboxRows<'_, Db>) -> sqlx::Result<()> {
        let cx = self.cx;
        let look = rows.look().await?;
        cx.clock.note(look.now);
        cx.monitor.database().note_up();
        self.has_pending |= look.has_pending;
        self.has_due |= look.has_due;
        if self.measure_at <= Instant::now() {
            self.relay.watch.note_size(rows.size().await?);
            self.measure_at = Instant::now() + cx.settings.poll_interval * POLLS_PER_MEASURE;
        }
        let jumps = Some(cx.clock.jumps());
        if self.redated != jumps && !rows.redate(Clock::TOLERANCE).await? {
            self.redated = jumps;
        }
        Ok(())
    }

    /// Take, send, record. Returns how long to pause.
    async fn round(&mut self) -> sqlx::Result<Duration> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.open().await?,
        };
        match limited(
            STATEMENT_LIMIT,
            "locking the outbox",
            self.lock(&mut session),
        )
        .await
        {
            // Another relay is at work, and may not have seen the latest messages.
            Err(error) if Db::classify(&error) == ErrorClass::Transient => {
                limited(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
                self.keep(session);
                return Ok(backoff::conflict(1));
            }
            locked => locked?,
        }
        // They have a round of their own, so that the next does not take their messages again.
        let tried = self.relay.sender.take_late_answers();
        if !tried.is_empty() {
            let round = Round::of_postponed(tried.iter().map(|(message, _)| message));
            let postponed = Vec::new();
            self.end(session, &round, &Sending { tried, postponed })
                .await?;
            self.has_due = true;
            return Ok(Duration::ZERO);
        }

        let reading = async { session.outbox().take(self.has_due).await };
        let (round, messages) = limited(STATEMENT_LIMIT, "reading the outbox", reading).await?;
        let taken = messages.len();
        let sending = self.relay.sender.send(messages).await;
        let has_advanced = self.end(session, &round, &sending).await?;

        let Sending { tried, postponed } = sending;
        let has_more = round.is_full || tried.len() + postponed.len() < taken;
        let mut sent = tried.iter().filter(|(_, answer)| answer.is_ok());
        let has_sent = sent.clone().next().is_some();
        self.has_pending = has_more;
        // What fails again and again gets a round for each poll, however much it is.
        self.has_due = has_advanced || (has_more && sent.any(|(message, _)| !message.is_new));
        if has_sent {
            self.outages = 0;
        } else if tried
            .iter()
            .any(|(message, answer)| message.is_new && outage(answer).is_some())
        {
            self.outages = self.outages.saturating_add(1);
            return Ok(backoff::reconnect(self.outages).min(OUTAGE_PAUSE));
        }
        Ok(match has_more && (has_sent || tried.is_empty()) {
            true => Duration::ZERO,
            false => linger(tried.len()),
        })
    }

    fn keep(&mut self, session: Session<Db>) {
        self.session = Some(session);
        self.idle_at = Instant::now() + RELEASE_AFTER;
    }

    async fn open(&mut self) -> sqlx::Result<Session<Db>> {
        self.release_at = release_at(&self.cx.pool);
        let opening = Session::open(&self.cx.pool, Arc::clone(&self.cx.layout));
        limited(
            STATEMENT_LIMIT,
            "taking a connection from the pool",
            opening,
        )
        .await
    }

    /// Where the database has one writer, a round cannot keep its lock: handlers would wait for the broker.
    const LOCKS_WHILE_SENDING: bool = !matches!(Db::MAX_CONCURRENCY, Some(1));

    async fn lock(&mut self, session: &mut Session<Db>) -> sqlx::Result<()> {
        if Self::LOCKS_WHILE_SENDING {
            session.begin(&self.begin).await?;
            session.outbox().lock().await?;
        }
        Ok(())
    }

    /// Ends a round. Returns whether rows have become due by it.
    async fn end(
        &mut self,
        mut session: Session<Db>,
        round: &Round,
        sending: &Sending,
    ) -> sqlx::Result<bool> {
        let policy = &self.cx.settings.relay;
        let mut fates = Vec::from_iter(
            sending
                .tried
                .iter()
                .map(|tried| (tried.0.row, fate(tried, policy))),
        );
        self.report(&sending.tried, &fates);
        let postponed = sending.postponed.iter();
        fates.extend(postponed.map(|&(row, after)| (row, Fate::Postponed { after })));
        let has_advanced = self.record(&mut session, round, &fates).await?;
        self.keep(session);
        for (_, fate) in fates {
            if let Fate::Retry { after, .. } = fate {
                self.pace.look_by(Instant::now() + after);
            }
        }
        Ok(has_advanced)
    }

    async fn record(
        &mut self,
        session: &mut Session<Db>,
        round: &Round,
        fates: &[(i64, Fate)],
    ) -> sqlx::Result<bool> {
        let _turn = self.cx.turn_to_write().await;
        let recording = async {
            let mut has_advanced = false;
            if fates.is_empty() && !round.lines_up() {
                session.roll_back().await?;
            } else {
                if !Self::LOCKS_WHILE_SENDING {
                    session.begin(&self.cx.begin).await?;
                }
                has_advanced = session.outbox().record(round, fates).await?;
                session.commit().await?;
            }
            session.clean_up().await?;
            Ok(has_advanced)
        };
        limited(
            self.cx.settings.commit_timeout + STATEMENT_LIMIT,
            "recording what was sent",
            recording,
        )
        .await
    }

    /// Counts and logs.
    fn report(&self, tried: &[Tried], fates: &[(i64, Fate)]) {
        let (mut sent, mut retried) = (0, Vec::new());
        for ((message, answer), (_, fate)) in tried.iter().zip(fates) {
            let envelope = message.envelope.as_ref().ok();
            let message_id = envelope.and_then(|envelope| envelope.id.as_deref());
            match (answer, fate) {
                (Ok(()), _) => {
                    sent += 1;
                    self.cx
                        .hook
                        .reach(Step::AfterPublish, message_id.unwrap_or_default());
                }
                (_, Fate::Dead { failure, holds_key }) => tracing::error!(
                    outbox_id = message.row,
                    message_id,
                    failure = failure.as_str(),
                    holds_its_key = *holds_key && message.key.is_some(),
                    "a message of the outbox was set aside; retry or discard it"
                ),
                (Err(error), _) => retried.push(error),
            }
        }
        if let Some(first) = retried.first() {
            tracing::warn!(
                messages = retried.len(),
                error = FailureText::of_error(*first).as_str(),
                "messages of the outbox were not published; they are tried again"
            );
        }
        self.relay.watch.count(sent, tried.len() - sent);
        match tried.iter().find_map(|(_, answer)| outage(answer)) {
            Some(error) if sent == 0 => self.relay.watch.broker.note_down(error),
            _ if tried.is_empty() => {}
            _ => self.relay.watch.broker.note_up(),
        }
    }
}

/// The error, if it says that the broker was not reached.
fn outage(answer: &Result<(), PublishError>) -> Option<&PublishError> {
    let error = answer.as_ref().err();
    error.filter(|error| matches!(error, PublishError::Failed { .. }))
}
