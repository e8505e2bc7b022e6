//! Support code for the tests of several brokers.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::{OrderPlaced, Sandbox, bill, eventually};
use inbox_runtime::adapter::{IntoSourceConfig, Source};
use inbox_runtime::monitor::{Condition, Monitor};
use inbox_runtime::{HandlerError, InboxBuilder, InboxDatabase, MessageId, Tx, inbox_handler};
use sqlx::Sqlite;
use tokio::sync::Semaphore;

/// Records the handler's runs, and controls its behavior by message id.
#[derive(Clone)]
pub(super) struct Runs(Arc<RunsState>);

struct RunsState {
    /// The message id and the start of each run, in order.
    entries: Mutex<Vec<(String, Instant)>>,
    /// Each permit releases one `slow-..` message.
    permits: Semaphore,
}

impl Runs {
    pub(super) fn new() -> Self {
        Self(Arc::new(RunsState {
            entries: Mutex::default(),
            permits: Semaphore::new(0),
        }))
    }

    pub(super) fn enter(&self, id: &str) {
        let mut entries = self.0.entries.lock().unwrap();
        entries.push((id.to_owned(), Instant::now()));
    }

    /// Returns the message id of each run, in order.
    pub(super) fn entered(&self) -> Vec<String> {
        let entries = self.0.entries.lock().unwrap();
        entries.iter().map(|(id, _)| id.clone()).collect()
    }

    /// Returns the start of each run of one message.
    pub(super) fn entries(&self, id: &str) -> Vec<Instant> {
        let entries = self.0.entries.lock().unwrap();
        let matching = entries.iter().filter(|(entered, _)| entered == id);
        matching.map(|(_, start)| *start).collect()
    }

    pub(super) async fn wait(&self) {
        self.0.permits.acquire().await.unwrap().forget();
    }

    /// Releases `n` slow messages.
    pub(super) fn pass(&self, n: usize) {
        self.0.permits.add_permits(n);
    }
}

pub(super) fn recorded<Db: InboxDatabase>(
    builder: InboxBuilder<Db>,
    runs: &Runs,
    source: impl Source,
) -> (InboxBuilder<Db>, Record) {
    let (source, record) = Recorded::new(source);
    let builder = builder.source("orders", source).state(runs.clone());
    (builder, record)
}

#[inbox_handler(consumer = "billing", max_attempts = 4)]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

/// Returns an inbox that bills every message, for tests in which the database does not matter.
pub(super) fn billing(
    sandbox: &Sandbox<Sqlite>,
    source: impl IntoSourceConfig,
) -> InboxBuilder<Sqlite> {
    sandbox
        .builder()
        .source("orders", source)
        .register(charge::handler())
}

pub(super) async fn until_billed(sandbox: &Sandbox<Sqlite>, id: &str) {
    eventually(id, || async { sandbox.ledger_rows(id).await > 0 }).await;
    sandbox.assert_stored_once(id).await;
}

/// Waits until the first source is down with an error that contains all of `words`.
pub(super) async fn until_reported(monitor: &Monitor, words: &[&str]) -> String {
    let mut told = String::new();
    for _ in 0..3000 {
        if let Condition::Down { error, .. } = &monitor.health().sources[0].1 {
            told.clone_from(error);
            if words.iter().all(|word| told.contains(word)) {
                return told;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{words:?} not reported within a minute: {told}");
}
