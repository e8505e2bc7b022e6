//! With the default settings, one slow consumer leaves a worker for every other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _, eventually, unique,
};
use inbox_runtime::__internal::{Handler, HandlerFuture, HandlerSpec, Hooks, Mode};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{
    Envelope, Inbox, InboxBuilder, MessageId, SourceConfig, State, Steps, Tx, inbox_handler,
};
use sqlx::Postgres;
use tokio::sync::{RwLock, RwLockWriteGuard};

use crate::fleet::{HOUR, several_polls};

/// Each consumer has a handler for each of these.
const TYPES: [&[&str]; 2] = [&["Even"], &["Odd"]];

/// More than a consumer has workers, including those for calls.
const BACKLOG: usize = 20;

const REPORTS: Consumer = Consumer::new("reports", Kind::Stored);
const WEBHOOKS: Consumer = Consumer::new("webhooks", Kind::Stored);
const BILLING: Consumer = Consumer::new("billing", Kind::Inline);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Inline,
    Local,
    Stored,
}

/// A consumer, and the source of the same name that only it reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Consumer {
    name: &'static str,
    kind: Kind,
    has_steps: bool,
}

impl Consumer {
    const fn new(name: &'static str, kind: Kind) -> Self {
        Self {
            name,
            kind,
            has_steps: false,
        }
    }
}

/// A message waits for the dependency in the place that its id starts with: `step` or `transaction`.
#[derive(Default)]
struct Dependency {
    is_slow: RwLock<()>,
    waiting: AtomicUsize,
}

impl Dependency {
    async fn call(&self, place: &str, id: &MessageId) {
        if id.as_str().starts_with(place) {
            self.waiting.fetch_add(1, SeqCst);
            drop(self.is_slow.read().await);
            self.waiting.fetch_sub(1, SeqCst);
        }
    }
}

#[inbox_handler(consumer = "any")]
async fn book(
    amount: i64,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(dependency): State<Arc<Dependency>>,
) -> sqlx::Result<()> {
    dependency.call("transaction", &id).await;
    // This account has no row, so the messages share no lock.
    let account = "guest".to_owned();
    let order = OrderPlaced { account, amount };
    Postgres::bill(tx, &order, id.as_str()).await
}

#[inbox_handler(consumer = "any")]
async fn call_and_book(
    amount: i64,
    steps: Steps<Postgres>,
    id: MessageId,
    State(dependency): State<Arc<Dependency>>,
) -> sqlx::Result<()> {
    let calling = async |_| {
        dependency.call("step", &id).await;
        Ok::<_, sqlx::Error>(())
    };
    steps.run("call", calling).await?;
    let mut tx = steps.begin().await;
    book(amount, &mut tx, id, State(dependency)).await
}

/// A handler with options that are chosen at run time.
struct WithSpec<H>(H, HandlerSpec);

impl<H: Handler> Handler for WithSpec<H> {
    type Db = H::Db;

    fn spec(&self) -> HandlerSpec {
        self.1
    }

    fn requirements(&self, requirements: &mut Requirements) {
        self.0.requirements(requirements);
    }

    fn hooks(&self) -> Hooks<H::Db> {
        self.0.hooks()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<H::Db>) -> HandlerFuture<'a> {
        self.0.call(batch, tx)
    }

    fn call_with_steps(
        &self,
        batch: &[Incoming<'_>],
        steps: Steps<H::Db>,
    ) -> HandlerFuture<'static> {
        self.0.call_with_steps(batch, steps)
    }
}

struct Service {
    sandbox: Sandbox<Postgres>,
    dependency: Arc<Dependency>,
    running: Running,
    published: AtomicUsize,
}

impl Service {
    async fn start(consumers: &[Consumer]) -> Self {
        Self::start_with(consumers, |builder| builder).await
    }

    async fn start_with(
        consumers: &[Consumer],
        configure: fn(InboxBuilder<Postgres>) -> InboxBuilder<Postgres>,
    ) -> Self {
        let (sandbox, dependency) = (Postgres::fresh(2).await, Arc::default());
        // Ten is sqlx's default.
        let mut builder = Inbox::builder(sandbox.lazy_pool(10))
            .fast_polls()
            .state(Arc::<Dependency>::clone(&dependency));
        for consumer in consumers {
            let source = match consumer.kind {
                Kind::Local => SourceConfig::local(),
                _ => SourceConfig::new(sandbox.broker.queue(consumer.name)),
            };
            builder = builder.source(consumer.name, source);
            for types in TYPES {
                let handler = match consumer.has_steps {
                    true => call_and_book::handler(),
                    false => book::handler(),
                };
                let mut spec = HandlerSpec::new(consumer.name, types[0])
                    .from(vec![consumer.name].leak())
                    .on(types)
                    .timeout(HOUR);
                spec.has_steps = consumer.has_steps;
                if consumer.kind == Kind::Stored {
                    spec = spec.mode(Mode::Stored);
                }
                builder = builder.register(WithSpec(handler, spec));
            }
        }
        Self {
            running: configure(builder).start().await,
            sandbox,
            dependency,
            published: AtomicUsize::new(0),
        }
    }

    /// Publishes a message whose id starts with `prefix`, and returns the id.
    async fn publish(&self, consumer: Consumer, prefix: &str) -> String {
        let (id, number) = (unique(prefix), self.published.fetch_add(1, SeqCst));
        let message_type = TYPES[number % TYPES.len()][0];
        if consumer.kind == Kind::Local {
            let mut tx = self.sandbox.pool.begin().await.unwrap();
            let message = tx.publish(consumer.name, &1).id(&*id).local();
            message.message_type(message_type).await.unwrap();
            tx.commit().await.unwrap();
        } else {
            let message = Envelope::new("1").id(&*id).message_type(message_type);
            self.sandbox.broker.publish(consumer.name, message);
        }
        id
    }

    /// Gives each of the `consumers` a backlog, and lets it take all the workers that it can get.
    async fn slow_down(&self, consumers: &[Consumer], place: &str) -> RwLockWriteGuard<'_, ()> {
        let slowness = self.dependency.is_slow.write().await;
        for consumer in consumers {
            for _ in 0..BACKLOG {
                self.publish(*consumer, place).await;
            }
        }
        eventually("a slow message runs", || async { self.waiting() > 0 }).await;
        several_polls().await;
        slowness
    }

    fn waiting(&self) -> usize {
        self.dependency.waiting.load(SeqCst)
    }

    async fn until_waiting(&self, messages: usize) {
        let what = format!("{messages} slow messages run");
        eventually(&what, || async { self.waiting() == messages }).await;
    }

    async fn assert_served(&self, consumer: Consumer) {
        let id = self.publish(consumer, "quick").await;
        let what = format!("{consumer:?} gets a worker");
        eventually(&what, || async { self.sandbox.ledger_rows(&id).await == 1 }).await;
    }

    async fn until_all_are_booked(&self) {
        let published = self.published.load(SeqCst);
        self.sandbox.until_count(published as i64, "ledger").await;
    }

    async fn stop(self) {
        self.until_all_are_booked().await;
        self.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_stored_consumer_leaves_a_worker_for_stored_and_for_inline_ones() {
    let service = Service::start(&[REPORTS, WEBHOOKS, BILLING]).await;
    let slowness = service.slow_down(&[REPORTS], "transaction").await;
    service.assert_served(WEBHOOKS).await;
    service.assert_served(BILLING).await;
    service.until_waiting(2).await;
    drop(slowness);
    service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_slow_stored_consumers_leave_a_worker_for_inline_ones() {
    let service = Service::start(&[REPORTS, WEBHOOKS, BILLING]).await;
    let slowness = service.slow_down(&[REPORTS, WEBHOOKS], "transaction").await;
    service.until_waiting(3).await;
    service.assert_served(BILLING).await;
    drop(slowness);
    service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_consumer_gets_all_workers_but_one_if_that_is_enough_or_explicit() {
    for service in [
        Service::start(&[REPORTS, WEBHOOKS]).await,
        Service::start(&[REPORTS, BILLING]).await,
        Service::start_with(&[REPORTS, WEBHOOKS, BILLING], |builder| {
            builder.consumer_concurrency(REPORTS.name, 3)
        })
        .await,
    ] {
        let slowness = service.slow_down(&[REPORTS], "transaction").await;
        service.until_waiting(3).await;
        drop(slowness);
        service.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transactions_after_steps_share_the_limit_of_their_consumer() {
    let shipping = Consumer {
        has_steps: true,
        ..Consumer::new("shipping", Kind::Inline)
    };
    let service = Service::start(&[shipping, BILLING]).await;
    let slowness = service.slow_down(&[shipping], "transaction").await;
    service.until_waiting(3).await;
    service.assert_served(BILLING).await;
    drop(slowness);
    service.stop().await;
}

mod slow {
    use super::*;

    const MIXES: u64 = 16;

    fn mix(seed: u64) -> Vec<Consumer> {
        let mut random = fastrand::Rng::with_seed(seed);
        let names = &["a", "b", "c", "d", "e"][..random.usize(2..=5)];
        // Stored consumers have the most limits, so half of all are stored.
        let kinds = [Kind::Inline, Kind::Local, Kind::Stored, Kind::Stored];
        Vec::from_iter(names.iter().map(|name| Consumer {
            name,
            kind: kinds[random.usize(..kinds.len())],
            has_steps: random.u8(..3) == 0,
        }))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn whichever_consumer_is_slow_each_other_one_runs_meanwhile() {
        for consumers in (0..MIXES).map(mix) {
            let service = Service::start(&consumers).await;
            for slow in &consumers {
                for place in ["transaction"]
                    .into_iter()
                    .chain(slow.has_steps.then_some("step"))
                {
                    println!("`{}` is slow in its {place}: {consumers:?}", slow.name);
                    let slowness = service.slow_down(&[*slow], place).await;
                    for other in consumers.iter().filter(|other| *other != slow) {
                        service.assert_served(*other).await;
                    }
                    drop(slowness);
                    service.until_all_are_booked().await;
                }
            }
            service.stop().await;
        }
    }
}
