//! Runs a closure as the handler of an inbox.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, order};
use inbox_lend::lend;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, PgExecutor, Postgres};

pub(crate) type Result<T = ()> = std::result::Result<T, HandlerError>;

/// One call of the handler.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) id: String,
    /// Starts at 1, and also counts the runs that cost no attempt.
    pub(crate) number: usize,
}

type Function = dyn Fn(&mut Tx<Postgres>, Run) -> BoxFuture<'_, Result> + Send + Sync;

#[derive(Clone)]
pub(crate) struct Work {
    function: Arc<Function>,
    runs: Arc<Mutex<HashMap<String, usize>>>,
}

impl Work {
    pub(crate) fn new(
        function: impl Fn(&mut Tx<Postgres>, Run) -> BoxFuture<'_, Result> + Send + Sync + 'static,
    ) -> Self {
        Self {
            function: Arc::new(function),
            runs: Arc::default(),
        }
    }

    /// Returns a handler that does nothing but lend its transaction.
    pub(crate) fn lent<F: Future<Output = Result> + Send + 'static>(
        work: impl FnOnce(String, Run) -> F + Copy + Send + Sync + 'static,
    ) -> Self {
        Self::new(move |tx, run| Box::pin(lend(tx, move |url| work(url, run))))
    }

    /// Adds the handler, which dead-letters a message as soon as a failure counts as an attempt.
    pub(crate) fn register(&self, inbox: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
        inbox
            .state(self.clone())
            .register(run_work::handler())
            .fast_retries()
            .fast_polls()
    }

    /// Processes the messages one by one in a new database, on one session.
    pub(crate) async fn on(&self, ids: &[&str]) -> Sandbox<Postgres> {
        let sandbox = Postgres::fresh(10).await;
        let running = self.register(sandbox.inbox().concurrency(1)).start().await;
        for id in ids {
            sandbox.deliver(order(id)).await;
        }
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        sandbox
    }
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn run_work(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(work): State<Work>,
) -> Result {
    let id = id.as_str().to_owned();
    let number = *work
        .runs
        .lock()
        .unwrap()
        .entry(id.clone())
        .and_modify(|runs| *runs += 1)
        .or_insert(1);
    (work.function)(tx, Run { id, number }).await
}

/// Keeps only an error's text, because the inbox does not know another driver's types either.
pub(crate) fn foreign(error: impl Into<HandlerError>) -> HandlerError {
    HandlerError::new(error.into().to_string())
}

pub(crate) async fn connect(url: &str) -> Result<PgConnection> {
    PgConnection::connect(url).await.map_err(foreign)
}

pub(crate) async fn run(on: impl PgExecutor<'_>, sql: &str) -> Result {
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(on)
        .await
        .map(drop)
        .map_err(foreign)
}

/// Adds a row to the ledger.
pub(crate) async fn write(on: impl PgExecutor<'_>, entry: &str) -> Result {
    let insert =
        sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, $1)");
    insert
        .bind(entry)
        .execute(on)
        .await
        .map(drop)
        .map_err(foreign)
}

pub(crate) fn folder(url: &str) -> PathBuf {
    url.parse::<PgConnectOptions>()
        .unwrap()
        .get_socket()
        .unwrap()
        .clone()
}

/// Asserts that the dead letters contain these texts, in this order.
pub(crate) async fn assert_dead_letters(sandbox: &Sandbox<Postgres>, expected: &[&str]) {
    let texts = sandbox.dead_letter_texts().await;
    assert_eq!(texts.len(), expected.len(), "{texts:#?}");
    for (text, expected) in texts.iter().zip(expected) {
        assert!(text.contains(expected), "`{expected}` is not in: {text}");
    }
}
