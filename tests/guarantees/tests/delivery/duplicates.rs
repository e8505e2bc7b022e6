//! A message takes effect once, however often it is delivered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, on_each_database, order,
};
use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};

#[derive(Clone, Default)]
struct Entered(Arc<AtomicU32>);

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(entered): State<Entered>,
    ) -> Result<(), HandlerError> {
        let first = entered.0.fetch_add(1, Ordering::SeqCst) == 0;
        bill!(Db, order, id, tx);
        if first && id.as_str().starts_with("fails-once") {
            tokio::time::sleep(Duration::from_millis(200)).await;
            return Err("the first one fails".into());
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_sequential_duplicate_is_acked_without_running_the_handler() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let running = sandbox
            .inbox()
            .serve(charge::handler())
            .state(entered.clone())
            .start()
            .await;
        for times in 1..=3 {
            sandbox.deliver(order("m-1")).await;
            assert_eq!(sandbox.broker.settled().len(), times);
        }
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.0.load(Ordering::SeqCst), 1);
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_of_eight_concurrent_copies_is_processed_and_all_are_acked() {
        let sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let workers = if max_concurrency::<Db>().is_some() {
            1
        } else {
            8
        };
        let inbox = sandbox
            .inbox()
            .serve(charge::handler())
            .state(entered.clone())
            .concurrency(workers)
            .prefetch(16)
            .build()
            .await
            .unwrap();
        sandbox.broker.publish_copies("orders", order("m-1"), 8);
        let running = Running::start(inbox);
        sandbox.until_acked().await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(entered.0.load(Ordering::SeqCst), 1);
        assert_eq!(sandbox.broker.settled().len(), 8);
        running.stop().await;
    }
);
