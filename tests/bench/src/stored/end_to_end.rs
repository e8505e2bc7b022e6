//! Compares stored handlers with the hand-written loop and with job queues, from receiving to committing.

use inbox_runtime::Inbox;

use super::handlers::{self, MORE_CONNECTIONS};
use super::queues::{self, Usage};
use crate::database::{Database, Path};
use crate::messages::{Place, in_time};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::Table;
use crate::stopwatch::Taken;
use crate::variant::Setting;
use crate::workload::Work;
use crate::{Result, by_hand, framework};

pub(crate) const ABOUT: &str = "\
Measures the time from receiving the first message to committing the last effect. Storing and processing
overlap. The hand-written loop stores nothing. The framework uses its defaults unless a setting is named. The
ordered handler also shares transactions.

The job queues are apalis-postgres 1.0.0, graphile_worker 0.14.1 and sqlxmq 0.6.0 (see `tests/bench/queues`).
They run the same number of concurrent handlers as the framework, and they are tuned: they fetch 100 jobs at a
time, and their pools have spare connections and do not ping them before use.

- **Enqueued one by one:** as in a plain consumer, each statement adds one job. There is one enqueuing task per
  handler.
- **Enqueued in bulk:** one task adds 100 jobs per statement (for sqlxmq, through its SQL function). An
  application would have to collect these batches from the broker itself.
- **With a claim:** the job's handler is the hand-written loop, which gives the same guarantee as the framework.

Jobs have no deduplication key, so without a claim all three queues repeat the effect of a message that is
delivered twice. apalis and graphile_worker can also repeat it after a crash, because they complete jobs in
batches after the handler commits. The benchmark does not wait for their last completions.";

#[derive(Debug, Clone, Copy)]
enum Variant {
    ByHand,
    Queue(&'static str, Usage),
    Stored,
    Shared,
    InOrder,
    Batches,
}

#[rustfmt::skip]
const VARIANTS: [(Variant, &str); 14] = [
    (Variant::ByHand, "by hand, pool"),
    (Variant::Queue("apalis-postgres", Usage::OneByOne), "apalis-postgres, enqueued one by one"),
    (Variant::Queue("graphile_worker", Usage::OneByOne), "graphile_worker, enqueued one by one"),
    (Variant::Queue("sqlxmq", Usage::OneByOne), "sqlxmq, enqueued one by one"),
    (Variant::Queue("apalis-postgres", Usage::InBulk), "apalis-postgres, enqueued in bulk"),
    (Variant::Queue("graphile_worker", Usage::InBulk), "graphile_worker, enqueued in bulk"),
    (Variant::Queue("sqlxmq", Usage::InBulk), "sqlxmq, enqueued in bulk"),
    (Variant::Queue("apalis-postgres", Usage::Claiming), "apalis-postgres, enqueued in bulk, with a claim"),
    (Variant::Queue("graphile_worker", Usage::Claiming), "graphile_worker, enqueued in bulk, with a claim"),
    (Variant::Queue("sqlxmq", Usage::Claiming), "sqlxmq, enqueued in bulk, with a claim"),
    (Variant::Stored, "framework, stored, defaults"),
    (Variant::Shared, "framework, stored, `messages_per_transaction(8)`"),
    (Variant::InOrder, "framework, stored, ordered by account"),
    (Variant::Batches, "framework, stored, batch handler, 100"),
];

impl Variant {
    async fn run(self, setting: &Setting) -> Result<Taken> {
        let builder = Inbox::builder(setting.pool.clone())
            .source("orders", Preloaded::new(&setting.work))
            .concurrency(setting.concurrency);
        let builder = match self {
            Self::ByHand => return by_hand::pooled(setting).await,
            Self::Queue(name, usage) => return queues::run(setting, name, usage).await,
            Self::Stored => builder.register(handlers::charge::handler()),
            Self::Shared => {
                builder.register(handlers::charge::handler().messages_per_transaction(8))
            }
            Self::InOrder => builder.register(
                handlers::charge_in_order::handler().messages_per_transaction(framework::SHARED),
            ),
            Self::Batches => builder.register(handlers::post::handler()),
        };
        let inbox = builder.build().await?;
        let done = handlers::processed(inbox.monitor(), setting.work.count());
        framework::run(inbox, &setting.work, Some(setting.server), done).await
    }
}

pub(crate) async fn table(database: &mut Database, options: &Options, path: Path) -> Result<Table> {
    let concurrency = options.main_concurrency();
    let place = Place { path, concurrency };
    let messages = place.calibrated(database, options.seconds).await?;
    let title = format!("Stored, {}, concurrency {concurrency}", path.name());
    Table::of(title, options.rounds, &VARIANTS, async |variant| {
        let (messages, claims) = match variant {
            Variant::Batches => (4 * messages, 4 * messages),
            Variant::Queue(_, Usage::OneByOne | Usage::InBulk) => (messages, 0),
            _ => (messages, messages),
        };
        // The baseline has the same pool as in the other tables.
        let more = match variant {
            Variant::ByHand => 1,
            _ => MORE_CONNECTIONS,
        };
        database.empty().await?;
        let setting = place.setting(database, &Work::of(messages)?, more).await?;
        let taken = in_time(variant.run(&setting)).await?;
        setting.pool.close().await;
        database.check_with_claims(messages, claims).await?;
        Ok(taken)
    })
    .await
}
