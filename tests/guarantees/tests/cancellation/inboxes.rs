//! Drops an inbox's tokio runtime or its `run_until` future, at random times and at each database packet.

use std::future::pending;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use inbox_guarantees::tap::{From, Listener, Tap};
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, eventually, on_each_database,
    order, workers,
};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::Attempt;
use inbox_runtime::{
    Batch, Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Tx, inbox_handler,
};
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{MySql, Pool, Postgres};

use crate::assertions::{assert_consistent, assert_each_once};

/// The attempt on which `retry-..` messages succeed.
const LATER: u32 = 2;

/// Returns the handler's result, which the id's prefix selects.
fn obey(id: &MessageId, attempt: u32) -> Result<(), HandlerError> {
    match id.as_str().split('-').next() {
        Some("dead") => Err("fails always".into()),
        Some("deadly") => Err(HandlerError::reject("is not wanted")),
        Some("retry") if attempt < LATER => Err("fails at first".into()),
        _ => Ok(()),
    }
}

/// Returns the message for an id. `broken-..` messages cannot be decoded.
fn message(id: &str) -> Envelope {
    if id.starts_with("broken") {
        Envelope::new("{}").id(id).message_type("OrderPlaced")
    } else {
        order(id)
    }
}

on_each_database!(
    // Allows one spare attempt, because a count from a dropped COMMIT may take effect late.
    #[inbox_handler(consumer = "billing", max_attempts = 3)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        Attempt(attempt): Attempt,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        obey(&id, attempt)
    }

    #[inbox_handler(consumer = "billing", max_attempts = 3, batch(max = 4, linger = "2ms"))]
    async fn charge_many(orders: Batch<OrderPlaced>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        for order in &orders {
            bill!(Db, **order, order.id(), tx);
        }
        orders.iter().try_for_each(|order| obey(order.id(), LATER))
    }

    /// Raises a handler's `max_attempts`, because these tests interrupt the same messages many times.
    fn register_patient(builder: InboxBuilder<Db>, way: Way) -> InboxBuilder<Db> {
        match way {
            Way::Alone => builder.register(charge::handler().max_attempts(1000)),
            Way::Batches => builder.register(charge_many::handler().max_attempts(1000)),
            _ => builder.register(
                charge::handler()
                    .max_attempts(1000)
                    .messages_per_transaction(4),
            ),
        }
    }

    #[allow(dead_code, reason = "no packets go to SQLite")]
    pub(super) fn register(builder: InboxBuilder<Db>, way: Way) -> InboxBuilder<Db> {
        match way {
            Way::Alone => builder.register(charge::handler()),
            Way::Shared => builder.register(charge::handler().messages_per_transaction(4)),
            Way::Batches => builder.register(charge_many::handler()),
        }
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn a_runtime_dropped_at_any_moment_leaves_a_clean_pool_and_no_partial_work() {
            const ROUNDS: u64 = 30;
            let ways = [Way::Alone, Way::Shared, Way::Batches];
            let mut random = fastrand::Rng::with_seed(7);
            let sandbox = Db::fresh(4).await;
            let mut all = Vec::new();
            for round in 0..ROUNDS {
                let way = ways[random.usize(..ways.len())];
                warm_up(&sandbox.pool).await;
                let building = inbox(
                    &sandbox.pool,
                    &sandbox.broker,
                    "orders",
                    workers::<Db>(3),
                    |builder| register_patient(builder, way),
                );
                let inbox = building.await;
                for (number, kind) in ["m", "m", "m", "retry", "m", "deadly", "m", "broken"]
                    .iter()
                    .enumerate()
                {
                    let id = format!("{kind}-{round}-{number}");
                    sandbox
                        .broker
                        .publish_copies("orders", message(&id), random.u32(1..3));
                    all.push(id);
                }
                let lives = Duration::from_micros(random.u64(..25_000));
                let in_background = random.bool();
                // A runtime cannot be dropped inside another runtime, so this needs a blocking thread.
                tokio::task::spawn_blocking(move || {
                    let runtime = tokio::runtime::Builder::new_multi_thread()
                        .worker_threads(2)
                        .enable_all()
                        .build()
                        .unwrap();
                    runtime.spawn(inbox.run_until(pending()));
                    std::thread::sleep(lives);
                    if in_background {
                        runtime.shutdown_background();
                    } else {
                        drop(runtime);
                    }
                })
                .await
                .unwrap();
                assert_consistent(&sandbox).await;
                if round % 10 == 0 {
                    eventually("all connections are idle", || async {
                        sandbox.pool.num_idle() == usize::try_from(sandbox.pool.size()).unwrap()
                    })
                    .await;
                    Db::assert_clean(&sandbox.pool).await;
                }
            }
            let building = inbox(
                &sandbox.pool,
                &sandbox.broker,
                "orders",
                workers::<Db>(3),
                |builder| register_patient(builder, Way::Shared),
            );
            let running = Running::start(building.await);
            sandbox.until_acked().await;
            sandbox.until_count(0, "inbox_messages").await;
            running.stop().await;
            // A message that is interrupted more often than it has attempts is dead-lettered. That happens on a slow
            // database.
            let ended = "SELECT message_id FROM inbox_dead_letters WHERE failure LIKE '%because the process died%'";
            let given_up = sandbox.texts(ended).await;
            assert!(given_up.len() < all.len() / 10, "{given_up:?}");
            all.retain(|id| !given_up.contains(id));
            assert_each_once(&sandbox, &all).await;
            assert_consistent(&sandbox).await;
            Db::assert_clean(&sandbox.pool).await;
        }
    }
);

/// How messages are dispatched.
#[derive(Debug, Clone, Copy)]
enum Way {
    Alone,
    Shared,
    Batches,
}

/// Builds an inbox that consumes `queue`.
async fn inbox<Db: TestDatabase>(
    pool: &Pool<Db>,
    broker: &MemoryBroker,
    queue: &str,
    concurrency: usize,
    register: impl FnOnce(InboxBuilder<Db>) -> InboxBuilder<Db>,
) -> Inbox<Db> {
    let retry = RetryPolicy::default()
        .first_delay(Duration::from_millis(2))
        .max_delay(Duration::from_millis(10));
    let builder = Inbox::builder(pool.clone())
        .source("orders", broker.queue(queue))
        .concurrency(concurrency)
        .prefetch(20)
        .lease(Duration::from_secs(3))
        .report_interval(None) // Reports would add packets on a slow machine.
        .retry(retry);
    register(builder).build().await.unwrap()
}

/// Fills the pool, so that all of its connections belong to this runtime.
async fn warm_up<Db: TestDatabase>(pool: &Pool<Db>) {
    let mut all = Vec::new();
    for _ in 0..pool.options().get_max_connections() {
        all.push(pool.acquire().await.unwrap());
    }
}

/// Holds back one packet until the test has acted on it.
#[derive(Clone, Default)]
struct Tripwire(Arc<Mutex<Option<Armed>>>);

struct Armed {
    /// The number of packets to let through first.
    left: usize,
    told: mpsc::Sender<mpsc::Sender<()>>,
}

impl Tripwire {
    /// Lets `packets` packets through, in either direction, and holds the next. Dropping the received sender releases
    /// it.
    fn arm(&self, packets: usize) -> mpsc::Receiver<mpsc::Sender<()>> {
        let (told, tells) = mpsc::channel();
        *self.lock() = Some(Armed {
            left: packets,
            told,
        });
        tells
    }

    fn disarm(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Armed>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Listener for Tripwire {
    fn hear(&mut self, _: From, _: &[u8]) {
        let mut place = self.lock();
        let Some(armed) = place.as_mut() else {
            return;
        };
        if let Some(left) = armed.left.checked_sub(1) {
            armed.left = left;
            return;
        }
        let told = armed.told.clone();
        *place = None;
        drop(place);
        let (passes, until) = mpsc::channel();
        // Blocking is safe, because the other connections and the test have their own threads.
        if told.send(passes).is_ok() {
            let _ = until.recv();
        }
    }
}

/// A database behind a proxy.
pub(super) trait Wired: TestDatabase {
    /// The number of packets between drop points. It is odd, so that both directions are covered.
    const STEP: usize;

    /// Returns the server's address.
    fn server(sandbox: &Sandbox<Self>) -> SocketAddr;

    /// Returns a pool that connects through a proxy.
    fn through(sandbox: &Sandbox<Self>, proxy: SocketAddr, connections: u32) -> Pool<Self>;
}

impl Wired for Postgres {
    const STEP: usize = 1;

    fn server(sandbox: &Sandbox<Self>) -> SocketAddr {
        let direct: PgConnectOptions = sandbox.url.parse().unwrap();
        format!("{}:{}", direct.get_host(), direct.get_port())
            .parse()
            .unwrap()
    }

    fn through(sandbox: &Sandbox<Self>, proxy: SocketAddr, connections: u32) -> Pool<Self> {
        let direct: PgConnectOptions = sandbox.url.parse().unwrap();
        PgPoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(5))
            .connect_lazy_with(direct.port(proxy.port()))
    }
}

impl Wired for MySql {
    // MySQL sends each statement separately, which takes five times as many packets.
    const STEP: usize = 5;

    fn server(sandbox: &Sandbox<Self>) -> SocketAddr {
        let (_, place) = sandbox.url.rsplit_once('@').expect("no user in the url");
        let (server, _) = place.split_once('/').expect("no database in the url");
        server.parse().expect("no IP address and port in the url")
    }

    fn through(sandbox: &Sandbox<Self>, proxy: SocketAddr, connections: u32) -> Pool<Self> {
        let direct: MySqlConnectOptions = sandbox.url.parse().unwrap();
        MySqlPoolOptions::new()
            .max_connections(connections)
            .acquire_timeout(Duration::from_secs(5))
            .connect_lazy_with(direct.port(proxy.port()))
    }
}

/// The thing to drop when the packet arrives.
#[derive(Debug, Clone, Copy)]
enum Dropped {
    /// A runtime that runs only the inbox.
    Runtime,
    /// The `run_until` future. The runtime keeps running, and the workers stop in the background.
    RunUntil,
}

impl Dropped {
    /// Returns the number of packets between drop points.
    fn step<Db: Wired>(self) -> usize {
        let step = crate::sampling_step() * Db::STEP;
        match self {
            Self::Runtime => step,
            // Each drop takes longer, because the workers stop in the background.
            Self::RunUntil => 3 * step,
        }
    }
}

/// Drops an inbox at each drop point after `first` packets, while it processes `kinds`. Returns the packet count.
async fn at_each_packet<Db: Wired>(
    dropped: Dropped,
    first: usize,
    way: Way,
    kinds: &[&str],
    register: fn(InboxBuilder<Db>, Way) -> InboxBuilder<Db>,
) -> usize {
    let register = |builder| register(builder, way);
    let sandbox = Db::fresh(3).await;
    let tripwire = Tripwire::default();
    let tap = Tap::to(Db::server(&sandbox), {
        let tripwire = tripwire.clone();
        move || tripwire.clone()
    })
    .await;
    let pool = Db::through(&sandbox, tap.address(), 2);
    for packets in (first..).step_by(dropped.step::<Db>()) {
        let broker = MemoryBroker::new();
        let ids: Vec<String> = kinds
            .iter()
            .enumerate()
            .map(|(number, kind)| format!("{kind}-{way:?}-{packets}-{number}"))
            .collect();
        warm_up(&pool).await;
        let running = inbox(&pool, &broker, "orders", 1, &register).await;
        for id in &ids {
            broker.publish("orders", message(id));
            if id.starts_with("twice") {
                broker.publish("orders", message(id));
            }
        }
        let tells = tripwire.arm(packets);
        let is_done = match dropped {
            Dropped::Runtime => drop_runtime(running, broker.clone(), tells).await,
            Dropped::RunUntil => drop_run_until(running, &broker, tells).await,
        };
        tripwire.disarm();
        eventually("all connections are idle", || async {
            pool.num_idle() == usize::try_from(pool.size()).unwrap()
        })
        .await;
        Db::assert_clean(&pool).await;
        assert_consistent(&sandbox).await;

        // A new inbox on the same pool finishes the remaining work.
        if !is_done {
            let running = inbox(&pool, &broker, "orders", 1, &register).await;
            let running = Running::start(running);
            all_acked(&broker).await;
            // A message that fails while its source closes is parked.
            sandbox.until_count(0, "inbox_messages").await;
            running.stop().await;
        }
        assert_each_once(&sandbox, &ids).await;
        if is_done {
            return packets;
        }
    }
    unreachable!("the loop only ends by returning")
}

/// Runs an inbox in a new runtime, and drops that when the packet arrives. Returns `true` if the work finished first.
async fn drop_runtime<Db: TestDatabase>(
    inbox: Inbox<Db>,
    broker: MemoryBroker,
    tells: mpsc::Receiver<mpsc::Sender<()>>,
) -> bool {
    tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let running = runtime.spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        let ended = runtime.spawn(async move {
            broker.until_idle().await;
            drop(stop);
            running.await.unwrap();
        });
        let passes = first(&tells, || ended.is_finished());
        drop(runtime);
        // The packet is held until this point.
        passes.is_continue()
    })
    .await
    .unwrap()
}

/// Runs an inbox, and drops its `run_until` when the packet arrives. Returns `true` if the work finished first.
async fn drop_run_until<Db: TestDatabase>(
    inbox: Inbox<Db>,
    broker: &MemoryBroker,
    tells: mpsc::Receiver<mpsc::Sender<()>>,
) -> bool {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn(inbox.run_until(async {
        let _ = stopped.await;
    }));
    let abort = running.abort_handle();
    let ended = tokio::spawn({
        let broker = broker.clone();
        async move {
            broker.until_idle().await;
            drop(stop);
            running.await.is_ok()
        }
    });
    let is_done = tokio::task::spawn_blocking({
        let ended = ended.abort_handle();
        move || {
            let passes = first(&tells, || ended.is_finished());
            abort.abort();
            // The workers must notice the drop before they receive the packet.
            std::thread::sleep(Duration::from_millis(2));
            passes.is_continue()
        }
    })
    .await
    .unwrap();
    ended.abort();
    eventually("the workers gone", || async {
        broker.queue_state("orders").outstanding == 0
    })
    .await;
    is_done
}

/// Waits until the packet arrives or the work is finished.
fn first(
    tells: &mpsc::Receiver<mpsc::Sender<()>>,
    is_done: impl Fn() -> bool,
) -> ControlFlow<mpsc::Sender<()>> {
    loop {
        match tells.recv_timeout(Duration::from_millis(5)) {
            Ok(passes) => return ControlFlow::Break(passes),
            Err(_) if is_done() => return ControlFlow::Continue(()),
            Err(_) => {}
        }
    }
}

/// Covers every kind of message in every dispatch mode.
async fn at_each_packet_in_each_way<Db: Wired>(
    dropped: Dropped,
    register: fn(InboxBuilder<Db>, Way) -> InboxBuilder<Db>,
) {
    // The eight runs have many packets in common, so each starts at another offset.
    let offset = |run| run * dropped.step::<Db>() / 8;
    let mut all = Vec::new();
    for kinds in [&["m"][..], &["twice"], &["retry"], &["dead"], &["broken"]] {
        let first = offset(all.len());
        all.push(at_each_packet(dropped, first, Way::Alone, kinds, register).await);
    }
    for way in [Way::Alone, Way::Shared, Way::Batches] {
        // Covers claims that are sent with the previous commit, including duplicates.
        let several = &["m", "twice", "m", "broken", "m"];
        let first = offset(all.len());
        all.push(at_each_packet(dropped, first, way, several, register).await);
    }
    println!("packet counts for {dropped:?}: {all:?}");
    assert!(all.iter().all(|packets| *packets >= 15), "{all:?}");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 6)]
    async fn a_runtime_dropped_at_any_packet_to_or_from_postgres_leaves_nothing_behind() {
        at_each_packet_in_each_way(Dropped::Runtime, postgres::register).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 6)]
    async fn run_until_dropped_at_any_packet_to_or_from_postgres_leaves_nothing_behind() {
        at_each_packet_in_each_way(Dropped::RunUntil, postgres::register).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 6)]
    async fn a_runtime_dropped_at_any_packet_to_or_from_mysql_leaves_nothing_behind() {
        at_each_packet_in_each_way(Dropped::Runtime, mysql::register).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 6)]
    async fn run_until_dropped_at_any_packet_to_or_from_mysql_leaves_nothing_behind() {
        at_each_packet_in_each_way(Dropped::RunUntil, mysql::register).await;
    }
}
