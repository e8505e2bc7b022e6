//! Receive, store, process: stored handlers beside the loop written by hand and beside job queues.

use inbox_runtime::Inbox;

use super::handlers::{self, MORE_CONNECTIONS, PREFETCH_PER_WORKER};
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
From the first message received until the last effect is committed; storing and processing overlap. The loop by hand \
stores nothing. The framework has its defaults unless a setting is named; with them ordered messages share transactions.

The job queues (apalis-postgres 1.0.0, graphile_worker 0.14.1, sqlxmq 0.6.0; see `tests/bench/queues`) run as many \
handlers at once and are tuned: they fetch 100 at once, and their pools have connections to spare and do not ping before \
use. Fed one by one, as a plain consumer does it, as many tasks add one job with each statement, by the call for a single job (apalis has none). Fed in bulk, one task adds \
100 (sqlxmq: through its SQL function); gathering them from a broker is left to the user. No job has a key against \
duplicates. apalis and graphile_worker complete jobs in batches, after the handler's commit, and \
the last completions are not waited for. So as they are, all three repeat the effect of a message that is delivered \
twice, and these two also after a crash. With a claim, the handler is the loop by hand, and the promise that of the \
framework.";

#[derive(Debug, Clone, Copy)]
enum Variant {
    ByHand,
    Queue(&'static str, Usage),
    Stored,
    Flushing,
    Shared,
    InOrder,
    Batches,
}

#[rustfmt::skip]
const VARIANTS: [(Variant, &str); 15] = [
    (Variant::ByHand, "by hand, pool"),
    (Variant::Queue("apalis-postgres", Usage::OneByOne), "apalis-postgres, fed one by one"),
    (Variant::Queue("graphile_worker", Usage::OneByOne), "graphile_worker, fed one by one"),
    (Variant::Queue("sqlxmq", Usage::OneByOne), "sqlxmq, fed one by one"),
    (Variant::Queue("apalis-postgres", Usage::InBulk), "apalis-postgres, fed in bulk"),
    (Variant::Queue("graphile_worker", Usage::InBulk), "graphile_worker, fed in bulk"),
    (Variant::Queue("sqlxmq", Usage::InBulk), "sqlxmq, fed in bulk"),
    (Variant::Queue("apalis-postgres", Usage::Claiming), "apalis-postgres, fed in bulk, with a claim"),
    (Variant::Queue("graphile_worker", Usage::Claiming), "graphile_worker, fed in bulk, with a claim"),
    (Variant::Queue("sqlxmq", Usage::Claiming), "sqlxmq, fed in bulk, with a claim"),
    (Variant::Stored, "framework, stored, one message per transaction"),
    (Variant::Flushing, "framework, stored, one message per transaction, `ack_after_flush()`"),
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
            Self::Stored => builder
                .register(handlers::charge::handler())
                .messages_per_transaction(1)
                .prefetch(PREFETCH_PER_WORKER * setting.concurrency),
            Self::Flushing => builder
                .register(handlers::charge::handler())
                .ack_after_flush(),
            Self::Shared => builder
                .register(handlers::charge::handler())
                .messages_per_transaction(8)
                .prefetch(PREFETCH_PER_WORKER * setting.concurrency),
            Self::InOrder => builder.register(handlers::charge_in_order::handler()),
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
        // The base has the pool that it has in every other table.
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
