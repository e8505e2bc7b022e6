//! The hand-written consumer for brokers whose client does not read ahead.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use sqlx::PgPool;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{PREFETCH, WORKERS, process};
use crate::Result;
use crate::preloaded::Acks;

pub(super) struct Received {
    pub(super) id: String,
    pub(super) payload: Vec<u8>,
    /// Identifies the delivery in an ack.
    pub(super) receipt: String,
}

#[async_trait]
pub(super) trait Queue: Clone + Send + 'static {
    /// The maximum number of messages in one request.
    const BATCH: usize;

    /// Returns up to `limit` messages, or none if the queue is empty.
    async fn receive(&mut self, limit: usize) -> Result<Vec<Received>>;

    async fn ack(self, receipts: Vec<String>) -> Result<()>;
}

/// Empties the queue. Several readers share the prefetch, so the workers have messages while one of them waits.
pub(super) async fn consume<Q: Queue>(queue: Q, pool: &PgPool, acks: &Arc<Acks>) -> Result<()> {
    let workers = Arc::new(Semaphore::new(WORKERS));
    let mut readers = JoinSet::new();
    for assigned in (0..PREFETCH).step_by(Q::BATCH) {
        let limit = Q::BATCH.min(PREFETCH - assigned);
        let (workers, acks) = (Arc::clone(&workers), Arc::clone(acks));
        readers.spawn(read(queue.clone(), limit, pool.clone(), workers, acks));
    }
    readers.join_all().await.into_iter().collect()
}

async fn read(
    mut queue: impl Queue,
    limit: usize,
    pool: PgPool,
    workers: Arc<Semaphore>,
    acks: Arc<Acks>,
) -> Result<()> {
    let mut confirmations = JoinSet::new();
    loop {
        let batch = queue.receive(limit).await?;
        if batch.is_empty() {
            return confirmations.join_all().await.into_iter().collect();
        }
        let processing = batch.into_iter().map(|message| async {
            let Received {
                id,
                payload,
                receipt,
            } = message;
            let _worker = workers.acquire().await?;
            process(&pool, &id, &payload).await?;
            // The framework's acks are also counted before they are sent.
            acks.one();
            Result::Ok(receipt)
        });
        let receipts = try_join_all(processing).await?;
        confirmations.spawn(queue.clone().ack(receipts));
    }
}
