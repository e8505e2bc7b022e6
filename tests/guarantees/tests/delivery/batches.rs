//! A batch handler receives each new message once, decoded. A bad message does not affect the others.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered, order, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{
    Batch, Envelope, HandlerError, InboxBuilder, InboxDatabase, State, Tx, inbox_handler,
};
use sqlx::{AssertSqlSafe, Executor as _, MySql, Postgres, QueryBuilder, Sqlite};

/// Records a batch handler's calls, and controls its behavior.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Noted>>);

#[derive(Default)]
struct Noted {
    /// The ids of each call.
    calls: Vec<Vec<String>>,
    /// The action that a call takes after its work, if it contains this message.
    does: HashMap<String, Does>,
    /// How long each call takes.
    takes: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Does {
    Fail,
    Reject,
    Panic,
    Hang,
    Commit,
    RollBack,
}

impl Calls {
    fn noted<T>(&self, look: impl FnOnce(&mut Noted) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    fn all(&self) -> Vec<Vec<String>> {
        self.noted(|noted| noted.calls.clone())
    }

    fn with(id: &str, does: Does) -> Self {
        let calls = Self::default();
        calls.noted(|noted| noted.does.insert(id.to_owned(), does));
        calls
    }

    /// Records a call, and returns its action and duration.
    fn enter(&self, ids: Vec<String>) -> (Option<Does>, Duration) {
        self.noted(|noted| {
            let does = ids.iter().find_map(|id| noted.does.get(id).copied());
            noted.calls.push(ids);
            (does, noted.takes)
        })
    }

    async fn play<Db>(&self, ids: Vec<String>, tx: &mut Tx<Db>) -> Result<(), HandlerError>
    where
        Db: InboxDatabase,
        for<'t> &'t mut Tx<Db>: sqlx::Executor<'t, Database = Db>,
    {
        let (does, takes) = self.enter(ids);
        if !takes.is_zero() {
            tokio::time::sleep(takes).await;
        }
        match does {
            None => Ok(()),
            Some(Does::Fail) => Err("told to".into()),
            Some(Does::Reject) => Err(HandlerError::reject("told to")),
            Some(Does::Panic) => panic!("told to"),
            Some(Does::Hang) => std::future::pending().await,
            Some(Does::Commit) => end(tx, "COMMIT").await,
            Some(Does::RollBack) => end(tx, "ROLLBACK").await,
        }
    }
}

/// The effect of a handler's own COMMIT.
enum Commit {
    /// It makes everything durable.
    Done,
    /// It is rejected, and the transaction stays open.
    Ignored,
    /// It is rejected, and the transaction ends.
    Refused,
}

trait Ending {
    const COMMIT: Commit;
}

impl Ending for Postgres {
    const COMMIT: Commit = Commit::Done;
}

impl Ending for MySql {
    const COMMIT: Commit = Commit::Ignored;
}

impl Ending for Sqlite {
    const COMMIT: Commit = Commit::Refused;
}

async fn end<Db>(tx: &mut Tx<Db>, how: &'static str) -> Result<(), HandlerError>
where
    Db: InboxDatabase,
    for<'t> &'t mut Tx<Db>: sqlx::Executor<'t, Database = Db>,
{
    // MariaDB and SQLite reject this with an error.
    let _ = tx.execute(sqlx::raw_sql(AssertSqlSafe(how))).await;
    Ok(())
}

fn ids(batch: &Batch<OrderPlaced>) -> Vec<String> {
    batch
        .iter()
        .map(|order| order.id().as_str().to_owned())
        .collect()
}

fn id(number: usize) -> String {
    format!("m-{number}")
}

/// The size of the backlog when the worker starts.
const MANY: usize = 64;

/// One worker with a backlog.
struct Ledger<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    calls: Calls,
    running: Running,
}

impl<Db: TestDatabase> Ledger<Db> {
    /// Publishes before starting the inbox, so that the first batch finds a backlog.
    async fn with<H: Handler<Db = Db>>(
        handler: H,
        calls: Calls,
        messages: impl IntoIterator<Item = Envelope>,
        configure: impl FnOnce(InboxBuilder<Db>) -> InboxBuilder<Db>,
    ) -> Self {
        let sandbox = Db::fresh(4).await;
        for message in messages {
            sandbox.publish(message);
        }
        let builder = sandbox
            .inbox()
            .register(handler)
            .state(calls.clone())
            .concurrency(1)
            .prefetch(200)
            .fast_retries();
        Self {
            running: configure(builder).start().await,
            sandbox,
            calls,
        }
    }

    /// Asserts that all messages except `dead` were stored and acked once.
    async fn harmed_nobody_but(&self, dead: &[usize]) {
        for number in 0..MANY {
            let id = id(number);
            let stored = i64::from(!dead.contains(&number));
            assert_eq!(self.sandbox.ledger_rows(&id).await, stored, "{id}");
            assert_eq!(self.sandbox.claims(&id).await, stored, "{id}");
            assert_eq!(self.sandbox.acks(&id), 1, "{id}");
        }
        let stored = i64::try_from(MANY - dead.len()).unwrap();
        assert_eq!(self.sandbox.balance("acc-1").await, 100 * stored);
        assert_eq!(self.sandbox.dead_letters().await.len(), dead.len());
    }
}

fn many() -> impl Iterator<Item = Envelope> {
    (0..MANY).map(|number| order(&id(number)))
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "ledger", batch(max = 32), timeout = "1s", max_attempts = 2)]
    pub(super) async fn post(
        orders: Batch<OrderPlaced>,
        tx: &mut Tx<Db>,
        State(calls): State<Calls>,
    ) -> Result<(), HandlerError> {
        for order in &orders {
            bill!(Db, **order, order.id(), tx);
        }
        calls.play(ids(&orders), tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn duplicates_and_copies_never_reach_the_handler() {
        let twice = many().chain(many());
        let ledger = Ledger::<Db>::with(post::handler(), Calls::default(), twice, |b| b).await;
        ledger.sandbox.until_acked().await;
        // Mixes duplicates with new messages.
        for number in 0..2 * MANY {
            ledger.sandbox.publish(order(&id(number)));
        }
        ledger.sandbox.until_acked().await;
        let mut seen = ledger.calls.all().concat();
        seen.sort_by_key(|id| id[2..].parse::<usize>().unwrap());
        assert_eq!(seen, (0..2 * MANY).map(id).collect::<Vec<_>>());
        assert_eq!(
            ledger.sandbox.ledger_total().await,
            i64::try_from(2 * MANY).unwrap()
        );
        ledger.running.stop().await;
    }

    pub(super) async fn is_found(does: Does, reason: &str) {
        let ledger =
            Ledger::<Db>::with(post::handler(), Calls::with("m-40", does), many(), |b| b).await;
        ledger.sandbox.until_acked().await;
        ledger.harmed_nobody_but(&[40]).await;
        assert_eq!(ledger.sandbox.dead_letters().await, [reason]);
        let calls = ledger.calls.all();
        // Batches of 32, 16, 8, 4 and 2, then alone, and once more for each attempt.
        let with_it = calls.iter().filter(|call| call.contains(&id(40))).count();
        assert!(with_it <= 5 + 1 + 2, "{with_it} calls with it");
        assert!(calls.len() <= 4 + 2 * 5 + 2, "{} calls", calls.len());
        ledger.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_message_is_isolated_by_bisection_without_affecting_others() {
        is_found(Does::Fail, "attempts_exhausted").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hanging_message_is_isolated_by_bisection_without_affecting_others() {
        is_found(Does::Hang, "attempts_exhausted").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_rolls_back_the_batch_is_isolated_by_bisection_without_affecting_others()
    {
        if Db::REFUSES_ROLLBACK {
            let calls = Calls::with("m-40", Does::RollBack);
            let ledger =
                Ledger::<Db>::with(post::handler(), calls, many(), |builder| builder).await;
            ledger.sandbox.until_acked().await;
            ledger.harmed_nobody_but(&[]).await;
            ledger.running.stop().await;
        } else {
            is_found(Does::RollBack, "attempts_exhausted").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_commits_the_batch_is_reported_or_rejected_and_nothing_is_lost() {
        match <Db as Ending>::COMMIT {
            Commit::Refused => is_found(Does::Commit, "attempts_exhausted").await,
            Commit::Ignored => {
                let calls = Calls::with("m-40", Does::Commit);
                let ledger =
                    Ledger::<Db>::with(post::handler(), calls, many(), |builder| builder).await;
                ledger.sandbox.until_acked().await;
                ledger.harmed_nobody_but(&[]).await;
                ledger.running.stop().await;
            }
            Commit::Done => {
                let calls = Calls::with("m-40", Does::Commit);
                let ledger =
                    Ledger::<Db>::with(post::handler(), calls, many(), |builder| builder).await;
                ledger.sandbox.until_acked().await;
                let told =
                    "SELECT message_id FROM inbox_dead_letters WHERE reason = 'handler_committed'";
                let told = ledger.sandbox.texts(told).await;
                assert!(told.contains(&id(40)), "{told:?}");
                for number in 0..MANY {
                    let id = id(number);
                    assert_eq!(ledger.sandbox.ledger_rows(&id).await, 1, "{id}");
                    assert_eq!(ledger.sandbox.acks(&id), 1, "{id}");
                }
                ledger.running.stop().await;
            }
        }
    }
);

#[inbox_handler(consumer = "ledger", batch(max = 8, linger = "2s"))]
async fn post_slowly(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
    State(calls): State<Calls>,
) -> Result<(), HandlerError> {
    for order in &orders {
        bill!(Postgres, **order, order.id(), tx);
    }
    calls.play(ids(&orders), tx).await
}

#[inbox_handler(
    consumer = "ledger",
    batch(max = 32),
    order_by = "key",
    after_dead_letter = "continue"
)]
async fn post_in_order(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
    State(calls): State<Calls>,
) -> Result<(), HandlerError> {
    postgres::post(orders, tx, State(calls)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_messages_arrive_in_order_in_as_few_batches_as_the_limit_allows() {
    let ledger =
        Ledger::<Postgres>::with(postgres::post::handler(), Calls::default(), many(), |b| b).await;
    ledger.sandbox.until_acked().await;
    ledger.harmed_nobody_but(&[]).await;
    let calls = ledger.calls.all();
    assert_eq!(calls.concat(), (0..MANY).map(id).collect::<Vec<_>>());
    assert!(calls.iter().all(|call| call.len() <= 32), "{calls:?}");
    // The first call may start before the other messages are fetched.
    assert!(calls.len() <= 4, "{} calls", calls.len());
    ledger.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecodable_message_is_removed_from_the_batch_without_affecting_others() {
    let broken = [3_usize, 4, 40];
    let messages = (0..MANY).map(|number| match broken.contains(&number) {
        true => Envelope::new("{")
            .id(id(number))
            .message_type("OrderPlaced"),
        false => order(&id(number)),
    });
    let ledger =
        Ledger::<Postgres>::with(postgres::post::handler(), Calls::default(), messages, |b| b)
            .await;
    ledger.sandbox.until_acked().await;
    ledger.harmed_nobody_but(&broken).await;
    assert_eq!(ledger.sandbox.dead_letters().await, ["undecodable"; 3]);
    let expected: Vec<_> = (0..MANY)
        .filter(|number| !broken.contains(number))
        .map(id)
        .collect();
    assert_eq!(
        ledger.calls.all().concat(),
        expected,
        "each good one is seen once"
    );
    ledger.running.stop().await;
}

#[tokio::test]
async fn the_halves_of_a_failed_batch_keep_the_order_of_each_key() {
    const KEYS: usize = 3;
    let messages = many()
        .enumerate()
        .map(|(number, message)| message.key((number % KEYS).to_string()));
    let ledger = Ledger::<Postgres>::with(
        post_in_order::handler(),
        Calls::with("m-10", Does::Reject),
        messages,
        |b| b,
    )
    .await;
    ledger.sandbox.until_acked().await;
    ledger.harmed_nobody_but(&[10]).await;
    let booked = ledger.sandbox.ledger().await;
    let numbers = booked.iter().map(|id| id[2..].parse::<usize>().unwrap());
    for key in 0..KEYS {
        assert!(
            numbers
                .clone()
                .filter(|number| number % KEYS == key)
                .is_sorted(),
            "{booked:?}"
        );
    }
    ledger.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_message_is_isolated_by_bisection_without_affecting_others() {
    postgres::is_found(Does::Reject, "rejected").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panicking_message_is_isolated_by_bisection_without_affecting_others() {
    postgres::is_found(Does::Panic, "attempts_exhausted").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_lingers_fills_up_and_one_that_is_full_does_not_wait() {
    let ledger =
        Ledger::<Postgres>::with(post_slowly::handler(), Calls::default(), [], |b| b).await;
    for number in 0..8 {
        ledger.sandbox.publish(order(&id(number)));
        eventually("it is taken", || async {
            ledger.sandbox.broker.queue_state("orders").ready == 0
        })
        .await;
    }
    ledger.sandbox.until_acked().await;
    assert_eq!(ledger.calls.all(), [(0..8).map(id).collect::<Vec<_>>()]);
    // A partial batch runs when its linger time is over.
    ledger.sandbox.deliver(order("last")).await;
    assert_eq!(ledger.calls.all().last().unwrap(), &["last"]);
    ledger.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_nacks_a_lingering_batch() {
    let ledger = Ledger::<Postgres>::with(
        post_slowly::handler(),
        Calls::default(),
        [order("m-1")],
        |b| b,
    )
    .await;
    eventually("it is taken", || async {
        ledger.sandbox.broker.queue_state("orders").outstanding == 1
    })
    .await;
    let stopped = ledger.running.stop().await;
    assert_eq!((stopped.nacked, ledger.calls.all().len()), (1, 0));
    assert_eq!(ledger.sandbox.claims_total().await, 0);
}

/// The set-based form that the documentation shows.
#[inbox_handler(consumer = "ledger", batch(max = 100))]
async fn post_as_a_set(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
) -> Result<(), HandlerError> {
    let ids: Vec<&str> = orders.iter().map(|order| order.id().as_str()).collect();
    let accounts: Vec<&str> = orders.iter().map(|order| order.account.as_str()).collect();
    let amounts: Vec<i64> = orders.iter().map(|order| order.amount).collect();
    sqlx::query("SELECT 1 FROM accounts WHERE id = ANY ($1) ORDER BY id FOR UPDATE")
        .bind(&accounts)
        .execute(&mut *tx)
        .await?;
    sqlx::query(
        "INSERT INTO ledger (msg_id, account, amount) SELECT * FROM unnest($1::text[], $2::text[], $3::bigint[])",
    )
    .bind(&ids)
    .bind(&accounts)
    .bind(&amounts)
    .execute(&mut *tx)
    .await?;
    sqlx::query(
        "UPDATE accounts SET balance = balance + due.amount FROM \
         (SELECT account, sum(amount)::bigint AS amount FROM unnest($1::text[], $2::bigint[]) AS o (account, amount) \
         GROUP BY account) AS due WHERE accounts.id = due.account",
    )
    .bind(&accounts)
    .bind(&amounts)
    .execute(&mut *tx)
    .await?;
    Ok(())
}

/// The same without arrays: a multi-row insert, and one row per account.
macro_rules! post_as_lists {
    ($name:ident, $Db:ident, $add:literal) => {
        #[inbox_handler(consumer = "ledger", batch(max = 100))]
        async fn $name(orders: Batch<OrderPlaced>, tx: &mut Tx<$Db>) -> Result<(), HandlerError> {
            let mut rows =
                QueryBuilder::<$Db>::new("INSERT INTO ledger (msg_id, account, amount) ");
            rows.push_values(&orders, |mut row, order| {
                row.push_bind(order.id().as_str().to_owned())
                    .push_bind(order.account.clone())
                    .push_bind(order.amount);
            });
            rows.build().execute(&mut *tx).await?;
            // A consistent lock order avoids deadlocks.
            let mut due = BTreeMap::new();
            for order in &orders {
                *due.entry(order.account.clone()).or_insert(0) += order.amount;
            }
            let mut sums = QueryBuilder::<$Db>::new("INSERT INTO accounts (id, balance) ");
            sums.push_values(due, |mut row, (account, amount)| {
                row.push_bind(account).push_bind(amount);
            });
            sums.push($add).build().execute(&mut *tx).await?;
            Ok(())
        }
    };
}
post_as_lists!(
    post_as_lists_on_mysql,
    MySql,
    " ON DUPLICATE KEY UPDATE balance = balance + VALUES(balance)"
);
post_as_lists!(
    post_as_lists_on_sqlite,
    Sqlite,
    " ON CONFLICT (id) DO UPDATE SET balance = balance + excluded.balance"
);

/// Runs as many workers as possible on shared accounts.
async fn sets_lose_and_double_nothing<H: Handler>(handler: H)
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(8).await;
    for account in 0..10 {
        let account = format!("INSERT INTO accounts (id, balance) VALUES ('a-{account}', 0)");
        sandbox.run(&account).await;
    }
    let message = |number: usize| {
        Envelope::new(format!(r#"{{"account":"a-{}","amount":1}}"#, number % 10))
            .id(id(number))
            .message_type("OrderPlaced")
    };
    for number in 0..3000 {
        let copies = if number % 3 == 0 { 2 } else { 1 };
        sandbox
            .broker
            .publish_copies("orders", message(number), copies);
    }
    let running = sandbox
        .inbox()
        .register(handler)
        .concurrency(workers::<H::Db>(4))
        .start()
        .await;
    sandbox.until_acked().await;
    assert_eq!(sandbox.ledger_total().await, 3000);
    assert_eq!(sandbox.claims_total().await, 3000);
    for account in 0..10 {
        assert_eq!(sandbox.balance(&format!("a-{account}")).await, 300);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn set_based_batches_on_shared_rows_lose_and_duplicate_nothing_on_postgres() {
    sets_lose_and_double_nothing(post_as_a_set::handler()).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn set_based_batches_on_shared_rows_lose_and_duplicate_nothing_on_mysql() {
        sets_lose_and_double_nothing(post_as_lists_on_mysql::handler()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn set_based_batches_on_shared_rows_lose_and_duplicate_nothing_on_sqlite() {
        sets_lose_and_double_nothing(post_as_lists_on_sqlite::handler()).await;
    }
}
