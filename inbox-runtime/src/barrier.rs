//! The durability barrier: nothing leaves the process on the evidence of a commit that a failover could undo.
//!
//! A transaction that ends with a commit is durable by the primary's rules, together with the rows that it found. This
//! module adds the wait for standbys, and keeps stalled commits from piling up on the server.
//!
//! The standbys are those of this process's setting and of the consumers' records, because it also acts on the commits
//! of other processes.
//!
//! A position counts only on the server that committed, so each commit also identifies its server. If the server has
//! changed, the messages run again and their claims decide.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::__internal::StoredId;
use inbox_core::Envelope;
use parking_lot::{Mutex, MutexGuard};
use sqlx::{Connection as _, Pool};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::connection::{Checkout, STATEMENT_LIMIT, with_timeout};
use crate::db::{
    Begin, Claim, ClaimKey, ClaimOutcome, Claims, FailureText, HistoryLookup, InboxDatabase, Owner,
    RecordedStandbys, Replication, Server, Session, SessionConfig, Standbys,
};
use crate::log_limit::log_limited;
use crate::observe::{AlertDetail, AlertKind, Alerts};
use crate::task::{spawn, timeout};
use crate::wording::list;

/// A wait this long raises an alert, and may mean that the server is no longer the primary.
const OVERDUE: Duration = Duration::from_secs(2);

/// How long a ticket stays after its caller has left, so that callers with short timeouts still cause those checks.
const MIN_TICKET_LIFE: Duration = Duration::from_secs(10);

/// The pause between two polls is an eighth of the longest wait, within these limits.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// How often a running inbox checks the standbys even if nothing waits for them.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The claim of a trial commit. It is deleted before the commit, and no consumer can have this name.
const TRIAL: ClaimKey<'static> = ClaimKey::new(" inbox", StoredId::from_encoded("trial commit"));

/// Selects the records whose standbys a wait includes.
#[derive(Clone, Copy)]
pub(crate) enum Records {
    /// Those of this process's consumers.
    Own,
    /// All of them. The relay cannot tell who published a message.
    All,
}

/// Waits for standbys on behalf of all tasks of an inbox, with one poll at a time.
pub(crate) struct Barrier<Db: InboxDatabase> {
    configured: Standbys,
    /// One for each variant of [`Records`].
    recorded: [Mutex<RecordedStandbys>; 2],
    pool: Pool<Db>,
    session_config: Arc<SessionConfig<Db>>,
    alerts: Alerts,
    abort: CancellationToken,
    /// The tickets since the last poll. `Some` while the task that polls is running.
    arrivals: Mutex<Option<Vec<Ticket>>>,
    /// Notified after each successful poll.
    polled: Notify,
}

/// One caller's wait. Dropping it tells the caller that its commits may be lost.
struct Ticket {
    records: Records,
    /// Without one, the server of the next poll.
    server: Option<Server>,
    /// The position that the server had flushed at the first poll, which includes the caller's commits.
    position: Option<u64>,
    since: Instant,
    done: oneshot::Sender<()>,
}

impl<Db: InboxDatabase> Barrier<Db> {
    pub(crate) fn new(
        configured: Standbys,
        pool: Pool<Db>,
        session_config: Arc<SessionConfig<Db>>,
        alerts: Alerts,
        abort: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            configured,
            recorded: Default::default(),
            pool,
            session_config,
            alerts,
            abort,
            arrivals: Mutex::default(),
            polled: Notify::new(),
        })
    }

    /// Replaces the recorded standbys. This also applies to the waits that have already begun.
    pub(crate) fn set_recorded(&self, records: Records, standbys: RecordedStandbys) {
        if matches!(records, Records::Own) && !standbys.is_empty() {
            Db::identify_commits(self.session_config.statements());
        }
        *self.recorded(records) = standbys;
    }

    fn required(&self, records: Records) -> Standbys {
        self.recorded(records)
            .values()
            .fold(self.configured.clone(), Standbys::union)
    }

    /// Waits until the required standbys have everything that `server` has flushed so far. Cancel safe.
    ///
    /// Returns `false` if `limit` or the shutdown timeout expires first, or if the pool now leads to another server.
    /// Only a new claim can then show whether a commit has survived.
    pub(crate) async fn is_replicated(
        self: &Arc<Self>,
        records: Records,
        server: Server,
        limit: Duration,
    ) -> bool {
        if self.required(records).is_empty() {
            return true;
        }
        let waiting = tokio::time::timeout(limit, self.enter(records, Some(server)));
        let waited = self.abort.run_until_cancelled(waiting).await;
        matches!(waited, Some(Ok(Ok(()))))
    }

    /// Returns once the standbys could not be read for `limit`, as when a pooler pauses. Cancel safe.
    ///
    /// They are read only while something [waits for them](Self::is_replicated).
    pub(crate) async fn stalled(&self, limit: Duration) {
        while timeout(limit, self.polled.notified()).await.is_ok() {}
    }

    /// Runs until `stop`. Without this, an idle inbox would keep polling a former primary, and raise no alert.
    pub(crate) async fn watch(self: Arc<Self>, stop: CancellationToken) {
        let watching = async {
            while Db::HAS_BARRIER && !self.abort.is_cancelled() {
                if !self.required(Records::Own).is_empty() {
                    let _ = self.enter(Records::Own, None).await;
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(watching).await;
    }

    fn enter(self: &Arc<Self>, records: Records, server: Option<Server>) -> oneshot::Receiver<()> {
        let (done, is_done) = oneshot::channel();
        let mut arrivals = self.arrivals.lock();
        if arrivals.is_none() {
            spawn(Arc::clone(self).run());
        }
        arrivals.get_or_insert_default().push(Ticket {
            records,
            server,
            position: None,
            since: Instant::now(),
            done,
        });
        is_done
    }

    async fn run(self: Arc<Self>) {
        if self.abort.run_until_cancelled(self.serve()).await.is_none() {
            *self.arrivals.lock() = None;
        }
    }

    /// Polls until no ticket is left.
    async fn serve(&self) {
        let (mut tickets, mut checked_at) = (Vec::new(), Instant::now());
        while self.collect(&mut tickets) {
            let polled = with_timeout(STATEMENT_LIMIT, "reading the standbys", self.poll()).await;
            let (mut servers, mut has_moved) = (Vec::new(), false);
            if let Ok(replication) = &polled {
                servers = self.release(&mut tickets, replication);
                has_moved = !servers.is_empty();
                servers.push(replication.server);
            }
            let waited = tickets.first().map(|ticket| ticket.since.elapsed());
            let waited = waited.unwrap_or_default();
            let is_overdue = waited >= OVERDUE;
            let overdue = tickets.first().filter(|_| is_overdue);
            let alert = overdue.map(|ticket| self.alert(ticket.records, waited, &polled));
            self.alerts.set(AlertKind::StandbysBehind, alert);
            if has_moved || (is_overdue && checked_at.elapsed() >= OVERDUE) {
                servers.extend(tickets.iter().filter_map(|ticket| ticket.server));
                self.check_address(&servers).await;
                checked_at = Instant::now();
            }
            let pause = match &polled {
                Ok(_) => (waited / 8).clamp(MIN_PAUSE, MAX_PAUSE),
                Err(_) => MAX_PAUSE,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Adds the new tickets. If there is none at all, returns `false`, and the next ticket starts a new task.
    fn collect(&self, tickets: &mut Vec<Ticket>) -> bool {
        let mut arrivals = self.arrivals.lock();
        tickets.append(arrivals.get_or_insert_default());
        tickets.retain(|it| !it.done.is_closed() || it.since.elapsed() < MIN_TICKET_LIFE);
        if tickets.is_empty() {
            self.alerts.set(AlertKind::StandbysBehind, None);
            *arrivals = None;
        }
        arrivals.is_some()
    }

    async fn poll(&self) -> sqlx::Result<Replication> {
        let mut conn = Checkout::with_own_limits(&self.pool).await?;
        let replication = Db::replication(conn.get(), self.session_config.statements()).await?;
        conn.finish().await?;
        self.polled.notify_waiters();
        Ok(replication)
    }

    /// Ends the waits that this poll decides. Returns the server of each ticket that belongs to another one.
    fn release(&self, tickets: &mut Vec<Ticket>, replication: &Replication) -> Vec<Server> {
        let reached = [Records::Own, Records::All]
            .map(|records| self.required(records).reached(&replication.standbys));
        let mut others = Vec::new();
        for mut ticket in std::mem::take(tickets) {
            let server = *ticket.server.get_or_insert(replication.server);
            let position = *ticket.position.get_or_insert(replication.flushed);
            if server != replication.server {
                others.push(server);
            } else if reached[ticket.records as usize] >= Some(position) {
                let _ = ticket.done.send(());
            } else {
                tickets.push(ticket);
            }
        }
        others
    }

    fn alert(
        &self,
        records: Records,
        waited: Duration,
        polled: &sqlx::Result<Replication>,
    ) -> AlertDetail {
        let state = match polled {
            // `build()` checks this privilege only in a process that configures standbys itself.
            Ok(replication) if replication.standbys.is_empty() && self.configured.is_empty() => {
                "none is connected, or this process's role lacks pg_read_all_stats".to_owned()
            }
            Ok(replication) => {
                let names = replication.standbys.iter().map(|(name, _)| name.as_str());
                format!("connected standbys: {}", list(names))
            }
            Err(error) => FailureText::of_error(error).as_str().to_owned(),
        };
        let reset = |owner: &Owner| format!(", then run `{}`", owner.command("reset-durability"));
        let resets = String::from_iter(self.recorded(records).keys().map(reset));
        let (waited, required) = (waited.as_secs(), self.required(records));
        AlertDetail::new(format!(
            "acknowledgments and outbox messages have waited {waited} s for {required}"
        ))
        .cause(state)
        .remedy(format!(
            "restore replication, or change `.durability(..)`{resets}"
        ))
    }

    /// Finds out where a new connection leads. If that is not one of `servers`, ends the use of that one: its sessions
    /// begin no more transactions, and the pool's idle connections are closed.
    pub(crate) async fn check_address(&self, servers: &[Server]) {
        let asking = async {
            let options = self.pool.connect_options();
            let mut conn = Db::Connection::connect_with(&*options).await?;
            let server = Db::read_server(&mut conn).await?;
            conn.close().await.and(Ok(server))
        };
        let Ok(current) = with_timeout(STATEMENT_LIMIT, "connecting", asking).await else {
            return;
        };
        self.session_config.record_primary(current);
        let is_former = |server: &&Server| ![current, Server::NONE].contains(server);
        if let Some(former) = servers.iter().find(is_former) {
            log_limited!(
                warn,
                (),
                "the database has restarted or failed over; reconnecting"
            );
            self.session_config.record_former_primary(*former);
            Checkout::close_idle(&self.pool);
        }
    }

    fn recorded(&self, records: Records) -> MutexGuard<'_, RecordedStandbys> {
        let recorded = &self.recorded[records as usize];
        recorded.lock()
    }
}

/// Commits a transaction that changes nothing in the end, to find out whether commits work again.
///
/// The server keeps the session of a stalled commit even after its client has left. All trials make the same claim, so
/// only one of them can stall, and the others time out on its lock.
pub(crate) async fn try_commit<Db: InboxDatabase>(
    session: &mut Session<Db>,
    begin: &Begin,
) -> sqlx::Result<()> {
    let envelope = Envelope::new("");
    let claims = Claims {
        begin,
        claims: &[Claim::new(TRIAL, &envelope).looking_up(HistoryLookup::AnyDeadLetter)],
        fails_on_lock: false,
    };
    if let Some(ClaimOutcome::Won { .. }) = session.claim(&claims).await?.pop() {
        session.withdraw_claim(TRIAL).await?;
    }
    session.commit().await
}
