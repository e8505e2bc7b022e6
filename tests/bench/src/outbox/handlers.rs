//! Compares handlers that publish one message each with a hand-written insert and polling publisher.

use std::time::Duration;

use inbox_runtime::brokers::Publisher;
use inbox_runtime::{Envelope, HandlerError, Inbox, MessageId, Monitor, State, Tx, inbox_handler};
use sqlx::{Executor as _, PgPool, Postgres};

use crate::brokers::{Broker as _, RabbitMq};
use crate::database::{Database, Path};
use crate::messages::{Place, in_time};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::Table;
use crate::stopwatch::{Stopwatch, Taken};
use crate::variant::Setting;
use crate::workload::{OrderPlaced, Work, book, read};
use crate::{Result, by_hand, framework};

const BY_HAND: &str = "DROP TABLE IF EXISTS outbox; \
    CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \
        message_id uuid NOT NULL DEFAULT gen_random_uuid(), key text, payload bytea NOT NULL, \
        created_at timestamptz NOT NULL DEFAULT now(), sent_at timestamptz); \
    CREATE INDEX ON outbox (id) WHERE sent_at IS NULL";

const ROWS: usize = 100;
const POLL: Duration = Duration::from_millis(50);

#[inbox_handler(consumer = "bench")]
pub(super) async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(queue): State<String>,
) -> std::result::Result<(), HandlerError> {
    book!(order, id.as_str(), tx);
    tx.publish(queue, &order)
        .key(order.account.to_string())
        .await?;
    Ok(())
}

/// Waits until the relay has received the given number of confirms.
pub(super) async fn sent(monitor: Monitor, messages: usize) {
    while monitor
        .relay()
        .is_none_or(|relay| relay.sent < messages as u64)
    {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn with_framework(
    setting: &Setting,
    publisher: impl Publisher + 'static,
    queue: String,
) -> Result<Taken> {
    let inbox = Inbox::builder(setting.pool.clone())
        .source("orders", Preloaded::new(&setting.work))
        .register(charge::handler())
        .state(queue)
        .concurrency(setting.concurrency)
        .relay(publisher)
        .build()
        .await?;
    let done = sent(inbox.monitor(), setting.work.count());
    framework::run(inbox, &setting.work, Some(setting.server), done).await
}

async fn without(
    setting: &Setting,
    publisher: impl Publisher + 'static,
    queue: String,
) -> Result<Taken> {
    setting.pool.execute(sqlx::raw_sql(BY_HAND)).await?;
    let (pool, messages) = (setting.pool.clone(), setting.work.count());
    let stopwatch = Stopwatch::start(Some(setting.server))?;
    let polling = tokio::spawn(async move { poll(&pool, &publisher, &queue, messages).await });
    let handling = by_hand::workers(setting, |pool, work| async move {
        while let Some(message) = work.take() {
            let (id, order) = read(message)?;
            let mut tx = pool.begin().await?;
            if by_hand::claim(&mut tx, id).await? {
                book!(order, id, tx);
                sqlx::query("INSERT INTO outbox (key, payload) VALUES ($1, $2)")
                    .bind(order.account.to_string())
                    .bind(serde_json::to_vec(&order)?)
                    .execute(&mut *tx)
                    .await?;
            }
            tx.commit().await?;
        }
        Ok(())
    });
    handling.await?;
    polling.await??;
    stopwatch.stop(messages)
}

async fn poll(
    pool: &PgPool,
    publisher: &impl Publisher,
    queue: &str,
    mut left: usize,
) -> Result<()> {
    loop {
        let mut tx = pool.begin().await?;
        let rows: Vec<(i64, String, String, Vec<u8>)> = sqlx::query_as(
            "SELECT id, message_id::text, key, payload FROM outbox WHERE sent_at IS NULL \
             ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED",
        )
        .bind(i64::try_from(ROWS)?)
        .fetch_all(&mut *tx)
        .await?;
        let (ids, envelopes): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .map(|(id, message_id, key, payload)| {
                (id, Envelope::new(payload).id(message_id).key(key))
            })
            .unzip();
        for confirm in publisher.publish_all(queue, &envelopes).await {
            confirm?;
        }
        sqlx::query("UPDATE outbox SET sent_at = now() WHERE id = ANY ($1)")
            .bind(&ids)
            .execute(&mut *tx)
            .await?;
        tx.commit().await?;
        left -= ids.len();
        if left == 0 {
            return Ok(());
        }
        if ids.len() < ROWS {
            tokio::time::sleep(POLL).await;
        }
    }
}

pub(crate) async fn table(database: &mut Database, options: &Options, path: Path) -> Result<Table> {
    let concurrency = options.main_concurrency();
    let (place, mut broker) = (Place { path, concurrency }, RabbitMq::connect().await?);
    let messages = place.calibrated(database, options.seconds).await?;
    let title = format!(
        "Handlers that publish, {}, concurrency {concurrency}",
        path.name()
    );
    let variants = [
        (false, "by hand, an insert and a polling publisher"),
        (true, "framework"),
    ];
    Table::of(title, options.rounds, &variants, async |is_framework| {
        database.empty().await?;
        let (publisher, queue) = broker.publisher(path).await?;
        let setting = place.setting(database, &Work::of(messages)?, 2).await?;
        let taken = match is_framework {
            true => in_time(with_framework(&setting, publisher, queue)).await?,
            false => in_time(without(&setting, publisher, queue)).await?,
        };
        setting.pool.close().await;
        database.check(messages).await?;
        broker.check_holds(messages).await?;
        Ok(taken)
    })
    .await
}
