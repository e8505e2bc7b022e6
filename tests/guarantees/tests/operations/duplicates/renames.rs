//! A consumer's new name is refused, because it has none of the old name's claims.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, accept_ids, bill, on_each_database, order,
};
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};

/// Registers a handler. Blocks are no part of a path, so all uses with one `$function` in a test are the same function.
macro_rules! with {
    ($inbox:expr, $function:ident, $($options:tt)*) => {{
        #[inbox_handler($($options)*)]
        async fn $function(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }
        let inbox: InboxBuilder<Db> = $inbox;
        inbox.register($function::handler())
    }};
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_name_starts_only_after_an_operator_accepts_it() {
        let sandbox = Db::fresh(8).await;
        let admin = sandbox.admin().await;
        let running = with!(sandbox.inbox(), charge, consumer = "billing")
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        let records = admin.consumers().await.unwrap();

        sandbox.publish(order("m-1"));
        let renamed = with!(sandbox.inbox(), charge, consumer = "invoices");
        let refused = renamed.build().await.unwrap_err();
        for part in [
            "`billing` seems to have been renamed to `invoices`",
            "::charge",
            "accept-ids billing ",
        ] {
            assert!(refused.to_string().contains(part), "{refused}");
        }
        assert_eq!(
            admin.consumers().await.unwrap(),
            records,
            "a refused process writes nothing"
        );
        let running = with!(sandbox.inbox(), charge, consumer = "billing")
            .start()
            .await;
        sandbox.until_acked().await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;

        accept_ids(&admin, &refused).await;
        with!(sandbox.inbox(), charge, consumer = "other")
            .build()
            .await
            .unwrap_err();
        let running = with!(sandbox.inbox(), charge, consumer = "invoices")
            .start()
            .await;
        sandbox.deliver(order("m-2")).await;
        running.stop().await;
        let rolled_back = with!(sandbox.inbox(), charge, consumer = "billing")
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        rolled_back.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);

        // A third name has two predecessors, and needs one command.
        let refused = with!(sandbox.inbox(), charge, consumer = "third")
            .build()
            .await
            .unwrap_err();
        assert_eq!(refused.problems().len(), 1, "{refused}");
        accept_ids(&admin, &refused).await;
        with!(sandbox.inbox(), charge, consumer = "third")
            .build()
            .await
            .unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn other_new_consumers_start_without_an_operator() {
        let sandbox = Db::fresh(8).await;
        // The first name has never had a message.
        with!(sandbox.inbox(), charge, consumer = "typo")
            .build()
            .await
            .unwrap();
        let running = with!(
            sandbox.inbox(),
            charge,
            consumer = "billing",
            on = "OrderPlaced"
        )
        .start()
        .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;

        let elsewhere = sandbox
            .builder()
            .source("refunds", sandbox.broker.queue("refunds"));
        let other_queue = sandbox
            .builder()
            .source("orders", sandbox.broker.queue("others"));
        let both = with!(
            sandbox.inbox(),
            charge,
            consumer = "billing",
            on = "OrderPlaced"
        );
        for inbox in [
            with!(other_queue, audit, consumer = "neighbor"),
            with!(elsewhere, charge, consumer = "other-source"),
            with!(
                sandbox.inbox(),
                charge,
                consumer = "other-type",
                on = "Refunded"
            ),
            with!(both, charge, consumer = "added"),
        ] {
            inbox.build().await.unwrap();
        }
        let running = with!(sandbox.inbox(), renamed_function, consumer = "billing")
            .start()
            .await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        sandbox.assert_stored_once("m-1").await;
    }
);
