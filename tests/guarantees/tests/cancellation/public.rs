//! Drops the futures of the public API partway, as a timeout or a closed HTTP request would.

use inbox_guarantees::{OrderPlaced, TestDatabase, on_each_database_tiered};
use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::schema::Tables;
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use sqlx::Pool;

use crate::sessions::{Answering as _, polled};

/// Drops `work` after one poll, and then after `step` more each time, until it completes.
async fn drop_at_each_poll<Db: TestDatabase, T>(
    pool: &Pool<Db>,
    step: usize,
    work: impl AsyncFn() -> T,
) {
    for polls in (1..).step_by(step) {
        // Otherwise the polls would be spent on connecting.
        drop(tokio::join!(pool.acquire(), pool.acquire()));
        let is_done = polled(polls, true, work()).await.is_some();
        Db::assert_clean(pool).await;
        if is_done {
            break;
        }
    }
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dropped_begin_or_savepoint_leaves_the_pool_clean() {
        let sandbox = Db::fresh(3).await;
        let (pool, _tap) = Db::unhurried(&sandbox).await;
        drop_at_each_poll(&pool, 1, async || {
            let mut tx = Tx::for_test(&pool).await.unwrap();
            tx.savepoint().await.unwrap().release().await.unwrap();
            tx.savepoint().await.unwrap().rollback().await.unwrap();
        })
        .await;
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn a_dropped_dead_letter_query_leaves_the_pool_clean() {
            let sandbox = Db::fresh(3).await;
            let (pool, _tap) = Db::unhurried(&sandbox).await;
            let letters = Admin::open(pool.clone(), &Tables::default())
                .await
                .unwrap()
                .dead_letters();
            let all = Filter::new();
            drop_at_each_poll(&pool, 1, async || letters.list(&all).await.unwrap()).await;
            drop_at_each_poll(&pool, 1, async || letters.count(&all).await.unwrap()).await;
            drop_at_each_poll(&pool, 1, async || letters.get(1).await.unwrap_err()).await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_dropped_build_leaves_the_pool_clean() {
            let sandbox = Db::fresh(3).await;
            let (pool, _tap) = Db::unhurried(&sandbox).await;
            drop_at_each_poll(&pool, crate::sampling_step(), async || {
                let builder = sandbox.inbox_on(pool.clone());
                builder
                    .register(charge::handler())
                    .concurrency(1)
                    .build()
                    .await
                    .unwrap()
            })
            .await;
        }
    }
);
