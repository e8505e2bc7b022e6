//! Faults that affect running processes: a schema change, a clock jump and network failures.
//!
//! Each fault lasts until its effect has been observed.

use std::future::ready;
use std::net::SocketAddr;
use std::time::Duration;

use inbox_guarantees::clock::{self, JUMP};
use inbox_guarantees::proxy::FaultProxy;
use inbox_guarantees::{Sandbox, eventually};
use inbox_runtime::admin::{Admin, Filter, OutboxState};
use inbox_runtime::schema::Tables;

use crate::broker::Broker;
use crate::consume::Config;
use crate::counts::Counts;
use crate::database::SoakDatabase;
use crate::operator::BY;
use crate::run::until;
use crate::tally::Tally;

/// The number of network failures. The time between them is shorter than a slow handler can take.
const FLAPS: u32 = 8;
const BETWEEN_FLAPS: Duration = Duration::from_millis(250);

/// The batches that count as progress while an expired claim waits. One run takes fewer than 100, so a purge that
/// keeps running without removing the claim still fails.
const MAX_PURGE_BATCHES: u64 = 500;

pub(crate) struct World<'a, Db: SoakDatabase> {
    sandbox: &'a Sandbox<Db>,
    counts: &'a Counts,
    /// One for each server.
    proxies: Vec<FaultProxy>,
}

impl<'a, Db: SoakDatabase> World<'a, Db> {
    /// Routes the connections in `config` through proxies that can cut them.
    pub(crate) async fn around(
        config: &mut Config,
        sandbox: &'a Sandbox<Db>,
        counts: &'a Counts,
    ) -> Self {
        let mut proxies = Vec::new();
        // Kafka's clients would bypass a proxy, because they connect to the address that the broker advertises.
        for broker in Broker::ALL.into_iter().filter(|it| *it != Broker::Kafka) {
            let mut url = broker.url();
            proxies.push(divert(&mut url).await);
            for queue in config.queues.iter_mut().filter(|it| it.broker == broker) {
                queue.url.clone_from(&url);
            }
        }
        if let Some(pooler) = &mut config.pooler {
            proxies.push(divert(&mut pooler.url).await);
        }
        if Db::SERVER.is_some() && config.pooler.as_ref().is_none_or(|it| !it.is_for_all) {
            proxies.push(divert(&mut config.database).await);
        }
        Self {
            sandbox,
            counts,
            proxies,
        }
    }

    /// Injects the faults. The caller must keep producing messages.
    pub(crate) async fn strike(&self) {
        // Wait until connections have prepared the statement that the schema change invalidates.
        let before = self.counts.now().tally.processed;
        self.until("messages are processed", |told| {
            told.processed >= before + 20
        })
        .await;
        tokio::join!(self.change_the_schema(), self.let_the_clock_jump());
        self.until("a handler sees the outage", |told| told.outage_calls > 0)
            .await;
        self.flap().await;
        self.end_delays_from_the_future().await;
    }

    /// Retries delayed messages, as an operator would after a clock jump. Connections that saw the wrong time are
    /// closed by now.
    async fn end_delays_from_the_future(&self) {
        if Db::SERVER.is_none() {
            return;
        }
        let admin = Admin::open(self.sandbox.pool.clone(), &Tables::default()).await;
        let (admin, all) = (
            admin.expect("the tables exist").as_operator(BY),
            Filter::new().all_consumers(),
        );
        let retried = admin.messages().retry_now(&all, drop).await;
        retried.expect("the delays can be ended");
        let outbox = admin.outbox();
        let waiting = outbox.list(OutboxState::Deferred, &all.limit(1000)).await;
        for entry in waiting.expect("the outbox can be listed").entries {
            // This fails for a message that is only waiting behind another one.
            let _ = outbox.retry(entry.id).await;
        }
    }

    async fn change_the_schema(&self) {
        Db::run(&self.sandbox.pool, Db::ADD_COLUMN).await;
        self.until("a handler reads the new column", |told| told.wider_rows > 0)
            .await;
    }

    async fn let_the_clock_jump(&self) {
        // SQLite's clock is the machine's.
        if Db::SERVER.is_none() {
            return;
        }
        let pool = &self.sandbox.pool;
        clock::set(pool, JUMP).await;
        self.until("a process warns about the clock", |told| {
            told.clock_warnings > 0
        })
        .await;
        let expired = format!(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) \
             VALUES ('expired', 'billing', {})",
            Db::in_seconds(-JUMP)
        );
        Db::run(pool, &expired).await;
        let batches = || self.counts.now().tally.purge_batches;
        let last = batches() + MAX_PURGE_BATCHES;
        let is_purged = || async { self.sandbox.claims("expired").await == 0 };
        assert!(
            until(|| batches().min(last), is_purged).await,
            "the purge removed no expired claim while the clock was ahead"
        );
        clock::set(pool, 0).await;
    }

    async fn flap(&self) {
        eventually("each server has a connection to cut", || {
            ready(self.proxies.iter().all(|proxy| proxy.connections() > 0))
        })
        .await;
        for _ in 0..FLAPS {
            for proxy in &self.proxies {
                self.counts.now().cuts += proxy.connections();
                proxy.cut();
            }
            tokio::time::sleep(BETWEEN_FLAPS).await;
        }
    }

    async fn until(&self, what: &str, is_told: impl Fn(Tally) -> bool) {
        eventually(what, || ready(is_told(self.counts.now().tally))).await;
    }
}

/// Replaces the server's address in `url` with that of a new proxy.
async fn divert(url: &mut String) -> FaultProxy {
    let server = url.split(['@', '/']).find_map(|part| part.parse().ok());
    let server: SocketAddr = server.expect("a URL without an address");
    let proxy = FaultProxy::to(server).await;
    *url = url.replace(&server.to_string(), &proxy.address().to_string());
    proxy
}
