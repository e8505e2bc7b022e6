//! A running inbox with its own thread and runtime. Dropping the runtime simulates a crash.

use std::collections::{BTreeSet, HashMap};
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::__internal::{StatementFault, with_causes};
use inbox_core::adapter::Source;
use inbox_core::{Envelope, HandlerError, Place};
use sqlx::pool::PoolConnection;
use sqlx::{Connection as _, Pool};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::Dispatch;
use tracing::dispatcher::{set_default, with_default};

use super::message::TestOutcome;
use super::setup::{Setup, own_pool, runtime};
use super::ticks::{schedule_of_message, schedule_of_source};
use super::tripwire::Tripwire;
use crate::brokers::memory::MemoryBroker;
use crate::context::Context;
use crate::db::{DeadLetterReason, Due, InboxDatabase, LimitRows, Received, TURNS_AHEAD, TestRows};
use crate::dispatch::Dispatcher;
use crate::inbox::Inbox;
use crate::observe::AlertKind;
use crate::process::TransformError;
use crate::routing::Route;
use crate::testing::time_limit::TimeLimit;
use crate::wording::list;

/// How long the inbox may stay busy before the test fails.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// How long the inbox's thread may be blocked during a loan. A synchronous driver would wait forever, because the same
/// thread has to answer it.
const BLOCKING_LIMIT: Duration = Duration::from_secs(5);

/// The polling interval, which is also the resolution of SQLite's clock.
const TICK: Duration = Duration::from_millis(1);

pub(super) struct Process<Db: InboxDatabase> {
    pub(super) cx: Arc<Context<Db>>,
    dispatcher: Arc<Dispatcher<Db>>,
    pub(super) broker: MemoryBroker,
    pub(super) tripwire: Arc<Tripwire>,
    pub(super) fault: Arc<StatementFault>,
    routes: Vec<Route<Db>>,
    /// The sources that the broker's queues replace.
    real_sources: HashMap<String, Arc<dyn Source>>,
    /// For reading the inbox's tables. A handler may use the test's pool, and its connections end with the process.
    pool: Pool<Db>,
    runtime: Handle,
    thread: ThreadGuard,
}

/// Stops and joins its thread when it is dropped.
struct ThreadGuard {
    end: CancellationToken,
    handle: Option<JoinHandle<()>>,
    /// Whether a handler may be blocking the thread. Joining it would then hang the test instead of failing it.
    is_stuck: AtomicBool,
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        self.end.cancel();
        if !self.is_stuck.load(Relaxed) {
            drop(self.handle.take().map(JoinHandle::join));
        }
    }
}

impl<Db: InboxDatabase> Process<Db> {
    pub(super) async fn start(setup: &Setup<'_, Db>, broker: MemoryBroker) -> Self {
        let (tripwire, fault) = (Arc::<Tripwire>::default(), Arc::<StatementFault>::default());
        let builder = (setup.configure)(Inbox::builder(own_pool(&setup.pool)));
        let real_sources = builder.real_sources();
        let (builder, tables) = builder.for_test(&setup.prefix, &broker, Arc::clone(&fault));
        setup.tables.get_or_init(|| tables);
        let wire = Arc::clone(&tripwire);
        let builder = builder.on_fail_point(move |step, _| wire.reach(step));

        let (started, start) = oneshot::channel();
        let running = async move {
            let mut inbox = match builder.build().await {
                Ok(inbox) => inbox,
                Err(error) => return drop(started.send(Err(error))),
            };
            // The test decides when waiting messages run, and when the outbox is read.
            (inbox.poller, inbox.relay) = (None, None);
            let routes = inbox
                .receivers
                .iter()
                .map(|receiver| receiver.route.clone());
            let (dispatcher, routes) = (Arc::clone(&inbox.dispatcher), Vec::from_iter(routes));
            drop(started.send(Ok((dispatcher, routes, Handle::current()))));
            inbox.run_until(std::future::pending()).await;
            // The pool's connections need this runtime after the shutdown too.
            std::future::pending::<()>().await;
        };
        let end = CancellationToken::new();
        let running = end.clone().run_until_cancelled_owned(running.boxed());
        let log = tracing::dispatcher::get_default(Dispatch::clone);
        let thread = thread::spawn(move || _ = with_default(&log, || runtime().block_on(running)));
        let thread = ThreadGuard {
            end,
            handle: Some(thread),
            is_stuck: AtomicBool::new(false),
        };
        let (dispatcher, routes, runtime) = or_panic(or_panic(start.await));
        Self {
            cx: Arc::clone(&dispatcher.cx),
            dispatcher,
            broker,
            tripwire,
            fault,
            routes,
            real_sources,
            pool: own_pool(&setup.pool),
            runtime,
            thread,
        }
    }

    /// Returns a function that crashes the process from its own thread. It unwinds the current task and drops the rest.
    pub(super) fn crash(&self) -> impl FnOnce() + Send + use<Db> {
        let end = self.thread.end.clone();
        move || {
            end.cancel();
            // A crashed process would not log anything.
            std::mem::forget(set_default(&Dispatch::none()));
            std::panic::resume_unwind(Box::new("a crash"))
        }
    }

    /// Stops this process, and starts another that receives its unacknowledged messages.
    pub(super) async fn restart(self, setup: &Setup<'_, Db>) -> Self {
        let broker = self.broker.clone();
        drop(self);
        broker.crash();
        // The connections that a handler has opened in the test's pool belonged to the runtime that is now gone.
        for mut conn in Vec::from_iter(std::iter::from_fn(|| setup.pool.try_acquire())) {
            if conn.ping().await.is_err() {
                drop(conn.detach());
            }
        }
        let next = Self::start(setup, broker).await;
        or_panic(
            next.rows(&mut next.connection().await)
                .expire_leases()
                .await,
        );
        next
    }

    /// Shuts this process down, and returns the state in which its connections differ from a new one.
    pub(super) async fn leaked_state(self) -> BTreeSet<String> {
        let (pool, mut time_limit) = (&self.cx.pool, TimeLimit::new(TIME_LIMIT));
        self.cx.stop.cancel();
        while pool.num_idle() < pool.size() as usize {
            assert!(time_limit.has_time_left(), "the inbox does not shut down");
            tokio::time::sleep(TICK).await;
        }
        let (statements, mut states) = (self.fault.statements().join(" "), Vec::new());
        // The last round finds the pool empty, and opens a new connection.
        for _ in 0..=pool.size() {
            let mut conn = or_panic(pool.acquire().await).detach();
            let mut rows = TestRows::<Db>::new(&mut conn, self.cx.session_config.statements());
            states.push(or_panic(rows.session_state(&statements).await));
        }
        let new = states.pop().unwrap_or_default();
        states.iter().flat_map(|used| used ^ &new).collect()
    }

    /// Returns the route of the named source, or else of the only source with a handler for the message.
    pub(super) async fn route(&self, source: Option<&str>, message: &Envelope) -> &Route<Db> {
        let all = match source {
            Some(_) => Vec::from_iter(&self.routes),
            None => self.senders_of(message),
        };
        let mut fitting = Vec::new();
        for &route in &all {
            let fits = match source {
                Some(source) => route.source == source,
                None => all.len() == 1 || self.may_handle(route, message).await,
            };
            fitting.extend(fits.then_some(route));
        }
        // A local source has its own method, so a plain delivery is meant for another.
        if fitting.iter().any(|route| !route.is_local) {
            fitting.retain(|route| !route.is_local);
        }
        match (&*fitting, all.first()) {
            ([route], _) => route,
            ([], Some(route)) if source.is_none() => route,
            _ => panic!(
                "the message's source is ambiguous or unknown; select it with `inbox.source(name).deliver(..)`, or in \
                 `check_every_order` with `ProcessRequest::new(message).source(name)`. The sources are {}",
                list(all.iter().map(|route| route.source.as_str()))
            ),
        }
    }

    /// Returns the routes whose source could send the message: its schedule for a tick, or else the other sources.
    fn senders_of(&self, message: &Envelope) -> Vec<&Route<Db>> {
        let schedule =
            |route: &Route<Db>| schedule_of_source(&**self.real_sources.get(&route.source)?);
        let wanted = schedule_of_message(message);
        let senders = self.routes.iter();
        let senders = Vec::from_iter(senders.filter(|route| schedule(route).as_deref() == wanted));
        if senders.iter().any(|route| !route.is_local) {
            return senders;
        }
        let schedules = Vec::from_iter(self.routes.iter().filter_map(schedule));
        if let Some(name) = wanted.filter(|_| !schedules.is_empty()) {
            panic!(
                "no schedule is named `{name}`; pass the first argument of `Cron::new` to `tick`. The schedules are {}",
                list(schedules.iter().map(String::as_str))
            );
        }
        Vec::from_iter(&self.routes)
    }

    /// Returns the route of a local message. Panics if it would wait, because no handler takes it.
    pub(super) fn local_route(&self, destination: &str, message: &Envelope) -> &Route<Db> {
        let local = || self.routes.iter().filter(|route| route.is_local);
        let Some(route) = local().find(|route| route.source == destination) else {
            let names = Vec::from_iter(local().map(|route| &route.source));
            panic!(
                "a local message was published to `{destination}`, but this inbox has no such consumer with a local \
                 source; those are {names:?}\nhelp: publish to the name of a consumer, and add \
                 `.source(name, SourceConfig::local())`"
            );
        };
        let type_name = message.type_name();
        assert!(
            route.subscribers_of(type_name.as_deref()).next().is_some(),
            "no handler of `{destination}` takes the local message with the type {:?}\nhelp: publish it with \
             `.message_type(..)`, and add that type to the `on` of a handler",
            type_name.unwrap_or_default()
        );
        route
    }

    async fn may_handle(&self, route: &Route<Db>, message: &Envelope) -> bool {
        match self.format(route, message).await {
            Ok(received) => route
                .subscribers_of(received.envelope().type_name().as_deref())
                .next()
                .is_some(),
            Err(error) => matches!(error, TransformError::NotNow { .. }),
        }
    }

    /// Returns the message as the real source would deliver it.
    pub(super) fn read(&self, route: &Route<Db>, message: &Envelope) -> Envelope {
        match self.real_sources.get(&route.source) {
            Some(source) => source.read(message.clone()),
            None => message.clone(),
        }
    }

    /// Applies the route's format, to find the message's handlers and id.
    pub(super) async fn format(
        &self,
        route: &Route<Db>,
        message: &Envelope,
    ) -> Result<Received, TransformError> {
        let mut received = Received::new(self.read(route, message));
        route.format.apply(&self.cx, &mut received).await?;
        Ok(received)
    }

    /// Waits until no message is due, or until a crash. Returns the time until the next message is due.
    pub(super) async fn work(&self) -> Option<Duration> {
        self.work_on(Due::All).await
    }

    /// Like [`work`](Self::work), but leaves retries waiting even if their delay has passed.
    pub(super) async fn work_without_retries(&self) {
        self.work_on(Due::New).await;
    }

    /// Runs each waiting message once, oldest first and one at a time, regardless of its delay.
    pub(super) async fn retry_each(&self) {
        let pending = or_panic(self.rows(&mut self.connection().await).pending().await);
        for row in pending {
            or_panic(self.rows(&mut self.connection().await).make_new(row).await);
            self.forget_rate_limits().await;
            self.work_without_retries().await;
        }
    }

    /// Lets the next step pass its rate limit, for a check that decides the order of the messages itself.
    pub(super) async fn forget_rate_limits(&self) {
        or_panic(
            self.rows(&mut self.connection().await)
                .forget_rate_limits()
                .await,
        );
    }

    async fn work_on(&self, due: Due) -> Option<Duration> {
        let (mut time_limit, backlog) = (TimeLimit::new(TIME_LIMIT), &self.dispatcher.due);
        let conn = &mut self.connection().await;
        let new_probe = || (self.runtime.spawn(async {}), TimeLimit::new(BLOCKING_LIMIT));
        let mut probe = None;
        while !self.thread.end.is_cancelled() {
            // Check the broker first, because a message leaves it only after the database has it.
            let is_delivered = self.broker.until_idle().now_or_never().is_some();
            let found = or_panic(self.rows(conn).unfinished(due).await);
            let health = self.cx.monitor.health();
            let faults = health.alerts.iter().filter(|alert| fails_test(alert.kind));
            let faults = Vec::from_iter(faults.map(ToString::to_string));
            assert!(faults.is_empty(), "{}", faults.join("\n"));
            if found.has_stale {
                backlog.record_stale();
            }
            if found.next_due == Some(Duration::ZERO) {
                for lane in &backlog.lanes {
                    backlog.record_due(&lane.new);
                    if due == Due::All {
                        backlog.record_due(&lane.retries);
                    }
                }
            } else if is_delivered && !found.has_leases && self.cx.after_commit.is_empty() {
                return found.next_due;
            }
            if self.fault.has_open_loan() {
                let (task, limit) = probe.get_or_insert_with(new_probe);
                if task.is_finished() {
                    probe = None;
                } else if !limit.has_time_left() {
                    self.abandon(&format!(
                        "a handler has blocked its thread for {BLOCKING_LIMIT:?} during a loan, so the loan cannot \
                         answer its connections\nhelp: call a synchronous driver in `tokio::task::spawn_blocking`"
                    ));
                }
            }
            if !time_limit.has_time_left() {
                self.abandon(&format!(
                    "the inbox is still busy after {TIME_LIMIT:?}: {health:?}"
                ));
            }
            tokio::time::sleep(TICK).await;
        }
        None
    }

    /// Fails the test without waiting for the thread.
    fn abandon(&self, reason: &str) -> ! {
        self.thread.is_stuck.store(true, Relaxed);
        panic!("{reason}")
    }

    /// Prints and returns a note if a loan had no connection since the last call.
    ///
    /// This is not a failure, because a correct handler with a lazy pool may have had nothing to write.
    pub(super) fn note_unused_loan(&self) -> Option<String> {
        let note = "nothing connected to the URL of a loan; if its closure writes, make it connect to that URL, and \
                    await the tasks that it spawns";
        self.fault.take_unused_loan().then(|| {
            report(note);
            note.to_owned()
        })
    }

    /// Advances the clock, stopping to run each message when it becomes due.
    pub(super) async fn advance(&self, mut time: Duration) {
        loop {
            self.work().await;
            self.give_turns(time).await;
            let next_due = self.work().await;
            if time.is_zero() {
                return;
            }
            let step = next_due.map_or(time, |due| time.min(due + TICK));
            or_panic(self.rows(&mut self.connection().await).age(step).await);
            time -= step;
        }
    }

    /// Gives the messages that wait for rate limits their turns, for the `time` that is about to pass.
    async fn give_turns(&self, time: Duration) {
        let (mut conn, ahead) = (
            self.connection().await,
            time.clamp(TURNS_AHEAD, HandlerError::MAX_DELAY),
        );
        let mut rows = LimitRows::<Db>::new(&mut conn, self.cx.session_config.statements());
        for limit in self.cx.rate_limits.all() {
            // Each call moves its buckets to the end of the order, but may leave them in need of more.
            for _ in 0..100 {
                if !or_panic(
                    rows.give_turns(&limit.name, limit.rate.interval(), ahead)
                        .await,
                ) {
                    break;
                }
            }
        }
    }

    /// Reads a message's outcome for each of its consumers from the tables.
    pub(super) async fn outcomes(&self, route: &Route<Db>, message: &Envelope) -> Vec<TestOutcome> {
        let formatted = self.format(route, message).await;
        let mut conn = self.connection().await;
        let (mut rows, mut outcomes) = (self.rows(&mut conn), Vec::new());
        let refused = |failure: sqlx::Result<Option<String>>| {
            or_panic(failure).map_or(TestOutcome::Waiting, TestOutcome::DeadLetter)
        };
        let received = match formatted {
            Ok(received) => received,
            Err(TransformError::NotNow { why, .. }) => return vec![TestOutcome::Failed(why)],
            Err(TransformError::Never(why) | TransformError::Bug(why)) => {
                return vec![TestOutcome::DeadLetter(why)];
            }
        };
        let type_name = received.envelope().type_name();
        for subscriber in route.subscribers_of(type_name.as_deref()) {
            let handler = &subscriber.handler;
            let (id, created_at) = match route.identify(received.envelope(), &handler.spec) {
                Ok(identified) => identified,
                Err(invalid) => {
                    outcomes.push(refused(rows.last_dead_letter(invalid.reason()).await));
                    continue;
                }
            };
            let key = handler.key(&id, created_at);
            let state = or_panic(rows.state(key).await);
            outcomes.push(match (state.dead_letter, state.is_claimed, state.failure) {
                (Some(failure), ..) => TestOutcome::DeadLetter(failure),
                (None, true, _) => TestOutcome::Processed,
                (None, false, Some(failure)) => TestOutcome::Failed(failure),
                (None, false, None) => TestOutcome::Waiting,
            });
        }
        let is_ignored = type_name
            .as_deref()
            .is_some_and(|name| route.ignores_unknown_types || route.ignored.contains(name));
        let unreadable = route
            .format
            .unreadable(received.envelope(), &Place::TypeProperty);
        if outcomes.is_empty() && unreadable.is_some() {
            outcomes.push(refused(
                rows.last_dead_letter(DeadLetterReason::Undecodable).await,
            ));
        } else if outcomes.is_empty() && !is_ignored {
            outcomes.push(refused(
                rows.last_dead_letter(DeadLetterReason::UnknownType).await,
            ));
        }
        outcomes
    }

    /// Returns the worst of the message's [`outcomes`](Self::outcomes).
    pub(super) async fn outcome(&self, route: &Route<Db>, message: &Envelope) -> TestOutcome {
        let outcomes = self.outcomes(route, message).await;
        outcomes.into_iter().max().unwrap_or(TestOutcome::Ignored)
    }

    /// Panics if a consumer has processed the message's id. A check would then pass without running that handler.
    pub(super) async fn assert_new(&self, route: &Route<Db>, message: &Envelope) {
        let outcomes = self.outcomes(route, message).await;
        assert!(
            !outcomes.contains(&TestOutcome::Processed),
            "the id of the message {:?} was processed before\nhelp: give each message its own id, derive it from the \
             closure's argument, and put it where the handler's `id` option or the source's format reads it",
            message.id.as_deref().unwrap_or_default()
        );
    }

    async fn connection(&self) -> PoolConnection<Db> {
        or_panic(self.pool.acquire().await)
    }

    fn rows<'c>(&'c self, conn: &'c mut PoolConnection<Db>) -> TestRows<'c, Db> {
        TestRows::new(&mut **conn, self.cx.session_config.statements())
    }
}

pub(super) fn or_panic<T>(result: Result<T, impl std::error::Error + 'static>) -> T {
    result.unwrap_or_else(|error| panic!("{}", with_causes(&error)))
}

/// Prints a line even if the test passes. `eprintln!` would not, because the test harness captures its output.
pub(super) fn report(line: &str) {
    let thread = thread::current();
    let test = thread.name().unwrap_or("inbox");
    let _ = writeln!(std::io::stderr().lock(), "{test}: {line}");
}

/// Returns `true` for a fault in the handler or its database that would keep a message waiting forever.
const fn fails_test(kind: AlertKind) -> bool {
    matches!(
        kind,
        AlertKind::ClaimFailed
            | AlertKind::ClaimWithoutPartition
            | AlertKind::NotStored
            | AlertKind::SchemaMismatch
            | AlertKind::HandlerFault
            | AlertKind::LeasingFailed
            | AlertKind::RelayFailed
    )
}
