//! The variants that use the framework.

use std::num::NonZeroUsize;
use std::sync::Arc;

use inbox_runtime::adapter::{Disposition, Source};
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::{Batch, HandlerError, Inbox, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};
use tokio::sync::oneshot;

use crate::Result;
use crate::preloaded::Preloaded;
use crate::stopwatch::{Pid, Stopwatch, Taken};
use crate::variant::Setting;
use crate::workload::{OrderPlaced, Work, book, book_together};

const QUEUE: &str = "orders";

/// The number of messages in a shared transaction.
pub(crate) const SHARED: usize = 16;

#[inbox_handler(consumer = "bench")]
pub(crate) async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> std::result::Result<(), HandlerError> {
    book!(order, id.as_str(), tx);
    Ok(())
}

/// Orders messages by account, which is the row that they change.
#[inbox_handler(
    consumer = "bench",
    order_by = "payload:/account",
    messages_per_transaction = 16
)]
async fn charge_in_order(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> std::result::Result<(), HandlerError> {
    charge(order, tx, id).await
}

/// Processes a batch with set-based statements.
#[inbox_handler(consumer = "bench", batch(max = 100))]
pub(crate) async fn post(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
) -> std::result::Result<(), sqlx::Error> {
    let orders: Vec<(&str, &OrderPlaced)> = orders
        .iter()
        .map(|order| (order.id().as_str(), &**order))
        .collect();
    book_together(&orders, tx).await
}

/// An inbox with the ordinary handler.
pub(crate) fn inbox(
    pool: &PgPool,
    source: impl Source,
    concurrency: usize,
    messages_per_transaction: usize,
) -> InboxBuilder<Postgres> {
    Inbox::builder(pool.clone())
        .source(QUEUE, source)
        .register(charge::handler().messages_per_transaction(messages_per_transaction))
        .concurrency(concurrency)
}

/// How the messages are processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Up to this many messages share a transaction, regardless of the rows that they change.
    Together(usize),
    /// Messages of one account go to one worker, and may share a transaction.
    InOrder,
    /// The handler takes batches.
    Batches,
}

/// Runs the framework on the cheapest possible source.
pub(crate) async fn preloaded(setting: &Setting, mode: Mode) -> Result<Taken> {
    let source = Preloaded::new(&setting.work);
    let acks = source.acks();
    let builder = match mode {
        Mode::Together(messages) => inbox(&setting.pool, source, setting.concurrency, messages),
        Mode::InOrder | Mode::Batches => {
            let builder = Inbox::builder(setting.pool.clone())
                .source(QUEUE, source)
                .concurrency(setting.concurrency);
            if mode == Mode::InOrder {
                builder.register(charge_in_order::handler())
            } else {
                builder.register(post::handler())
            }
        }
    };
    let inbox = builder.build().await?;
    run(inbox, &setting.work, Some(setting.server), acks.all()).await
}

/// Runs the framework on the in-memory broker, which logs every delivery.
pub(crate) async fn memory_broker(setting: &Setting) -> Result<Taken> {
    let broker = filled(&setting.work);
    let inbox = inbox(&setting.pool, broker.queue(QUEUE), setting.concurrency, 1)
        .build()
        .await?;
    let done = broker.until_idle();
    run(inbox, &setting.work, Some(setting.server), done).await
}

/// Runs the inbox until `done`, and measures it.
pub(crate) async fn run<Db: inbox_runtime::InboxDatabase>(
    inbox: Inbox<Db>,
    work: &Work,
    server: Option<Pid>,
    done: impl Future<Output = ()>,
) -> Result<Taken> {
    let (stop, stopped) = oneshot::channel::<()>();
    let stopwatch = Stopwatch::start(server)?;
    let running = tokio::spawn(inbox.run_until(async {
        let _ = stopped.await;
    }));
    done.await;
    let taken = stopwatch.stop(work.count())?;
    drop(stop);
    running.await?;
    Ok(taken)
}

fn filled(work: &Work) -> MemoryBroker {
    let broker = MemoryBroker::new();
    for message in work.messages() {
        broker.publish(QUEUE, message.clone());
    }
    broker
}

/// Measures a source alone: messages are received and acked one by one, with no inbox and no database.
pub(crate) async fn source_alone(memory_broker: bool, work: &Arc<Work>) -> Result<Taken> {
    let source: Box<dyn Source> = if memory_broker {
        Box::new(filled(work).queue(QUEUE))
    } else {
        Box::new(Preloaded::new(work))
    };
    let mut assignment = source.open(NonZeroUsize::MIN).await?;
    let stopwatch = Stopwatch::start(None)?;
    for _ in 0..work.count() {
        let delivery = assignment
            .deliveries
            .next()
            .await?
            .ok_or("the source ended")?;
        for answer in assignment
            .settle
            .settle(vec![(delivery.token, Disposition::Ack)])
            .await
        {
            answer?;
        }
    }
    stopwatch.stop(work.count())
}
