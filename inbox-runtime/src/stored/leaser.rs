//! The task that takes leases. Each round ends, renews and reaps leases, advances ordering keys, and leases rows.
//!
//! A round can be dropped at any await. A later round then completes its writes, at the latest by reaping.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__internal::{ErrorClass, Isolation};

use super::deliver::Deliverer;
use crate::backoff;
use crate::connection::{STATEMENT_LIMIT, release_at, with_timeout};
use crate::db::{
    Begin, FailureText, FinishedHead, InboxDatabase, LeaseTerms, LeasedMessage, LeasedRow, Nonce,
    Position, REAPER_BATCH_SIZE, RowKind, Session, Subscriptions,
};
use crate::dispatch::{Dispatcher, DueWork};
use crate::log_limit::log_limited;
use crate::observe::{AlertKind, TaskHealth};
use crate::origin::{Leases, Settlement, Window};
use crate::routing::Route;
use crate::task::timeout;

/// How long a round waits for a lock, and how soon a write to a locked row is retried. Renewals wait meanwhile.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// One for the share of each kind of row, and one for the rest. The limit keeps a busy lane from delaying renewals.
const MAX_SCANS_PER_LANE: usize = 3;

pub(crate) struct Leaser<Db: InboxDatabase> {
    dispatcher: Arc<Dispatcher<Db>>,
    leases: Arc<Leases>,
    deliverer: Deliverer<Db>,
    /// This process's name in the rows that it leases.
    name: String,
    begin: Begin,
    /// Kept between rounds in stored mode, so that renewals seldom depend on a busy pool.
    session: Option<Session<Db>>,
    release_at: Option<Instant>,
    unwritten: Vec<(Arc<LeasedRow>, Settlement)>,
    /// The ordering keys to advance, by consumer.
    finished: BTreeMap<String, Vec<FinishedHead>>,
    /// The request for leases that has failed, but may have committed.
    in_doubt: Option<Nonce>,
    renewed_at: Instant,
    health: TaskHealth,
}

impl<Db: InboxDatabase> Leaser<Db> {
    pub(crate) fn new<'r>(
        dispatcher: Arc<Dispatcher<Db>>,
        routes: impl Iterator<Item = &'r Route<Db>>,
    ) -> Self {
        let lanes = dispatcher.due.lanes.iter();
        let windows = lanes.map(|lane| Window::new(lane.capacity.clone(), lane.prefetch));
        Self {
            leases: Leases::new(windows.collect(), Arc::clone(&dispatcher.due.wake_leaser)),
            deliverer: Deliverer::new(&dispatcher, routes),
            name: format!("{}-{:08x}", std::process::id(), fastrand::u32(..)),
            begin: Begin {
                isolation: Isolation::ReadCommitted,
                lock_timeout: LOCK_TIMEOUT,
                idle_timeout: STATEMENT_LIMIT,
            },
            session: None,
            release_at: None,
            unwritten: Vec::new(),
            finished: BTreeMap::new(),
            in_doubt: None,
            renewed_at: Instant::now(),
            health: dispatcher.cx.task_health("leases"),
            dispatcher,
        }
    }

    /// Runs until the shutdown, and then until every lease has ended.
    pub(crate) async fn run(mut self) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let serving = async {
            let mut failures = 0;
            while self.wait_for_work().await {
                self.try_round(&mut failures).await;
            }
        };
        dispatcher.cx.abort.run_until_cancelled(serving).await;
        self.leases.all_ended().await;
        let ending = async {
            while self.leases.write_at().is_some() || self.has_unwritten() {
                self.try_round(&mut 0).await;
                let pause = dispatcher
                    .cx
                    .abort
                    .run_until_cancelled(tokio::time::sleep(LOCK_TIMEOUT));
                if !self.has_unwritten() || pause.await.is_none() {
                    break;
                }
            }
            if let Some(session) = self.session.take() {
                session.release().await;
            }
        };
        let _ = timeout(STATEMENT_LIMIT, ending).await;
    }

    /// Returns `false` when the shutdown has begun and no lease is left.
    async fn wait_for_work(&mut self) -> bool {
        let (stop, due) = (&self.dispatcher.cx.stop, &self.dispatcher.due);
        let leases = &self.leases;
        let rewrite_at = self.has_unwritten().then(|| Instant::now() + LOCK_TIMEOUT);
        loop {
            let times = [self.leases.write_at(), self.renew_at(), rewrite_at];
            let (next, now) = (times.into_iter().flatten().min(), Instant::now());
            let mut lanes = due.lanes.iter().enumerate();
            let has_work = self.in_doubt.is_some()
                || due.has_stale.is_raised()
                || lanes.any(|(number, lane)| {
                    lane.due().contains(&true) && self.leases.wanted(number) > 0
                });
            if (has_work && !stop.is_cancelled()) || next.is_some_and(|next| next <= now) {
                return true;
            }
            tokio::select! {
                () = due.wake_leaser.notified() => {}
                () = tokio::time::sleep_until(next.unwrap_or(now).into()), if next.is_some() => {}
                () = async { stop.cancelled().await; leases.all_ended().await } => return false,
            }
        }
    }

    fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Early enough for one renewal to fail.
    fn renew_at(&self) -> Option<Instant> {
        (!self.leases.is_empty()).then(|| self.renewed_at + self.dispatcher.cx.settings.lease / 3)
    }

    async fn try_round(&mut self, failures: &mut u32) {
        let permit = self.dispatcher.cx.write_permit().await;
        let round = self.round().await;
        drop(permit);
        let Err(error) = round else {
            *failures = 0;
            self.health.record_success();
            return;
        };
        let (what, text) = ("leases cannot be written", FailureText::of_error(&error));
        let cx = &self.dispatcher.cx;
        match Db::classify(&error) {
            ErrorClass::Transient => {
                cx.record_failure(&mut self.health, &error);
                tracing::debug!(error = text.masked(), "{what} yet");
            }
            class if class.is_outage() => {
                cx.record_failure(&mut self.health, &error);
                log_limited!(warn, (), error = text.masked(), "{what}; trying again");
            }
            _ => cx
                .monitor
                .alerts()
                .report_fault(AlertKind::LeasingFailed, what, text.as_str()),
        }
        *failures = failures.saturating_add(1);
        tokio::time::sleep(backoff::reconnect(*failures).min(LOCK_TIMEOUT * 2)).await;
        // The round may have taken a flag without doing its work.
        self.dispatcher.due.needs_full_poll.raise();
        self.dispatcher.due.scheduled.notify_one();
    }

    async fn round(&mut self) -> sqlx::Result<()> {
        self.leases.shed();
        for (row, end) in self.leases.take_ended() {
            self.record(row, end);
        }
        // Preparing a connection for one round takes more transactions than the round does.
        let cx = Arc::clone(&self.dispatcher.cx);
        if !self.dispatcher.due.has_stored()
            && let Some((slot, mut session)) = cx.sessions.try_borrow()
        {
            let written = self.write(&mut session).await;
            cx.sessions
                .release(slot, written.is_ok().then_some(session));
            return written;
        }
        let mut session = match self.session.take() {
            Some(session) => session,
            None => {
                self.release_at = release_at(&self.dispatcher.cx.pool);
                self.dispatcher.cx.open_session().await?
            }
        };
        self.write(&mut session).await?;
        if self.dispatcher.due.has_stored() && self.release_at.is_none_or(|at| at > Instant::now())
        {
            // A new session is in a transaction until its first use, which this round may not have made.
            with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await?;
            self.session = Some(session);
        } else {
            let _ = timeout(STATEMENT_LIMIT, session.release()).await;
        }
        Ok(())
    }

    async fn write(&mut self, session: &mut Session<Db>) -> sqlx::Result<()> {
        // Renew first, so that a process that was stalled does not reap its own leases.
        with_timeout(
            STATEMENT_LIMIT,
            "renewing leases",
            self.end_and_renew(session),
        )
        .await?;
        if self.dispatcher.due.has_stale.take() {
            let reaped = with_timeout(STATEMENT_LIMIT, "reaping", self.reap(session)).await;
            unless_busy(reaped, session, &self.dispatcher.due).await?;
        }
        for lane in 0..self.dispatcher.due.lanes.len() {
            with_timeout(STATEMENT_LIMIT, "leasing", self.fill(session, lane)).await?;
        }
        while let Some((consumer, finished)) = self.finished.pop_first() {
            let advancing = self.advance_keys(session, consumer, &finished);
            let advanced =
                with_timeout(STATEMENT_LIMIT, "advancing ordering keys", advancing).await;
            unless_busy(advanced, session, &self.dispatcher.due).await?;
        }
        Ok(())
    }

    fn record(&mut self, row: Arc<LeasedRow>, end: Settlement) {
        if let (false, Some(ordering_key)) = (end.is_release(), row.kind.ordering_key().cloned()) {
            // The row behind a replayed one is probably replayed too. Any other such head is left to the poller.
            if row.is_retry
                && let Some(lane) = self.dispatcher.due.lane(&row.consumer)
            {
                lane.retries.cursor.rewind(lane.new.cursor.reached());
                lane.retries.is_due.raise();
            }
            let (consumer, row) = (row.consumer.clone(), row.lease.row);
            self.finished
                .entry(consumer)
                .or_default()
                .push(FinishedHead { row, ordering_key });
        }
        if end != Settlement::Done {
            self.unwritten.push((row, end));
        }
    }

    /// Repeating a write is harmless, because its lease has ended.
    async fn end_and_renew(&mut self, session: &mut Session<Db>) -> sqlx::Result<()> {
        let now = Instant::now();
        let renews = self.renew_at().is_some_and(|at| at <= now);
        if self.unwritten.is_empty() && !renews && self.in_doubt.is_none() {
            return Ok(());
        }
        session.begin(&self.begin).await?;
        let (mut rows, mut leases) = (session.messages(), self.leases.all());
        if renews {
            rows.renew(&leases, self.dispatcher.cx.settings.lease)
                .await?;
        }
        if let Some(nonce) = self.in_doubt {
            rows.release_unknown(nonce).await?;
        }
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (row, end) in &self.unwritten {
            let stays = *end == Settlement::Finish && matches!(row.kind, RowKind::Stored(_));
            alike.entry((end, stays)).or_default().push(row.lease);
            leases.push(row.lease);
        }
        for (&(end, stays), leases) in &alike {
            match end {
                Settlement::Done => {}
                Settlement::Finish if stays => rows.mark_done(leases).await?,
                Settlement::Finish => rows.remove(leases).await?,
                Settlement::Release { delay, error } => {
                    rows.release(leases, *delay, error.as_ref()).await?;
                }
            }
        }
        let delays = alike.keys().filter_map(|(end, _)| match end {
            Settlement::Release { delay, .. } => Some(delay.map_or(Duration::ZERO, |it| it.time)),
            Settlement::Finish | Settlement::Done => None,
        });
        let shortest_delay = delays.min();
        let leased = match leases.is_empty() {
            true => Vec::new(),
            false => rows.still_leased(&leases).await?,
        };
        session.commit().await?;
        self.leases.keep_only(&leased);
        self.unwritten
            .retain(|(row, _)| leased.contains(&row.lease.row));
        if renews {
            self.renewed_at = now;
        }
        if self.in_doubt.take().is_some() {
            self.dispatcher.due.needs_full_poll.raise();
            self.dispatcher.due.scheduled.notify_one();
        } else if let Some(delay) = shortest_delay {
            self.dispatcher.due.record_delayed(delay);
        }
        Ok(())
    }

    /// Releases expired leases and finds ordering keys that crashed processes did not advance, for all consumers.
    async fn reap(&mut self, session: &mut Session<Db>) -> sqlx::Result<()> {
        session.begin(&self.begin).await?;
        let leases = session.messages().reap().await?;
        let forgotten = session.messages().finished_heads().await?;
        session.commit().await?;
        if leases.max(forgotten.len()) >= REAPER_BATCH_SIZE {
            self.dispatcher.due.needs_full_poll.raise();
        }
        if leases > 0 {
            log_limited!(
                warn,
                (),
                leases,
                "leases have expired; their messages will be retried"
            );
            self.dispatcher.due.scheduled.notify_one();
        }
        for (consumer, head) in forgotten {
            let heads = self.finished.entry(consumer).or_default();
            // Rounds that keep failing find the same heads each time.
            if !heads.contains(&head) {
                heads.push(head);
            }
        }
        Ok(())
    }

    /// Advances the keys of a consumer for which this round leases nothing.
    async fn advance_keys(
        &mut self,
        session: &mut Session<Db>,
        consumer: String,
        finished: &[FinishedHead],
    ) -> sqlx::Result<()> {
        let subscriptions = Subscriptions {
            consumer,
            ..Subscriptions::default()
        };
        let terms = self.terms(&subscriptions, finished);
        session.lease(&terms).await.map(drop)
    }

    /// Returns terms that advance ordering keys and lease nothing.
    fn terms<'a>(
        &'a self,
        subscriptions: &'a Subscriptions,
        finished: &'a [FinishedHead],
    ) -> LeaseTerms<'a> {
        let lane = self.dispatcher.due.lane(&subscriptions.consumer);
        LeaseTerms {
            begin: &self.begin,
            subscriptions,
            finished,
            reached: lane.map_or(Position::START, |lane| lane.new.cursor.reached()),
            worker: &self.name,
            duration: self.dispatcher.cx.settings.lease,
            nonce: Nonce::new(),
            is_retry: false,
            limit: 0,
            from: Position::START,
        }
    }

    /// Fills a lane's window. Retries and new messages each get their share, and then what the others have left.
    async fn fill(&mut self, session: &mut Session<Db>, lane: usize) -> sqlx::Result<()> {
        let (dispatcher, mut wanted) = (Arc::clone(&self.dispatcher), self.leases.wanted(lane));
        let due = &dispatcher.due.lanes[lane];
        if self.finished.contains_key(due.name()) {
            due.new.is_due.raise();
        }
        for _ in 0..MAX_SCANS_PER_LANE {
            let (is_retry, limit) = match due.due() {
                [false, false] => break,
                [true, true] => self.leases.share(lane, wanted),
                [_, is_retry] => (is_retry, wanted),
            };
            wanted -= self.lease(session, lane, is_retry, limit).await?;
        }
        Ok(())
    }

    /// Leases and delivers up to `limit` rows of one kind, and returns their number.
    async fn lease(
        &mut self,
        session: &mut Session<Db>,
        lane: usize,
        is_retry: bool,
        limit: usize,
    ) -> sqlx::Result<usize> {
        let dispatcher = &self.dispatcher;
        let due = &dispatcher.due.lanes[lane];
        let rows = if is_retry { &due.retries } else { &due.new };
        if limit == 0 || dispatcher.cx.stop.is_cancelled() || !rows.is_due.take() {
            return Ok(0);
        }
        // The first poll after the resume finds the lane due again.
        if dispatcher.is_paused(due.name()) {
            return Ok(0);
        }
        if self.leases.is_empty() {
            self.renewed_at = Instant::now();
        }
        let finished = self.finished.remove(due.name()).unwrap_or_default();
        let nonce = *self.in_doubt.insert(Nonce::new());
        let terms = LeaseTerms {
            nonce,
            is_retry,
            limit,
            from: rows.cursor.take_start(),
            ..self.terms(&due.subscriptions, &finished)
        };
        let mut reached = dispatcher.due.horizon();
        let leased = advance_and_lease(session, terms, &dispatcher.due).await?;
        self.in_doubt = None;
        let count = leased.len();
        if count == limit {
            let last = leased.iter().map(|message| message.position).max();
            reached = reached.min(last.unwrap_or_default());
            rows.is_due.raise();
        }
        rows.cursor.advance(reached);
        for message in leased {
            self.deliverer
                .deliver(dispatcher, &self.leases, lane, message);
        }
        Ok(count)
    }
}

/// Leases even if the consumer's lock is taken. The next poll finds the keys that were not advanced.
async fn advance_and_lease<Db: InboxDatabase>(
    session: &mut Session<Db>,
    mut terms: LeaseTerms<'_>,
    due: &DueWork,
) -> sqlx::Result<Vec<LeasedMessage>> {
    match session.lease(&terms).await {
        Err(error) if !terms.finished.is_empty() => unless_busy(Err(error), session, due).await?,
        leased => return leased,
    }
    terms.finished = &[];
    session.lease(&terms).await
}

/// Ignores a lock timeout, and lets the next poll find the work again.
async fn unless_busy<Db: InboxDatabase>(
    done: sqlx::Result<()>,
    session: &mut Session<Db>,
    due: &DueWork,
) -> sqlx::Result<()> {
    match done {
        Err(error) if Db::classify(&error) == ErrorClass::Transient => {
            due.needs_full_poll.raise();
            with_timeout(STATEMENT_LIMIT, "ROLLBACK", session.roll_back()).await
        }
        done => done,
    }
}
