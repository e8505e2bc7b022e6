//! The application on each database: its handlers, its hand-written loop, and the check of its effects.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::{HandlerError, InboxDatabase, MessageId, Steps, Tx, inbox_handler};
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Connection, Database, Executor as _, Pool, Row as _, Transaction};

use crate::Result;
use crate::stopwatch::{Pid, Stopwatch, Taken};
use crate::workload::{ACCOUNTS, CONSUMER, FAILING_ONE_IN, OrderPlaced, WORKERS, Work, read};

/// The size of the hand-written loop's pool.
pub(crate) const LOOP_POOL: u32 = WORKERS as u32 + 1;

pub(crate) type ConnectOptions<Db> = <<Db as Database>::Connection as Connection>::Options;

/// How long a worker of the hand-written loop holds a connection.
#[derive(Clone, Copy)]
pub(crate) enum Checkout {
    /// For one message, as with `pool.begin()`. sqlx pings the connection when it leaves the pool and when it returns.
    PerMessage,
    /// For all of the worker's messages, as the inbox does.
    PerWorker,
}

#[async_trait]
pub(crate) trait Ledger: InboxDatabase {
    const WORKERS: usize;

    /// Processes one message in a transaction from the pool: begin, claim, two statements, commit.
    async fn by_hand(pool: &Pool<Self>, id: &str, order: &OrderPlaced) -> Result<()>;

    /// Does the same on a connection that the caller keeps.
    async fn by_hand_on(conn: &mut Self::Connection, id: &str, order: &OrderPlaced) -> Result<()>;

    /// Returns the first value of a query as text. The query is not prepared, so it works through any pooler.
    async fn first_value(pool: &Pool<Self>, sql: &'static str) -> Result<Option<String>>;
}

/// Defines the application for one database. This is a macro because handlers cannot be generic.
macro_rules! ledger {
    ($module:ident, $db:ty, workers: $workers:expr, begin: $begin:expr, $statements:expr) => {
        pub(crate) mod $module {
            use super::*;

            type Db = $db;

            async fn book(
                conn: &mut <Db as Database>::Connection,
                id: &str,
                order: &OrderPlaced,
            ) -> sqlx::Result<()> {
                let insert = sqlx::query($statements.insert)
                    .bind(order.account)
                    .bind(order.amount);
                insert.bind(id).execute(&mut *conn).await?;
                let update = sqlx::query($statements.update)
                    .bind(order.amount)
                    .bind(order.account);
                update.execute(conn).await?;
                Ok(())
            }

            async fn claim_and_book(
                mut tx: Transaction<'_, Db>,
                id: &str,
                order: &OrderPlaced,
            ) -> Result<()> {
                let claim = sqlx::query($statements.claim).bind(id).bind(CONSUMER);
                if claim.execute(&mut *tx).await?.rows_affected() == 1 {
                    book(&mut tx, id, order).await?;
                }
                Ok(tx.commit().await?)
            }

            #[inbox_handler(consumer = "bench")]
            pub(crate) async fn charge(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
            ) -> sqlx::Result<()> {
                book(tx, id.as_str(), &order).await
            }

            #[inbox_handler(consumer = "bench", mode = "stored")]
            pub(crate) async fn stored(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
            ) -> sqlx::Result<()> {
                charge(order, tx, id).await
            }

            #[inbox_handler(consumer = "bench")]
            pub(crate) async fn with_step(
                order: OrderPlaced,
                steps: Steps<Db>,
                id: MessageId,
            ) -> std::result::Result<(), HandlerError> {
                steps
                    .run("call", async |key| Ok::<_, HandlerError>(key))
                    .await?;
                let mut tx = steps.begin().await;
                Ok(charge(order, &mut tx, id).await?)
            }

            /// This and `delaying` fail after their writes, so that a missing rollback would show in the ledger.
            #[inbox_handler(consumer = "bench")]
            pub(crate) async fn rejecting(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
            ) -> std::result::Result<(), HandlerError> {
                charge(order, tx, id).await?;
                Err(HandlerError::reject("the account is closed"))
            }

            #[inbox_handler(consumer = "bench")]
            pub(crate) async fn delaying(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
            ) -> std::result::Result<(), HandlerError> {
                charge(order, tx, id).await?;
                let hour = Duration::from_hours(1);
                Err(HandlerError::retry_after(hour, "the account is locked"))
            }

            #[async_trait]
            impl Ledger for Db {
                const WORKERS: usize = $workers;

                async fn by_hand(pool: &Pool<Self>, id: &str, order: &OrderPlaced) -> Result<()> {
                    claim_and_book(pool.begin_with($begin).await?, id, order).await
                }

                async fn by_hand_on(
                    conn: &mut Self::Connection,
                    id: &str,
                    order: &OrderPlaced,
                ) -> Result<()> {
                    claim_and_book(conn.begin_with($begin).await?, id, order).await
                }

                async fn first_value(
                    pool: &Pool<Self>,
                    sql: &'static str,
                ) -> Result<Option<String>> {
                    let rows = pool.fetch_all(sql).await?;
                    Ok(rows
                        .first()
                        .map(|row| row.try_get_unchecked(0))
                        .transpose()?)
                }
            }
        }
    };
}

struct Statements {
    claim: &'static str,
    insert: &'static str,
    update: &'static str,
}

const STANDARD: Statements = Statements {
    claim: "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ($1, $2) ON CONFLICT DO NOTHING",
    insert: "INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)",
    update: "UPDATE accounts SET balance = balance + $1 WHERE id = $2",
};

const MARIADB: Statements = Statements {
    claim: "INSERT IGNORE INTO inbox_processed_messages (message_id, consumer_name) VALUES (?, ?)",
    insert: "INSERT INTO ledger (account, amount, msg_id) VALUES (?, ?, ?)",
    update: "UPDATE accounts SET balance = balance + ? WHERE id = ?",
};

ledger!(postgres, sqlx::Postgres, workers: WORKERS, begin: "BEGIN", STANDARD);
ledger!(mariadb, sqlx::MySql, workers: WORKERS, begin: "BEGIN", MARIADB);
// SQLite allows only one writer.
ledger!(sqlite, sqlx::Sqlite, workers: 1, begin: "BEGIN IMMEDIATE", STANDARD);

pub(crate) fn insert_accounts() -> AssertSqlSafe<String> {
    let rows = Vec::from_iter((0..ACCOUNTS).map(|id| format!("({id}, 0)")));
    AssertSqlSafe(format!("INSERT INTO accounts VALUES {}", rows.join(", ")))
}

/// Returns a pool with all of its connections open.
pub(crate) async fn connect<Db: Database>(
    options: ConnectOptions<Db>,
    connections: u32,
) -> Result<Pool<Db>> {
    let pool = PoolOptions::<Db>::new().max_connections(connections);
    let pool = pool.connect_with(options).await?;
    let mut open = Vec::new();
    for _ in 0..connections {
        open.push(pool.acquire().await?);
    }
    Ok(pool)
}

/// Measures the hand-written loop.
pub(crate) async fn run_loop<Db: Ledger>(
    pool: &Pool<Db>,
    checkout: Checkout,
    work: Arc<Work>,
    server: Option<Pid>,
) -> Result<Taken> {
    let messages = work.count();
    let worker = |work: Arc<Work>| {
        let pool = pool.clone();
        async move {
            let mut kept = match checkout {
                Checkout::PerMessage => None,
                Checkout::PerWorker => Some(pool.acquire().await?),
            };
            while let Some(message) = work.take() {
                let (id, order) = read(message)?;
                match &mut kept {
                    Some(conn) => Db::by_hand_on(conn, id, &order).await?,
                    None => Db::by_hand(&pool, id, &order).await?,
                }
            }
            Ok(())
        }
    };
    let stopwatch = Stopwatch::start(server)?;
    work.share(Db::WORKERS, worker).await?;
    stopwatch.stop(messages)
}

/// Checks that each message took effect exactly once, and that the unpartitioned table has `claims` claims.
pub(crate) async fn check<Db: Ledger>(
    pool: &Pool<Db>,
    messages: usize,
    claims: usize,
) -> Result<()> {
    const WRONG_BALANCES: &str = "SELECT count(*) FROM accounts \
        LEFT JOIN (SELECT account, sum(amount) AS total FROM ledger GROUP BY account) AS booked ON account = id \
        WHERE balance <> coalesce(total, 0)";
    for (sql, expected) in [
        ("SELECT count(*) FROM ledger", messages),
        ("SELECT count(DISTINCT msg_id) FROM ledger", messages),
        (WRONG_BALANCES, 0),
        ("SELECT count(*) FROM inbox_processed_messages", claims),
        ("SELECT count(*) FROM inbox_dead_letters", 0),
    ] {
        check_count(pool, sql, expected).await?;
    }
    Ok(())
}

/// Checks that no message of a failing account took effect, and that all of them wait behind one head per account.
pub(crate) async fn check_failing<Db: Ledger>(pool: &Pool<Db>, messages: usize) -> Result<()> {
    const EFFECTS: &str = "SELECT count(*) FROM ledger WHERE account % 100 = 0";
    const HEADS: &str =
        "SELECT count(*) FROM inbox_messages WHERE status IN ('pending', 'processing')";
    const WAITING: &str = "SELECT count(*) FROM inbox_messages WHERE status = 'waiting'";
    const { assert!(FAILING_ONE_IN == 100, "`EFFECTS` repeats this number") };
    let heads = (ACCOUNTS / FAILING_ONE_IN) as usize;
    for (sql, expected) in [(EFFECTS, 0), (HEADS, heads), (WAITING, messages - heads)] {
        check_count(pool, sql, expected).await?;
    }
    Ok(())
}

pub(crate) async fn check_count<Db: Ledger>(
    pool: &Pool<Db>,
    sql: &'static str,
    expected: usize,
) -> Result<()> {
    let found = Db::first_value(pool, sql).await?.unwrap_or_default();
    if found != expected.to_string() {
        return Err(format!("`{sql}` returned {found}, not {expected}").into());
    }
    Ok(())
}
