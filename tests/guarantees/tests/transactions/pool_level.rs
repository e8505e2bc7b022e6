//! A handler without `isolation` gives the results of a transaction that its author began on the same pool.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, eventually, order, with_placeholders,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{MessageId, State, Tx, inbox_handler};
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{Executor as _, MySql, Pool, Postgres};

/// Counts the handlers that have reached a point.
#[derive(Clone, Default)]
struct Meeting(Arc<AtomicU32>);

impl Meeting {
    async fn of_two(&self) {
        self.0.fetch_add(1, SeqCst);
        eventually("both have come", || ready(self.0.load(SeqCst) >= 2)).await;
    }
}

async fn process_two<H: Handler<Db: TestDatabase>>(
    sandbox: &Sandbox<H::Db>,
    pool: Pool<H::Db>,
    handler: H,
    is_redelivered: bool,
) {
    let inbox = sandbox.inbox_on(pool).register(handler);
    let running = inbox.state(Meeting::default()).fast_retries().start().await;
    for id in ["m-1", "m-2"] {
        match is_redelivered {
            true => sandbox.broker.publish_redelivered("orders", order(id)),
            false => sandbox.publish(order(id)),
        }
    }
    sandbox.until_count(2, "inbox_processed_messages").await;
    running.stop().await;
}

macro_rules! adding {
    ($name:ident, $Db:ty) => {
        // One attempt is enough, because conflicts cost none.
        #[inbox_handler(consumer = "billing", max_attempts = 1)]
        async fn $name(
            order: OrderPlaced,
            tx: &mut Tx<$Db>,
            State(meeting): State<Meeting>,
        ) -> sqlx::Result<()> {
            let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 'acc-1'");
            let balance: i64 = read.fetch_one(&mut *tx).await?;
            meeting.of_two().await;
            let write = "UPDATE accounts SET balance = $1 WHERE id = 'acc-1'";
            let write = sqlx::query(with_placeholders::<$Db>(write)).bind(balance + order.amount);
            write.execute(tx).await.map(drop)
        }
    };
}

adding!(add_on_postgres, Postgres);
adding!(add_on_mysql, MySql);

#[tokio::test(flavor = "multi_thread")]
async fn a_postgres_database_with_a_higher_level_loses_no_update() {
    for level in ["repeatable read", "serializable"] {
        let mut sandbox = Postgres::fresh(10).await;
        sandbox.set("default_transaction_isolation", level).await;
        let pool = sandbox.pool.clone();
        process_two(&sandbox, pool, add_on_postgres::handler(), false).await;
        assert_eq!(sandbox.balance("acc-1").await, 200, "{level}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mysql_pool_with_a_higher_level_loses_no_update() {
    for setting in [
        "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        // MySQL has no snapshot isolation.
        "SET SESSION /*M! innodb_snapshot_isolation = ON */ /*!80000 TRANSACTION ISOLATION LEVEL SERIALIZABLE */",
    ] {
        let sandbox = MySql::fresh(2).await;
        let pool = MySqlPoolOptions::new()
            .after_connect(move |conn, _| {
                Box::pin(async move { conn.execute(setting).await.map(drop) })
            })
            .connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()));
        process_two(&sandbox, pool, add_on_mysql::handler(), false).await;
        assert_eq!(sandbox.balance("acc-1").await, 200, "{setting}");
    }
}

/// Relies on the gap lock of a read that finds nothing.
#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn book_if_free(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
    State(meeting): State<Meeting>,
) -> sqlx::Result<()> {
    let booked = sqlx::query("SELECT 1 FROM ledger FOR UPDATE");
    let is_free = booked.fetch_optional(&mut *tx).await?.is_none();
    if is_free {
        meeting.of_two().await;
        MySql::bill(tx, &order, id.as_str()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locking_read_on_mysql_keeps_a_second_booking_out() {
    let sandbox = MySql::fresh(10).await;
    let pool = sandbox.pool.clone();
    process_two(&sandbox, pool, book_if_free::handler(), false).await;
    assert_eq!(sandbox.ledger_total().await, 1);
}

/// Relies on a snapshot that is taken after its lock was granted.
async fn lock_and_book(
    order: &OrderPlaced,
    tx: &mut Tx<MySql>,
    id: &MessageId,
    meeting: &Meeting,
) -> sqlx::Result<()> {
    meeting.of_two().await;
    tx.execute("SELECT 1 FROM rooms FOR UPDATE").await?;
    if tx.fetch_optional("SELECT 1 FROM ledger").await?.is_none() {
        let insert = "INSERT INTO ledger (account, amount, msg_id) VALUES (?, 0, ?)";
        let insert = sqlx::query(insert).bind(&order.account).bind(id.as_str());
        insert.execute(tx).await?;
    }
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn lock_inline(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
    State(meeting): State<Meeting>,
) -> sqlx::Result<()> {
    lock_and_book(&order, tx, &id, &meeting).await
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn lock_stored(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
    State(meeting): State<Meeting>,
) -> sqlx::Result<()> {
    lock_and_book(&order, tx, &id, &meeting).await
}

/// The claims of these messages read their history.
#[tokio::test(flavor = "multi_thread")]
async fn the_inbox_does_not_take_the_snapshot_of_a_mysql_handler() {
    for is_stored in [false, true] {
        let sandbox = MySql::fresh(10).await;
        let rooms = "CREATE TABLE rooms (id INT PRIMARY KEY); INSERT INTO rooms VALUES (1)";
        sandbox.run(rooms).await;
        let pool = sandbox.pool.clone();
        match is_stored {
            true => process_two(&sandbox, pool, lock_stored::handler(), false).await,
            false => process_two(&sandbox, pool, lock_inline::handler(), true).await,
        }
        assert_eq!(sandbox.ledger_total().await, 1, "stored: {is_stored}");
    }
}
