//! Hand-written consumers, and the framework's statements without its runtime.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::Isolation;
use inbox_runtime::testing::storage::{
    Begin, Claim, ClaimKey, ClaimOutcome, Claims, CommitOutcome, CommitRequest, HistoryLookup,
    Session, StoredId, inspect,
};
use sqlx::{Connection as _, PgConnection, PgPool};
use tokio::task::JoinSet;

use crate::Result;
use crate::framework::SHARED;
use crate::stopwatch::{Stopwatch, Taken};
use crate::variant::Setting;
use crate::workload::{CONSUMER, OrderPlaced, Work, book, book_together, read};

/// How many messages a set-based transaction takes.
pub(crate) const TOGETHER: usize = 100;

/// Runs the configured number of workers.
pub(crate) async fn workers<F>(
    setting: &Setting,
    worker: impl Fn(PgPool, Arc<Work>) -> F,
) -> Result<Taken>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let stopwatch = Stopwatch::start(Some(setting.server))?;
    let mut tasks = JoinSet::new();
    for _ in 0..setting.concurrency {
        tasks.spawn(worker(setting.pool.clone(), Arc::clone(&setting.work)));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    stopwatch.stop(setting.work.count())
}

/// Claims a message. Returns `false` for a duplicate.
pub(crate) async fn claim(conn: &mut PgConnection, id: &str) -> Result<bool> {
    let claimed = sqlx::query(
        "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ($1, $2) \
         ON CONFLICT DO NOTHING",
    )
    .bind(id)
    .bind(CONSUMER)
    .execute(conn)
    .await?;
    Ok(claimed.rows_affected() == 1)
}

/// Processes one message in a transaction from the pool: begin, claim, two statements, commit.
pub(crate) async fn process(pool: &PgPool, id: &str, order: &OrderPlaced) -> Result<()> {
    let mut tx = pool.begin().await?;
    if claim(&mut tx, id).await? {
        book!(order, id, tx);
        tx.commit().await?;
    } else {
        tx.rollback().await?;
    }
    Ok(())
}

/// Takes a connection from the pool for each message.
pub(crate) async fn pooled(setting: &Setting) -> Result<Taken> {
    workers(setting, |pool, work| async move {
        while let Some(message) = work.take() {
            let (id, order) = read(message)?;
            process(&pool, id, &order).await?;
        }
        Ok(())
    })
    .await
}

/// Gives each worker its own connection.
pub(crate) async fn held(setting: &Setting) -> Result<Taken> {
    workers(setting, |pool, work| async move {
        let mut conn = pool.acquire().await?;
        while let Some(message) = work.take() {
            let (id, order) = read(message)?;
            let mut tx = conn.begin().await?;
            if !claim(&mut tx, id).await? {
                tx.rollback().await?;
                continue;
            }
            book!(order, id, tx);
            tx.commit().await?;
        }
        Ok(())
    })
    .await
}

/// Processes many messages per transaction, using only set-based statements.
pub(crate) async fn set_based(setting: &Setting) -> Result<Taken> {
    sharing(setting, TOGETHER, true).await
}

/// Processes several messages per transaction, with one claim for the group and two statements per message.
pub(crate) async fn shared(setting: &Setting) -> Result<Taken> {
    sharing(setting, SHARED, false).await
}

async fn sharing(setting: &Setting, size: usize, is_set_based: bool) -> Result<Taken> {
    workers(setting, move |pool, work| async move {
        while let batch @ [_, ..] = work.take_together(size) {
            let orders = batch.iter().map(read).collect::<Result<Vec<_>>>()?;
            let mut ids: Vec<&str> = orders.iter().map(|(id, _)| *id).collect();
            ids.sort_unstable();
            let mut tx = pool.begin().await?;
            let new: Vec<String> = sqlx::query_scalar(
                "INSERT INTO inbox_processed_messages (message_id, consumer_name) \
                 SELECT id, $2 FROM unnest($1::text[]) AS id ON CONFLICT DO NOTHING RETURNING message_id",
            )
            .bind(&ids)
            .bind(CONSUMER)
            .fetch_all(&mut *tx)
            .await?;
            let new: std::collections::HashSet<String> = new.into_iter().collect();
            let mut orders: Vec<_> = orders
                .iter()
                .filter(|(id, _)| new.contains(*id))
                .map(|(id, order)| (*id, order))
                .collect();
            if is_set_based {
                book_together(&orders, &mut tx).await?;
            } else {
                // Transactions would deadlock if they locked accounts in message order.
                orders.sort_unstable_by_key(|(_, order)| order.account);
                for (id, order) in orders {
                    book!(order, id, tx);
                }
            }
            tx.commit().await?;
        }
        Ok(())
    })
    .await
}

/// Runs the framework's exact statements in a plain loop. The difference from the framework is the cost of its runtime.
pub(crate) async fn session(setting: &Setting) -> Result<Taken> {
    let begin = Begin {
        isolation: Isolation::ReadCommitted,
        lock_timeout: Duration::from_secs(5),
        idle_timeout: Duration::from_secs(60),
    };
    let session_config = Arc::new(inspect(&setting.pool).await?);
    workers(setting, |pool, work| {
        let session_config = Arc::clone(&session_config);
        async move {
            let mut session = Session::open(&pool, session_config).await?;
            while let Some(message) = work.take() {
                let (id, order) = read(message)?;
                let key = ClaimKey::new(CONSUMER, StoredId::from_encoded(id));
                let claims = [Claim::new(key, message).looking_up(HistoryLookup::AnyDeadLetter)];
                let claims = Claims {
                    begin: &begin,
                    claims: &claims,
                    fails_on_lock: false,
                };
                if let [ClaimOutcome::Won { .. }] = session.claim(&claims).await?[..] {
                    let tx = session.tx();
                    book!(order, id, tx);
                    let done = CommitRequest {
                        keys: &[key],
                        leases: &[],
                        response: None,
                        have_failures: false,
                        isolation: Isolation::ReadCommitted,
                    };
                    match session.fence_and_commit(&done, None).await {
                        (CommitOutcome::Committed, _) => {}
                        (other, _) => return Err(format!("not committed: {other:?}").into()),
                    }
                } else {
                    session.roll_back().await?;
                }
            }
            session.release().await;
            Ok(())
        }
    })
    .await
}
