//! Measures one way of running a handler.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::brokers::webhooks::Webhook;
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
use crate::ledger::{self, LOOP_POOL, Ledger, connect};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::{Comparison, Side, on_each_path};
use crate::stopwatch::Stopwatch;
use crate::workload::{Headers, Work};

/// How messages reach the inbox.
#[derive(Clone, Copy)]
pub(super) enum Entry {
    Source,
    Process,
    Http(fn() -> Webhook),
}

type Configure<Db> = fn(InboxBuilder<Db>) -> InboxBuilder<Db>;

pub(super) struct Variant<Db: Ledger> {
    handler: fn() -> HandlerFn<Db>,
    configure: Configure<Db>,
    headers: Headers,
    entry: Entry,
    is_partitioned: bool,
    has_relay: bool,
}

impl<Db: Ledger> Variant<Db> {
    pub(super) fn of(handler: fn() -> HandlerFn<Db>) -> Self {
        Self {
            handler,
            configure: |builder| builder,
            headers: |message, _| message,
            entry: Entry::Source,
            is_partitioned: false,
            has_relay: false,
        }
    }

    pub(super) fn configure(self, configure: Configure<Db>) -> Self {
        Self { configure, ..self }
    }

    pub(super) fn headers(self, headers: Headers) -> Self {
        Self { headers, ..self }
    }

    pub(super) fn entry(self, entry: Entry) -> Self {
        Self { entry, ..self }
    }

    pub(super) fn partitioned(mut self) -> Self {
        self.is_partitioned = true;
        self
    }

    pub(super) fn relayed(mut self) -> Self {
        self.has_relay = true;
        self
    }

    /// Returns the cells of this variant's row. `server` returns `None` for a path that does not apply.
    pub(super) async fn measure(
        self,
        options: &Options,
        server: impl AsyncFn(Path) -> Result<Option<Server<Db>>>,
    ) -> Result<String> {
        let mut name = String::new();
        let compare = async |path| {
            let Some(server) = server(path).await? else {
                return Ok(None);
            };
            name.clone_from(&server.name);
            Box::pin(self.compare(options, &server)).await.map(Some)
        };
        let ratios = on_each_path(options, compare).await?;
        Ok(format!("{name} | {ratios}"))
    }

    async fn compare(&self, options: &Options, server: &Server<Db>) -> Result<Comparison> {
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
            Entry::Http(endpoint) => {
                let endpoint = endpoint();
                serving.spawn(axum::serve(listener, endpoint.router()).into_future());
                builder.source(
                    SOURCE,
                    SourceConfig::new(endpoint).redelivery_window(Duration::from_hours(24)),
                )
            }
        };
        let inbox = builder.build().await?;
        let (monitor, processor) = (inbox.monitor(), inbox.processor());

        let (mut by_hand, mut by_inbox) = (0, 0);
        let turn = async |side, messages: usize| {
            let work = Work::with_headers(messages, self.headers)?;
            if side == Side::ByHand {
                by_hand += messages;
                return ledger::run_loop(&loop_pool, work, server.process).await;
            }
            by_inbox += messages;
            let stopwatch = Stopwatch::start(server.process)?;
            match self.entry {
                Entry::Source => source.deliver(work).await,
                Entry::Process => {
                    work.share(Db::WORKERS, |work| process(processor.clone(), work))
                        .await?
                }
                Entry::Http(_) => {
                    until(|| monitor.health().is_ready()).await;
                    work.share(Db::WORKERS, |work| http::send(address, work))
                        .await?;
                }
            }
            until(|| self.finished(&monitor) >= by_inbox as u64).await;
            stopwatch.stop(messages)
        };
        // A busy relay waits up to 50 ms before it sends the last messages.
        let seconds = if self.has_relay {
            options.long_seconds()
        } else {
            options.seconds
        };
        let comparing = Comparison::of(options.rounds, seconds, turn);
        let comparison = framework::run(inbox, &loop_pool, comparing).await?;

        let messages = by_hand + by_inbox;
        let claims = if self.is_partitioned {
            by_hand
        } else {
            messages
        };
        ledger::check(&loop_pool, messages, claims).await?;
        Ok(comparison)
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

    /// Counts the messages that need no more work. An ack comes before a stored handler runs or the relay sends.
    fn finished(&self, monitor: &Monitor) -> u64 {
        if self.has_relay {
            monitor.relay().map_or(0, |relay| relay.sent)
        } else {
            monitor.total().processed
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
