//! A message never overtakes an earlier, unfinished message of its key, and a key that waits holds up no other.

mod dead_letters;
mod generated;
mod missing;
mod retries;
mod sources;
mod stalls;
mod waiting;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{
    Batch, Envelope, HandlerError, InboxBuilder, MessageId, State, Steps, Tx, inbox_handler,
};
use sqlx::Executor as _;

const SOON: Duration = Duration::from_millis(30);

/// Longer than a message waits in memory, and than any test runs.
const HOUR: Duration = Duration::from_hours(1);

/// What one run of a handler does after it has billed its message.
#[derive(Debug, Clone, Copy)]
enum Run {
    Fail,
    Panic,
    RetryAfter(Duration),
    Postpone(Duration),
    TooEarly(Duration),
    Reject,
    Sql(&'static str),
}

/// The first runs of some messages. All other runs succeed.
#[derive(Clone, Default)]
struct Plan {
    runs: Arc<Mutex<HashMap<String, VecDeque<Run>>>>,
    /// The size of each batch that has run.
    batches: Arc<Mutex<Vec<usize>>>,
}

impl Plan {
    fn set(&self, id: &str, runs: impl IntoIterator<Item = Run>) {
        let runs = runs.into_iter().collect();
        self.runs.lock().unwrap().insert(id.to_owned(), runs);
    }

    /// Returns the statement that this run must execute, if it does not fail by itself.
    fn next(&self, id: &MessageId) -> Result<Option<&'static str>, HandlerError> {
        let run = (self.runs.lock().unwrap().get_mut(id.as_str())).and_then(VecDeque::pop_front);
        Err(match run {
            None => return Ok(None),
            Some(Run::Sql(statement)) => return Ok(Some(statement)),
            Some(Run::Panic) => panic!("as planned"),
            Some(Run::Fail) => HandlerError::new("as planned"),
            Some(Run::Reject) => HandlerError::reject("as planned"),
            Some(Run::RetryAfter(delay)) => HandlerError::retry_after(delay, "as planned"),
            Some(Run::Postpone(delay)) => HandlerError::postpone(delay, "as planned"),
            Some(Run::TooEarly(delay)) => HandlerError::too_early(delay, "as planned"),
        })
    }
}

/// The handlers of one database. All belong to one consumer.
trait Handlers: TestDatabase {
    /// Statements that fail with a conflict, and by losing their connection.
    const FAULTS: &[&str];

    fn by_source() -> impl Handler<Db = Self>;
    fn by_payload() -> impl Handler<Db = Self>;
    fn lenient() -> impl Handler<Db = Self>;
    fn shared() -> impl Handler<Db = Self>;
    fn batched() -> impl Handler<Db = Self>;
    fn with_steps() -> impl Handler<Db = Self>;
    fn stored() -> impl Handler<Db = Self>;
    fn stored_refunds() -> impl Handler<Db = Self>;
}

const fn faults(database: &str) -> &'static [&'static str] {
    match database.as_bytes()[0] {
        b'P' => &[
            "DO $$ BEGIN RAISE deadlock_detected; END $$",
            "SELECT pg_terminate_backend(pg_backend_pid())",
        ],
        b'M' => &[
            "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
            "KILL CONNECTION_ID()",
        ],
        _ => &[],
    }
}

on_each_database!(
    async fn book(
        order: &OrderPlaced,
        id: &MessageId,
        tx: &mut Tx<Db>,
        plan: &Plan,
    ) -> Result<(), HandlerError> {
        bill!(Db, *order, id, tx);
        if let Some(statement) = plan.next(id)? {
            tx.execute(statement).await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "ledger", on = "OrderPlaced")]
    async fn by_source(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        book(&order, &id, tx, &plan).await
    }

    #[inbox_handler(consumer = "ledger", order_by = "payload:/account")]
    async fn by_payload(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        book(&order, &id, tx, &plan).await
    }

    #[inbox_handler(consumer = "ledger", order_by = "payload:/account", after_dead_letter = "continue")]
    async fn lenient(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        book(&order, &id, tx, &plan).await
    }

    #[inbox_handler(consumer = "ledger", batch(max = 8))]
    async fn batched(orders: Batch<OrderPlaced>, tx: &mut Tx<Db>, State(plan): State<Plan>) -> Result<(), HandlerError> {
        plan.batches.lock().unwrap().push(orders.len());
        for order in &orders {
            book(order, order.id(), tx, &plan).await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "ledger")]
    async fn with_steps(order: OrderPlaced, steps: Steps<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        steps.run("call", |_| async { Ok::<_, HandlerError>(()) }).await?;
        book(&order, &id, &mut *steps.begin().await, &plan).await
    }

    #[inbox_handler(consumer = "ledger", mode = "stored", order_by = "payload:/account")]
    async fn stored(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        book(&order, &id, tx, &plan).await
    }

    #[inbox_handler(consumer = "ledger", mode = "stored", on = "Refunded")]
    async fn stored_refunds(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId, State(plan): State<Plan>) -> Result<(), HandlerError> {
        book(&order, &id, tx, &plan).await
    }

    impl Handlers for Db {
        const FAULTS: &[&str] = faults(<Self as sqlx::Database>::NAME);

        fn by_source() -> impl Handler<Db = Self> {
            by_source::handler()
        }

        fn by_payload() -> impl Handler<Db = Self> {
            by_payload::handler()
        }

        fn lenient() -> impl Handler<Db = Self> {
            lenient::handler()
        }

        fn shared() -> impl Handler<Db = Self> {
            by_source::handler().messages_per_transaction(8)
        }

        fn batched() -> impl Handler<Db = Self> {
            batched::handler()
        }

        fn with_steps() -> impl Handler<Db = Self> {
            with_steps::handler()
        }

        fn stored() -> impl Handler<Db = Self> {
            stored::handler()
        }

        fn stored_refunds() -> impl Handler<Db = Self> {
            stored_refunds::handler()
        }
    }
);

/// Returns the message `id`, whose key is the part before its hyphen.
fn keyed(id: &str) -> Envelope {
    let (key, _) = id.split_once('-').unwrap();
    Envelope::new(format!(r#"{{"account":"{key}","amount":1}}"#))
        .id(id)
        .message_type("OrderPlaced")
        .key(key)
}

fn ids(key: &str, numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    Vec::from_iter(numbers.into_iter().map(|number| format!("{key}-{number}")))
}

struct Shop<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    plan: Plan,
}

impl<Db: TestDatabase> Shop<Db> {
    async fn new() -> Self {
        Self {
            sandbox: Db::fresh(10).await,
            plan: Plan::default(),
        }
    }

    fn inbox(&self) -> InboxBuilder<Db> {
        self.configure(self.sandbox.inbox())
    }

    fn configure(&self, builder: InboxBuilder<Db>) -> InboxBuilder<Db> {
        builder.state(self.plan.clone()).fast_retries().fast_polls()
    }

    fn publish(&self, ids: impl IntoIterator<Item: AsRef<str>>) {
        for id in ids {
            self.sandbox.publish(keyed(id.as_ref()));
        }
    }

    /// Returns the messages of a key in the order of their effects.
    async fn booked(&self, key: &str) -> Vec<String> {
        let select = format!("SELECT msg_id FROM ledger WHERE msg_id LIKE '{key}-%' ORDER BY id");
        self.sandbox.texts(&select).await
    }

    /// Waits until the broker and the table of waiting messages are empty.
    async fn until_finished(&self) {
        self.sandbox.until_acked().await;
        let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
        self.sandbox.until_count(0, unfinished).await;
    }

    /// Ends the delays of the parked messages, as an operator would.
    async fn retry_now(&self) {
        let (admin, all) = (
            self.sandbox.admin().await,
            inbox_runtime::admin::Filter::new().all_consumers(),
        );
        eventually("a message is delayed", || async {
            admin.messages().count_delayed(&all).await.unwrap() > 0
        })
        .await;
        admin.messages().retry_now(&all, drop).await.unwrap();
    }
}
