//! Compares a relay that drains a backlog with a publisher that has its messages in memory.

use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::{Inbox, Publish as _};

use super::handlers::sent;
use crate::brokers::{Broker as _, RabbitMq};
use crate::database::{Database, Path};
use crate::messages::in_time;
use crate::options::Options;
use crate::results::Table;
use crate::stopwatch::{Stopwatch, Taken};
use crate::workload::{Work, read};
use crate::{Result, framework};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    Bare,
    WithoutKeys,
    ByAccount,
}

pub(crate) async fn table(database: &mut Database, options: &Options, path: Path) -> Result<Table> {
    let mut broker = RabbitMq::connect().await?;
    let messages = run(&mut broker, database, path, Variant::Bare, 5000)
        .await?
        .messages_in(2.0 * options.seconds);
    let variants = [
        (Variant::Bare, "bare publisher with confirms"),
        (Variant::WithoutKeys, "relay, without keys"),
        (Variant::ByAccount, "relay, in order for each of 1,000 keys"),
    ];
    Table::of(
        format!("A backlog, {}", path.name()),
        options.rounds,
        &variants,
        async |variant| in_time(run(&mut broker, database, path, variant, messages)).await,
    )
    .await
}

async fn run(
    broker: &mut RabbitMq,
    database: &mut Database,
    path: Path,
    variant: Variant,
    messages: usize,
) -> Result<Taken> {
    let ((publisher, queue), work) = (broker.publisher(path).await?, Work::of(messages)?);
    let taken = if variant == Variant::Bare {
        let stopwatch = Stopwatch::start(None)?;
        for confirm in publisher.publish_all(&queue, work.messages()).await {
            confirm?;
        }
        stopwatch.stop(messages)?
    } else {
        fill(database, &queue, &work, variant).await?;
        let pool = database.pool(path, 2).await?;
        let relay = Inbox::builder(pool.clone())
            .relay(publisher)
            .build()
            .await?;
        let done = sent(relay.monitor(), messages);
        let taken = framework::run(relay, &work, Some(database.server()), done).await?;
        pool.close().await;
        taken
    };
    broker.check_holds(messages).await?;
    Ok(taken)
}

async fn fill(database: &mut Database, queue: &str, work: &Work, variant: Variant) -> Result<()> {
    database.empty().await?;
    let pool = database.pool(Path::Direct, 1).await?;
    let mut tx = pool.begin().await?;
    for message in work.messages() {
        let (_, order) = read(message)?;
        match variant {
            Variant::ByAccount => {
                tx.publish(queue, &order)
                    .key(order.account.to_string())
                    .await?
            }
            _ => tx.publish(queue, &order).await?,
        };
    }
    tx.commit().await?;
    pool.close().await;
    database.checkpoint().await
}
