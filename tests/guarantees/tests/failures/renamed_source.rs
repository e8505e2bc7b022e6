//! The copies of a message are the same message, whichever source delivers them.

use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, all_acked, bill, on_each_database, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};

on_each_database!(
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    #[inbox_handler(consumer = "billing", max_attempts = 1, mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_from_a_renamed_source_leaves_one_dead_letter_that_replays() {
        for handler in [inline::handler, stored::handler] {
            let sandbox = &Db::fresh(10).await;
            let script = Script::default().once("m-1", [Step::Fail("no")]);
            let start = async |source: &str| {
                let inbox = sandbox
                    .builder()
                    .source(source, sandbox.broker.queue(source));
                let inbox = inbox.register(handler()).state(script.clone());
                let running = inbox.fast_polls().start().await;
                sandbox.broker.publish_redelivered(source, order("m-1"));
                all_acked(&sandbox.broker).await;
                running
            };
            let old = start("orders").await;
            sandbox.until_count(1, "inbox_dead_letters").await;
            old.stop().await;

            let new = start("shop").await;
            assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
            let (letters, all) = (
                sandbox.admin().await.dead_letters(),
                Filter::new().all_consumers(),
            );
            letters.replay_all(&all, drop).await.unwrap();
            sandbox.until_count(1, "ledger").await;
            new.stop().await;
            sandbox.assert_stored_once("m-1").await;
        }
    }
);
