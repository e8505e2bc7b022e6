//! A handler is still a function that a unit test can call.

use std::sync::{Arc, Mutex};

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase, bill, on_each_database, order};
use inbox_runtime::extract::{Attempt, FromDelivery, Headers, IdempotencyKey, Incoming};
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        if order.amount < 0 {
            return Err(HandlerError::reject("a negative amount"));
        }
        bill!(Db, order, "by-hand".to_owned(), tx);
        Ok(())
    }

    /// Takes every kind of argument.
    #[inbox_handler(consumer = "all-of-it", max_attempts = 3)]
    #[allow(clippy::too_many_arguments)]
    async fn take_everything(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        State(log): State<Log>,
        id: MessageId,
        headers: Headers,
        Attempt(attempt): Attempt,
        key: IdempotencyKey,
        envelope: Envelope,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        log.0.lock().unwrap().push(format!(
            "{attempt} {id} {} {} {} {}",
            headers.get_str("tenant").unwrap_or("none"),
            envelope.message_type.as_deref().unwrap_or("none"),
            envelope.payload.len(),
            key.step("charge")
                == IdempotencyKey::new("shop", "all-of-it", id.as_str()).step("charge"),
        ));
        if attempt < 3 {
            return Err("not yet".into());
        }
        Ok(())
    }

    fn example(amount: i64) -> OrderPlaced {
        OrderPlaced {
            account: "acc-1".to_owned(),
            amount,
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_called_by_hand_works_in_a_transaction_that_is_rolled_back_on_drop() {
        // With one connection, the next transaction must reuse it.
        let sandbox = Db::fresh(1).await;
        for _ in 0..3 {
            let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
            charge(example(100), &mut tx).await.unwrap();
            let inside: i64 =
                sqlx::query_scalar::<Db, i64>("SELECT balance FROM accounts WHERE id = 'acc-1'")
                    .fetch_one(&mut tx)
                    .await
                    .unwrap();
            assert_eq!(inside, 100, "the test sees what the handler did");
            drop(tx);
            assert_eq!(sandbox.ledger_total().await, 0);
            assert_eq!(sandbox.balance("acc-1").await, 0);
            Db::assert_clean(&sandbox.pool).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejection_and_a_failed_statement_leave_the_connection_clean() {
        let sandbox = Db::fresh(1).await;
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        let refused = charge(example(-1), &mut tx).await.unwrap_err();
        assert!(refused.is_rejected());
        drop(tx);
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        sqlx::query::<Db>("SELECT no_such_column FROM ledger")
            .execute(&mut tx)
            .await
            .unwrap_err();
        drop(tx);
        // With a savepoint that was never closed.
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        let mut savepoint = tx.savepoint().await.unwrap();
        charge(example(100), &mut savepoint).await.unwrap();
        std::mem::forget(savepoint);
        drop(tx);
        Db::assert_clean(&sandbox.pool).await;
        assert_eq!(sandbox.ledger_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_extractor_passes_its_part_of_the_message_to_the_handler() {
        let sandbox = Db::fresh(10).await;
        let log = Log::default();
        let running = sandbox
            .inbox()
            .serve(take_everything::handler())
            .state(log.clone())
            .namespace("shop")
            .fast_retries()
            .start()
            .await;
        sandbox.deliver(order("m-1").header("tenant", "acme")).await;
        running.stop().await;
        let expected: Vec<_> = (1..=3)
            .map(|attempt| format!("{attempt} m-1 acme OrderPlaced 32 true"))
            .collect();
        assert_eq!(*log.0.lock().unwrap(), expected);
        sandbox.assert_stored_once("m-1").await;
    }
);

/// A custom extractor can be tested without a broker or a database.
#[test]
fn a_custom_extractor_can_be_tested_directly() {
    struct Tenant(String);
    impl FromDelivery for Tenant {
        fn from_delivery(
            incoming: &Incoming<'_>,
        ) -> Result<Self, inbox_runtime::extract::ExtractError> {
            let tenant = incoming.envelope().headers.get_str("tenant");
            Ok(Self(tenant.unwrap_or("default").to_owned()))
        }
    }
    let envelope = Envelope::new("{}").header("tenant", "acme");
    let id = MessageId::new("m-1").unwrap();
    let incoming = Incoming::for_test(&envelope, &id);
    assert_eq!(Tenant::from_delivery(&incoming).unwrap().0, "acme");
}
