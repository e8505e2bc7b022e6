//! Handlers that follow a separate script for each message.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::memory::{Effect, MemoryBroker};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::{HandlerError, Inbox, InboxBuilder, InboxDatabase, MessageId, Tx};
use sqlx::{AssertSqlSafe, Executor as _, Pool, Row as _, Sqlite};

use crate::dispatch::Serve as _;
use crate::orders::order;
use crate::running::{BuilderExt as _, Running};
use crate::waiting::{all_acked, eventually};
use crate::{Sandbox, TestDatabase};

/// An action that a handler takes after billing its message.
#[derive(Debug, Clone)]
pub enum Step {
    /// Runs SQL, records the result, and ignores any error.
    Swallow(String),
    /// Runs SQL and returns its error.
    Run(String),
    /// Returns an error.
    Fail(&'static str),
    /// Runs SQL, and wraps its error in one that has no `source()`.
    RunHidden(String),
    /// Sends SQL, and drops the future after a short wait.
    Abandon(String),
    /// Panics.
    Panic(&'static str),
    /// Sleeps without using the database.
    Sleep(Duration),
    /// Waits until the flag is set, without using the database.
    Until(Arc<AtomicBool>),
}

/// Creates a [`Step::Swallow`].
pub fn swallow(sql: impl Into<String>) -> Step {
    Step::Swallow(sql.into())
}

/// Creates a [`Step::Run`].
pub fn run(sql: impl Into<String>) -> Step {
    Step::Run(sql.into())
}

/// The steps for each message, and a record of their results. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Script(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    steps: HashMap<String, Vec<Vec<Step>>>,
    starts: HashMap<String, Vec<Instant>>,
    answers: HashMap<String, Vec<String>>,
}

impl Script {
    /// Sets the steps for every run of a message.
    #[must_use]
    pub fn always(self, id: &str, steps: impl IntoIterator<Item = Step>) -> Self {
        self.first(id, [steps.into_iter().collect()])
    }

    /// Sets the steps for the first run of a message. Later runs only bill.
    #[must_use]
    pub fn once(self, id: &str, steps: impl IntoIterator<Item = Step>) -> Self {
        self.first(id, [steps.into_iter().collect(), Vec::new()])
    }

    /// Sets the steps for each of the first runs of a message. Later runs repeat the last entry.
    #[must_use]
    pub fn first(self, id: &str, runs: impl IntoIterator<Item = Vec<Step>>) -> Self {
        self.change(|state| {
            state
                .steps
                .insert(id.to_owned(), runs.into_iter().collect())
        });
        self
    }

    /// Returns how often the handler ran for a message.
    #[must_use]
    pub fn runs(&self, id: &str) -> usize {
        self.starts(id).len()
    }

    /// Returns the start time of each run for a message.
    #[must_use]
    pub fn starts(&self, id: &str) -> Vec<Instant> {
        self.change(|state| state.starts.get(id).cloned().unwrap_or_default())
    }

    /// Returns the result of each statement that ran for a message, in order.
    ///
    /// A result is the first column of the last row, "" if there are no rows, or "error " followed by the error code.
    #[must_use]
    pub fn answers(&self, id: &str) -> Vec<String> {
        self.change(|state| state.answers.get(id).cloned().unwrap_or_default())
    }

    /// Runs the steps of a message, which may return an error or panic.
    pub async fn play<Db: ScriptDatabase>(
        &self,
        id: &MessageId,
        tx: &mut Tx<Db>,
    ) -> Result<(), HandlerError> {
        for step in self.enter(id.as_str()) {
            match step {
                Step::Swallow(sql) => drop(self.ask(id, tx, &sql).await),
                Step::Run(sql) => drop(self.ask(id, tx, &sql).await?),
                Step::RunHidden(sql) => {
                    let answer = self.ask(id, tx, &sql).await;
                    answer.map_err(|error| format!("hidden: {error}"))?;
                }
                Step::Abandon(sql) => {
                    let asked = Db::ask(tx, &sql);
                    let _ = tokio::time::timeout(Duration::from_millis(50), asked).await;
                }
                Step::Fail(text) => return Err(text.into()),
                Step::Panic(text) => panic!("{text}"),
                Step::Sleep(time) => tokio::time::sleep(time).await,
                Step::Until(flag) => {
                    eventually("the handler is released", || async {
                        flag.load(Ordering::SeqCst)
                    })
                    .await;
                }
            }
        }
        Ok(())
    }

    async fn ask<Db: ScriptDatabase>(
        &self,
        id: &MessageId,
        tx: &mut Tx<Db>,
        sql: &str,
    ) -> Result<String, sqlx::Error> {
        let answer = Db::ask(tx, sql).await;
        let noted = match &answer {
            Ok(value) => value.clone(),
            Err(error) => {
                let code = error.as_database_error().and_then(|e| e.code());
                format!("error {}", code.unwrap_or_default())
            }
        };
        self.change(|state| {
            let answers = state.answers.entry(id.as_str().to_owned()).or_default();
            answers.push(noted);
        });
        answer
    }

    fn enter(&self, id: &str) -> Vec<Step> {
        self.change(|state| {
            let starts = state.starts.entry(id.to_owned()).or_default();
            starts.push(Instant::now());
            let run = starts.len();
            let Some(runs) = state.steps.get(id) else {
                return Vec::new();
            };
            runs.get(run - 1)
                .or_else(|| runs.last())
                .cloned()
                .unwrap_or_default()
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A database on which a handler can run any SQL.
pub trait ScriptDatabase: InboxDatabase {
    /// Runs SQL in the handler's transaction. Returns the first column of the last row as text, or "".
    fn ask(
        tx: &mut Tx<Self>,
        sql: &str,
    ) -> impl Future<Output = Result<String, sqlx::Error>> + Send;
}

#[cfg(feature = "servers")]
impl ScriptDatabase for sqlx::Postgres {
    async fn ask(tx: &mut Tx<Self>, sql: &str) -> Result<String, sqlx::Error> {
        let rows = tx.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        // A simple query returns every type as text.
        let text = rows.last().map(|row| {
            row.try_get_raw(0)
                .ok()
                .and_then(|value| value.as_str().ok().map(str::to_owned))
        });
        Ok(text.flatten().unwrap_or_default())
    }
}

#[cfg(feature = "servers")]
impl ScriptDatabase for sqlx::MySql {
    async fn ask(tx: &mut Tx<Self>, sql: &str) -> Result<String, sqlx::Error> {
        let rows = tx.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        // A simple query returns every type as text.
        let text = rows
            .last()
            .and_then(|row| row.try_get_unchecked::<Vec<u8>, _>(0).ok());
        Ok(text
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default())
    }
}

impl ScriptDatabase for Sqlite {
    async fn ask(tx: &mut Tx<Self>, sql: &str) -> Result<String, sqlx::Error> {
        let rows = tx.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?;
        let text = rows.last().map(|row| row.try_get_unchecked::<String, _>(0));
        Ok(text.and_then(Result::ok).unwrap_or_default())
    }
}

/// An inbox with one worker, whose handler follows a script.
#[derive(Debug)]
pub struct Stage {
    /// The broker. The inbox consumes its queue `orders`.
    pub broker: MemoryBroker,
    /// The handler's script.
    pub script: Script,
    /// The inbox's counters and health.
    pub monitor: Monitor,
    running: Running,
}

impl Stage {
    /// Builds and starts the inbox.
    ///
    /// Retries start after 20 ms. Delays of a few seconds stay in memory, so that jitter does not decide whether a
    /// message is parked.
    pub async fn start<H: Handler<Db: InboxDatabase>>(
        pool: &Pool<H::Db>,
        script: Script,
        handler: H,
        configure: impl FnOnce(InboxBuilder<H::Db>) -> InboxBuilder<H::Db>,
    ) -> Self {
        let broker = MemoryBroker::new();
        let retry = RetryPolicy::default()
            .first_delay(Duration::from_millis(20))
            .max_delay_in_memory(Duration::from_secs(8));
        let builder = Inbox::builder(pool.clone())
            .source("orders", broker.queue("orders"))
            .serve(handler)
            .state(script.clone())
            .concurrency(1)
            .retry(retry);
        let running = configure(builder).start().await;
        // Opening the source writes, which a test's lock would prevent.
        running.until_ready().await;
        Self {
            broker,
            script,
            monitor: running.monitor(),
            running,
        }
    }

    /// Publishes a message.
    pub fn publish(&self, id: &str) {
        self.broker.publish("orders", order(id));
    }

    /// Publishes a message and waits until all messages are acked.
    pub async fn deliver(&self, id: &str) {
        self.publish(id);
        all_acked(&self.broker).await;
    }

    /// Like [`deliver`](Self::deliver), but marks the message as redelivered.
    pub async fn redeliver(&self, id: &str) {
        self.broker.publish_redelivered("orders", order(id));
        all_acked(&self.broker).await;
    }

    /// Waits until all messages are acked, and no parked one is left.
    pub async fn until_finished<Db: TestDatabase>(&self, sandbox: &Sandbox<Db>) {
        all_acked(&self.broker).await;
        let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
        sandbox.until_count(0, unfinished).await;
    }

    /// Waits until at least `count` tries have failed, whether or not they cost an attempt.
    pub async fn until_failed_tries(&self, count: u64) {
        eventually(&format!("{count} failed tries"), || async {
            let total = self.monitor.total();
            let faults = total.conflicts + total.infrastructure + total.unknown_commits;
            total.failures + total.in_progress_elsewhere + faults >= count
        })
        .await;
    }

    /// Returns how often a message was acked.
    #[must_use]
    pub fn acks(&self, id: &str) -> usize {
        let verdicts = self.verdicts(id);
        verdicts.iter().filter(|v| **v == Disposition::Ack).count()
    }

    /// Returns how each delivery of a message was settled, in order.
    ///
    /// # Panics
    ///
    /// Panics if a delivery was settled twice, or with another assignment's token.
    #[must_use]
    pub fn verdicts(&self, id: &str) -> Vec<Disposition> {
        let settled = self.broker.settled();
        let of_it = settled
            .iter()
            .filter(|settled| settled.message_id.as_deref() == Some(id));
        of_it
            .map(|settled| {
                assert_eq!(settled.effect, Effect::Done, "{settled:?}");
                settled.disposition
            })
            .collect()
    }

    /// Shuts the inbox down.
    pub async fn stop(self) {
        self.running.stop().await;
    }
}
