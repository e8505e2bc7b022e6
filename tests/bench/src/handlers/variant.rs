//! Measures one way of running a handler.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::{Envelope, InboxBuilder, Outcome, Processor, SourceConfig};
use sqlx::Pool;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::http;
use super::server::Server;
use crate::Result;
use crate::database::Path;
use crate::framework::{self, POOL, SOURCE, until};
use crate::ledger::{self, Checkout, LOOP_POOL, Ledger, connect};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::{Comparison, Side, with_spread};
use crate::stopwatch::{Pid, Stopwatch, Taken};
use crate::workload::{ACCOUNTS, Headers, NOTE_BYTES, Work, is_failing, random_accounts, read};

/// Limits the payloads of one turn, which are all in memory.
const MAX_TURN_BYTES: usize = 500_000_000;

/// How messages reach the inbox.
#[derive(Clone, Copy)]
pub(crate) enum Entry {
    Source,
    Process,
    Http,
}

type Configure<Db> = fn(InboxBuilder<Db>) -> InboxBuilder<Db>;

pub(crate) struct Variant<Db: Ledger> {
    handler: fn() -> HandlerFn<Db>,
    configure: Configure<Db>,
    headers: Headers,
    note_bytes: usize,
    /// How many consumers each message passes through.
    consumers: usize,
    entry: Entry,
    checkout: Checkout,
    is_partitioned: bool,
    has_relay: bool,
    has_failing_keys: bool,
    is_rewound: bool,
}

impl<Db: Ledger> Variant<Db> {
    pub(crate) fn of(handler: fn() -> HandlerFn<Db>) -> Self {
        Self {
            handler,
            configure: |builder| builder,
            headers: |message, _| message,
            note_bytes: NOTE_BYTES,
            consumers: 1,
            entry: Entry::Source,
            checkout: Checkout::PerMessage,
            is_partitioned: false,
            has_relay: false,
            has_failing_keys: false,
            is_rewound: false,
        }
    }

    pub(crate) fn configure(self, configure: Configure<Db>) -> Self {
        Self { configure, ..self }
    }

    pub(crate) fn headers(self, headers: Headers) -> Self {
        Self { headers, ..self }
    }

    pub(crate) fn note_bytes(self, note_bytes: usize) -> Self {
        Self { note_bytes, ..self }
    }

    pub(crate) fn consumers(self, consumers: usize) -> Self {
        Self { consumers, ..self }
    }

    pub(crate) fn entry(self, entry: Entry) -> Self {
        Self { entry, ..self }
    }

    /// Sets how the hand-written loop, which this variant is compared with, holds its connections in a turn.
    pub(crate) fn checkout(self, checkout: Checkout) -> Self {
        Self { checkout, ..self }
    }

    pub(crate) fn partitioned(mut self) -> Self {
        self.is_partitioned = true;
        self
    }

    pub(crate) fn relayed(mut self) -> Self {
        self.has_relay = true;
        self
    }

    /// Declares that the handler fails for every account that [`is_failing`]. Those messages do not count.
    pub(crate) fn with_failing_keys(mut self) -> Self {
        self.has_failing_keys = true;
        self
    }

    /// Gives each side its messages twice, and measures only the second time.
    pub(crate) fn rewound(mut self) -> Self {
        self.is_rewound = true;
        self
    }

    /// Returns the cells of this variant's row. `server` returns `None` for a path that does not apply.
    pub(crate) async fn measure(
        self,
        options: &Options,
        server: impl AsyncFn(Path) -> Result<Option<Server<Db>>>,
    ) -> Result<String> {
        let compare = async |server: &Server<Db>| Box::pin(self.compare(options, server)).await;
        let cells = Server::compare(options, &server, compare).await?;
        // Only PostgreSQL has a setting that delays every commit.
        let mut slow = None;
        if Db::NAME == "PostgreSQL"
            && options.paths == Path::ALL
            && let Some(server) = server(Path::SlowCommit).await?
        {
            let comparison = compare(&server).await?;
            comparison.print_details(Path::SlowCommit.name());
            slow = comparison.speed();
        }
        Ok(format!("{cells} | {}", with_spread(slow)))
    }

    pub(crate) async fn compare(
        &self,
        options: &Options,
        server: &Server<Db>,
    ) -> Result<Comparison> {
        // A busy relay waits up to 50 ms before it sends the last messages.
        let seconds = if self.has_relay {
            options.long_seconds()
        } else {
            options.seconds
        };
        self.run(server, async |sides| {
            let turn = async |side, messages| sides.turn(side, messages).await;
            Comparison::of(options.rounds, seconds, turn).await
        })
        .await
    }

    /// Runs the inbox while `measure` sends messages to either side, and then checks their effects.
    pub(crate) async fn run<T>(
        &self,
        server: &Server<Db>,
        measure: impl AsyncFnOnce(&mut Sides<'_, Db>) -> Result<T>,
    ) -> Result<T> {
        let pool = connect::<Db>(server.options.clone(), POOL).await?;
        let loop_pool = connect::<Db>(server.options.clone(), LOOP_POOL).await?;
        let source = Preloaded::new();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let mut serving = JoinSet::new();
        let builder = self.builder(&pool);
        let builder = match self.entry {
            Entry::Source => builder.source(SOURCE, source.clone()),
            Entry::Process => builder,
            Entry::Http => {
                let endpoint = http::webhook();
                serving.spawn(axum::serve(listener, endpoint.router()).into_future());
                builder.source(
                    SOURCE,
                    SourceConfig::new(endpoint).redelivery_window(Duration::from_hours(24)),
                )
            }
        };
        let inbox = builder.build().await?;
        let mut sides = Sides {
            variant: self,
            server: server.process,
            loop_pool: &loop_pool,
            source,
            address,
            monitor: inbox.monitor(),
            processor: inbox.processor(),
            by_hand: 0,
            by_inbox: 0,
            failing: 0,
        };
        let measuring = Box::pin(async {
            if self.has_failing_keys {
                sides.park_failing_keys().await?;
            }
            measure(&mut sides).await
        });
        let measured =
            framework::run_with_retries(inbox, &loop_pool, self.has_failing_keys, measuring)
                .await?;

        let claims = if self.is_partitioned {
            sides.by_hand
        } else {
            sides.by_hand + sides.by_inbox * self.consumers
        };
        ledger::check(&loop_pool, sides.by_hand + sides.by_inbox, claims).await?;
        if self.has_failing_keys {
            ledger::check_failing(&loop_pool, sides.failing).await?;
        }
        Ok(measured)
    }

    fn builder(&self, pool: &Pool<Db>) -> InboxBuilder<Db> {
        let mut builder = framework::builder(pool).register((self.handler)());
        if self.is_partitioned {
            builder = builder.retention(Retention::default().partitioned(Partitions::Daily));
        }
        if self.has_relay {
            builder = builder.relay(Discard);
        }
        (self.configure)(builder)
    }
}

/// A running inbox and the hand-written loop, with the number of messages that each was given.
pub(crate) struct Sides<'a, Db: Ledger> {
    variant: &'a Variant<Db>,
    server: Option<Pid>,
    loop_pool: &'a Pool<Db>,
    source: Preloaded,
    address: SocketAddr,
    monitor: Monitor,
    processor: Processor<Db>,
    by_hand: usize,
    by_inbox: usize,
    /// The inbox's messages that must not succeed. `by_inbox` excludes them.
    failing: usize,
}

impl<Db: Ledger> Sides<'_, Db> {
    /// Measures how one side processes a backlog.
    pub(crate) async fn turn(&mut self, side: Side, messages: usize) -> Result<Taken> {
        let messages = messages.min(MAX_TURN_BYTES / self.variant.note_bytes);
        let work = self.work_for(side, messages)?;
        if self.variant.is_rewound {
            self.work_off(side, work.rewound(), messages).await?;
        }
        self.work_off(side, work, messages).await
    }

    async fn work_off(&self, side: Side, work: Arc<Work>, messages: usize) -> Result<Taken> {
        if side == Side::ByHand {
            let checkout = self.variant.checkout;
            return ledger::run_loop(self.loop_pool, checkout, work, self.server).await;
        }
        let stopwatch = Stopwatch::start(self.server)?;
        self.deliver(work).await?;
        until(self.finish_condition()).await;
        stopwatch.stop(messages)
    }

    /// Measures how long one side takes for a single message.
    pub(crate) async fn latency(&mut self, side: Side) -> Result<Duration> {
        let work = self.work_for(side, 1)?;
        let started = Instant::now();
        if side == Side::ByHand {
            let (id, order) = read(&work.messages()[0])?;
            Db::by_hand(self.loop_pool, id, &order).await?;
            return Ok(started.elapsed());
        }
        self.deliver(work).await?;
        Ok(framework::instant_when(self.finish_condition()).await? - started)
    }

    /// Creates this many messages that succeed. The inbox also gets those of the failing keys, in between.
    fn work_for(&mut self, side: Side, messages: usize) -> Result<Arc<Work>> {
        match side {
            Side::ByHand => self.by_hand += messages,
            Side::Contender => self.by_inbox += messages,
        }
        let (mut accounts, mut healthy) = (Vec::new(), 0);
        for account in random_accounts() {
            if healthy == messages {
                break;
            } else if !(self.variant.has_failing_keys && is_failing(account)) {
                healthy += 1;
                accounts.push(account);
            } else if side == Side::Contender {
                self.failing += 1;
                accounts.push(account);
            }
        }
        Work::for_accounts(accounts, self.variant.note_bytes, self.variant.headers)
    }

    /// Delivers the first message of each failing key. Its first retries may wait in memory, which would add seconds to
    /// a turn, because a turn waits for every ack.
    async fn park_failing_keys(&mut self) -> Result<()> {
        let accounts = (0..ACCOUNTS).filter(|&account| is_failing(account));
        let work = Work::for_accounts(accounts, self.variant.note_bytes, self.variant.headers)?;
        self.failing += work.count();
        self.deliver(work).await
    }

    /// Gives the messages to the inbox, and waits for their acks.
    async fn deliver(&self, work: Arc<Work>) -> Result<()> {
        match self.variant.entry {
            Entry::Source => {
                self.source.deliver(work).await;
                Ok(())
            }
            Entry::Process => {
                work.share(Db::WORKERS, |work| process(self.processor.clone(), work))
                    .await
            }
            Entry::Http => {
                until(|| self.monitor.health().is_ready()).await;
                work.share(Db::WORKERS, |work| http::send(self.address, work))
                    .await
            }
        }
    }

    /// Returns a check that no message needs more work. An ack comes before a stored handler runs or the relay sends.
    fn finish_condition(&self) -> impl Fn() -> bool + Send + use<Db> {
        let (monitor, has_relay) = (self.monitor.clone(), self.variant.has_relay);
        let expected = (self.by_inbox * self.variant.consumers) as u64;
        move || {
            if has_relay {
                monitor.relay().is_some_and(|relay| relay.sent >= expected)
            } else {
                monitor.total().processed >= expected
            }
        }
    }
}

async fn process<Db: Ledger>(processor: Processor<Db>, work: Arc<Work>) -> Result<()> {
    while let Some(message) = work.take() {
        let outcome = processor.process(message.clone()).await?;
        if outcome != Outcome::Processed {
            return Err(format!("`process` returned {outcome:?}").into());
        }
    }
    Ok(())
}

/// Confirms every message immediately, so that no broker competes with the database for the cores.
struct Discard;

#[async_trait]
impl Publisher for Discard {
    async fn publish(
        &self,
        _destination: &str,
        _envelope: &Envelope,
    ) -> std::result::Result<(), PublishError> {
        Ok(())
    }
}
