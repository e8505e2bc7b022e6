//! The guarantee holds at each isolation level at which a handler can run.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, eventually, order, wait_for,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::testing::storage::max_concurrency;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};

/// The isolation levels that the database reported.
#[derive(Clone, Default)]
struct Levels(Arc<Mutex<BTreeSet<String>>>);

/// The payload that an older version of the application expects. That version dead-letters every order.
#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "no message has it")]
struct Older {
    customer: String,
}

fn retry() -> RetryPolicy {
    RetryPolicy::default().first_delay(Duration::from_millis(20))
}

async fn stored_once<H: Handler>(handler: fn() -> H, told: &str)
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(12).await;
    let levels = Levels::default();
    for number in 0..20 {
        sandbox
            .broker
            .publish_copies("orders", order(&format!("m-{number}")), 4);
    }
    let mut running = Vec::new();
    for _ in 0..2 {
        let inbox = sandbox
            .inbox()
            .serve(handler())
            .state(levels.clone())
            .retry(retry().max_conflict_runs(200));
        running.push(inbox.start().await);
    }
    sandbox.until_acked().await;
    for inbox in running {
        inbox.stop().await;
    }
    for number in 0..20 {
        sandbox.assert_stored_once(&format!("m-{number}")).await;
    }
    assert_eq!(sandbox.balance("acc-1").await, 2000);
    assert!(sandbox.dead_letters().await.is_empty());
    let counted = sandbox.count("inbox_attempts");
    assert_eq!(counted.await, 0, "a conflict counts nothing");
    let levels = levels.0.lock().unwrap().clone();
    assert_eq!(levels, BTreeSet::from([told.to_owned()]));
}

/// One process dead-letters a message while another waits to claim a redelivery. The second must not process the
/// message, even if its snapshot predates the dead letter.
///
/// With `is_forgotten`, the message has earlier failures, which a replay deletes during the wait.
async fn kept_while_waiting<H: Handler>(
    keeper: impl Handler<Db = H::Db>,
    handler: H,
    is_forgotten: bool,
) where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(10).await;
    let dead = "m-1";
    if is_forgotten {
        let counted = format!(
            "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
             VALUES ('{dead}', 'billing', 9, '')"
        );
        sandbox.run(&counted).await;
    }
    let is_claimed = Arc::new(AtomicBool::new(false));
    let may_go_on = Arc::new(AtomicBool::new(false));
    let keeping = Inbox::builder(sandbox.another_pool(3).await)
        .source("older", sandbox.broker.queue("of the older version"))
        .register(keeper)
        .concurrency(1)
        .on_fail_point({
            let (is_claimed, may_go_on) = (Arc::clone(&is_claimed), Arc::clone(&may_go_on));
            move |point, _| {
                if point == FailPoint::AfterClaim {
                    is_claimed.store(true, Ordering::SeqCst);
                    wait_for(&may_go_on);
                }
            }
        })
        .build()
        .await
        .unwrap();
    let waiting = sandbox
        .inbox_on(sandbox.another_pool(3).await)
        .register(handler)
        .state(Levels::default())
        .concurrency(1)
        .claim_timeout(Duration::from_secs(30))
        .retry(retry())
        .build()
        .await
        .unwrap();
    // Only a redelivery reads earlier failures.
    if is_forgotten {
        sandbox
            .broker
            .publish_redelivered("of the older version", order(dead));
    } else {
        sandbox.broker.publish("of the older version", order(dead));
    }
    let keeping = Running::start(keeping);
    eventually("the older version has the claim", || {
        std::future::ready(is_claimed.load(Ordering::SeqCst))
    })
    .await;
    if is_forgotten {
        sandbox.run("DELETE FROM inbox_attempts").await;
    }
    sandbox.broker.publish_redelivered("orders", order(dead));
    let waiting = Running::start(waiting);
    H::Db::until_one_waits(&sandbox.pool).await;
    may_go_on.store(true, Ordering::SeqCst);
    sandbox.until_acked().await;
    for inbox in [keeping, waiting] {
        inbox.stop().await;
    }
    let kept = if is_forgotten {
        "attempts_exhausted"
    } else {
        "undecodable"
    };
    assert_eq!(sandbox.dead_letters().await, [kept]);
    assert_eq!(
        sandbox.ledger_rows(dead).await,
        0,
        "processed despite its open dead letter"
    );
    assert_eq!(sandbox.claims(dead).await, 0);
}

macro_rules! at_level {
    ($name:ident, $Db:ident, $($level:literal)?, $ask:expr, $told:literal) => {
        mod $name {
            use super::*;
            use sqlx::$Db;

            #[inbox_handler(consumer = "billing" $(, isolation = $level)?)]
            async fn charge(
                order: OrderPlaced,
                tx: &mut Tx<$Db>,
                id: MessageId,
                State(levels): State<Levels>,
            ) -> Result<(), HandlerError> {
                let level = sqlx::query_scalar($ask).fetch_one(&mut *tx).await?;
                levels.0.lock().unwrap().insert(level);
                bill!($Db, order, id, tx);
                // Long enough for another inbox's copy to wait at the claim.
                tokio::time::sleep(Duration::from_millis(5)).await;
                Ok(())
            }

            #[inbox_handler(consumer = "billing", max_attempts = 5)]
            async fn read_badly(_order: Older, _tx: &mut Tx<$Db>) -> Result<(), HandlerError> {
                Ok(())
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn concurrent_copies_are_stored_once() {
                stored_once(charge::handler, $told).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn a_dead_letter_stored_while_a_copy_waits_for_the_claim_blocks_the_id() {
                // With a single writer, nothing can be deleted while the dead letter is being stored.
                let writes_alone = max_concurrency::<$Db>() == Some(1);
                for is_forgotten in [false, true]
                    .into_iter()
                    .take(if writes_alone { 1 } else { 2 })
                {
                    kept_while_waiting(read_badly::handler(), charge::handler(), is_forgotten)
                        .await;
                }
            }
        }
    };
}

mod postgres {
    use super::*;

    const ASK: &str = "SHOW transaction_isolation";
    at_level!(
        read_committed,
        Postgres,
        "read committed",
        ASK,
        "read committed"
    );
    at_level!(
        repeatable_read,
        Postgres,
        "repeatable read",
        ASK,
        "repeatable read"
    );
    at_level!(serializable, Postgres, "serializable", ASK, "serializable");
}

mod mysql {
    use super::*;

    const ASK: &str = "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */";
    at_level!(
        read_committed,
        MySql,
        "read committed",
        ASK,
        "READ-COMMITTED"
    );
    at_level!(of_the_pool, MySql, , ASK, "REPEATABLE-READ");
    // The native REPEATABLE READ of both servers is too weak. See `lost_updates`.
    at_level!(
        repeatable_read,
        MySql,
        "repeatable read",
        "SELECT IF(/*M! @@tx_isolation = 'REPEATABLE-READ' AND @@innodb_snapshot_isolation */ \
         /*!80000 @@transaction_isolation = 'SERIALIZABLE' */, 'loses no update', 'another level')",
        "loses no update"
    );
    at_level!(serializable, MySql, "serializable", ASK, "SERIALIZABLE");
}

/// SQLite has one isolation level, and cannot report it.
mod sqlite {
    use super::*;

    at_level!(
        its_only_one,
        Sqlite,
        "read committed",
        "SELECT 'none'",
        "none"
    );
}
