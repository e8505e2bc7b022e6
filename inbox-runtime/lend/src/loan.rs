//! Shares the handler's transaction between the driver's connections.
//!
//! A connection holds the transaction for one request, or from its BEGIN to its COMMIT. The others wait meanwhile,
//! because its rollback would also undo their statements.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use inbox_core::__internal::{WatchedLoan, unwatched, watch_loan};
use inbox_core::{HandlerError, Tx};
use parking_lot::Mutex;
use pgwire::messages::response::TransactionStatus;
use sqlx::{Connection as _, Postgres, SqlStr};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::command::Modes;
use crate::connection::{Connection, Forward, Request};
use crate::defaults::{Defaults, DriverSettings};
use crate::failure::{Failure, Failures, IDLE_LIMIT, LINGER_LIMIT, outage};
use crate::forward;
use crate::local::LocalSettings;
use crate::prepare::Prepared;
use crate::savepoint::{roll_back, set_modes};
use crate::socket::Listener;

/// How long the connections get to close after the loan has ended. Drivers close a dropped connection in a background
/// task, and log an error if the socket is gone first.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// How many connections may close after the loan has failed for good. A pool whose setup fails hides the error, and
/// would reconnect until the handler's timeout.
const MAX_RECONNECTS: u32 = 5;

/// The size of the longest text that stays in the statement cache after its loan. Diesel's batch inserts have another
/// text for each number of rows, and the plans of a hundred such texts can take 170 MB in each server process.
const MAX_CACHED_BYTES: usize = 16 << 10;

pub(crate) struct Loan<'t> {
    tx: tokio::sync::Mutex<&'t mut Tx<Postgres>>,
    /// Locked after `tx`.
    defaults: tokio::sync::Mutex<Defaults>,
    server_version: u32,
    /// Since when the connection that holds the transaction has been waiting for its driver.
    idle_since: Mutex<Option<Instant>>,
    failures: Mutex<Failures>,
    /// The statements that the driver has prepared, but not run.
    unused: Mutex<Vec<SqlStr>>,
    has_large_statement: AtomicBool,
    /// The work has returned `Ok`, but a task that it has spawned may still be writing.
    succeeded: CancellationToken,
    /// No more statements start. One that is running is finished, so that its error cannot reach a later one.
    ended: CancellationToken,
    /// Set only in the test kit.
    watched: Option<WatchedLoan>,
}

impl<'t> Loan<'t> {
    pub(crate) fn new(tx: &'t mut Tx<Postgres>) -> Self {
        Self {
            server_version: tx.server_version_num().unwrap_or_default(),
            watched: watch_loan(tx),
            tx: tokio::sync::Mutex::new(tx),
            defaults: tokio::sync::Mutex::default(),
            idle_since: Mutex::default(),
            failures: Mutex::default(),
            unused: Mutex::default(),
            has_large_statement: AtomicBool::new(false),
            succeeded: CancellationToken::new(),
            ended: CancellationToken::new(),
        }
    }

    /// Ends the loan when its connections have closed, or immediately if it has failed.
    pub(crate) fn end(&self, is_work_ok: bool) {
        if is_work_ok && self.failure().is_none() {
            self.succeeded.cancel();
        } else {
            self.ended.cancel();
        }
    }

    /// Returns the reason why the loan cannot succeed, which the work may have ignored.
    pub(crate) fn failure(&self) -> Option<HandlerError> {
        self.failures.lock().fatal()
    }

    /// Adds the cause to the work's error.
    pub(crate) fn explain(&self, error: HandlerError) -> BoxFuture<'_, HandlerError> {
        Box::pin(async move {
            if let Some(own) = self.failures.lock().own() {
                return own;
            }
            if let Some(cause) = self.failures.lock().cause_of(&error) {
                return cause.into_error(Some(error));
            }
            // The driver may have failed on a stale description, such as that of a type that was dropped.
            if !self.unused.lock().is_empty() {
                self.clear_cache().await;
            }
            error
        })
    }

    /// Serves connections until the loan has [ended](Self::end) and they are closed. After an error, drop the work.
    // Boxed so that it is compiled here, and not again in each application.
    pub(crate) fn serve(&self, listener: Listener) -> BoxFuture<'_, Result<(), HandlerError>> {
        Box::pin(async move {
            let mut connections = FuturesUnordered::new();
            let (mut ended, mut reconnects) = (pin!(self.ended.cancelled()), 0);
            let mut overdue = pin!(async {
                self.succeeded.cancelled().await;
                sleep(LINGER_LIMIT).await;
            });
            let mut has_connected = false;
            loop {
                let are_all_closed = connections.is_empty();
                tokio::select! {
                    biased;
                    () = &mut ended => break,
                    () = &mut overdue, if !are_all_closed => {
                        self.failures.lock().record(&Failure::StillOpen);
                        self.ended.cancel();
                    }
                    Some(()) = connections.next() => {
                        if let Some(error) = self.failure() {
                            reconnects += 1;
                            if reconnects == MAX_RECONNECTS {
                                return Err(error);
                            }
                        }
                    }
                    wire = listener.accept() => {
                        let conn = Connection::new(wire.map_err(outage)?, self.server_version);
                        connections.push(self.serve_one(conn));
                        has_connected = true;
                    }
                    () = self.succeeded.cancelled(), if are_all_closed => {
                        if !has_connected && let Some(watched) = &self.watched {
                            watched.record_unused();
                        }
                        break;
                    }
                }
            }
            drop(listener);
            while connections.next().await.is_some() {}
            if self.has_large_statement.load(Relaxed) {
                self.clear_cache().await;
            }
            Ok(())
        })
    }

    /// Gives the handler its own settings back. Call this once [`serve`](Self::serve) has ended.
    pub(crate) fn restore_settings(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut tx = self.tx.lock().await;
            // After an error, only a rollback can follow, which restores them too.
            let _ = self.switch_to(DriverSettings::default(), &mut tx).await;
        })
    }

    async fn switch_to(
        &self,
        driver: DriverSettings,
        tx: &mut Tx<Postgres>,
    ) -> Result<(), Failure> {
        if self.failures.lock().is_aborted {
            return Ok(());
        }
        let switched = self.defaults.lock().await.switch_to(driver, tx).await;
        switched
            .map_err(Failure::from)
            .inspect_err(|failure| self.failures.lock().record_outside_transaction(failure))
    }

    async fn clear_cache(&self) {
        // If the connection is lost, the next statement reports that.
        let _ = unwatched(*self.tx.lock().await)
            .clear_cached_statements()
            .await;
    }

    async fn serve_one(&self, mut conn: Connection) {
        while let Some(request) = self.next(&mut conn).await {
            let result = self.outside_transaction(&mut conn, request).await;
            self.report(&mut conn, result);
        }
        let _ = timeout(CLOSE_TIMEOUT, wait_for_close(conn)).await;
    }

    /// Returns the next request, or `None` once the driver has left or the loan has ended.
    async fn next(&self, conn: &mut Connection) -> Option<Request> {
        loop {
            let next = tokio::select! {
                biased;
                () = self.ended.cancelled() => None,
                next = conn.next() => next,
            };
            match next? {
                Ok(request) => return Some(request),
                Err(failure) => self.report(conn, Err(failure)),
            }
        }
    }

    /// Waits for the transaction, and gives it the driver's settings.
    async fn wait_for_turn(
        &self,
        driver: DriverSettings,
    ) -> Result<tokio::sync::MutexGuard<'_, &'t mut Tx<Postgres>>, Failure> {
        let deadlock = async {
            let mut since = Instant::now();
            loop {
                sleep_until(since + IDLE_LIMIT).await;
                since = match *self.idle_since.lock() {
                    Some(idle_since) if idle_since <= since => return,
                    Some(idle_since) => idle_since,
                    None => Instant::now(),
                };
            }
        };
        let mut tx = tokio::select! {
            biased;
            () = self.ended.cancelled() => return Err(Failure::Ended),
            tx = self.tx.lock() => tx,
            () = deadlock => return Err(Failure::Deadlock),
        };
        self.switch_to(driver, &mut tx).await?;
        Ok(tx)
    }

    async fn outside_transaction(
        &self,
        conn: &mut Connection,
        request: Request,
    ) -> Result<(), Failure> {
        match request {
            Request::Forward(request) => {
                let mut tx = self.wait_for_turn(conn.settings).await?;
                let result = self.forward(&mut tx, conn, request).await;
                result
                    .inspect_err(|failure| self.failures.lock().record_outside_transaction(failure))
            }
            Request::Begin(modes) => {
                let mut tx = self.wait_for_turn(conn.settings).await?;
                // This ends a driver's loop of retries.
                if let Some(failure) = self.failures.lock().own() {
                    return Err(Failure::refused(format_args!(
                        "a new transaction after this failure: {failure}"
                    )));
                }
                // Gets the server's usual error. After a failed savepoint, the handler could not roll back its own.
                if self.failures.lock().is_aborted {
                    return Ok(forward::query(&mut tx, "SELECT".into(), &mut conn.wire).await?);
                }
                self.transaction(&mut tx, conn, modes).await
            }
            // The server would only warn.
            Request::Commit | Request::Rollback | Request::SetTransaction(_) => {
                conn.complete("SET");
                Ok(())
            }
            // Rolling it back could undo the statements of other connections.
            Request::Savepoint(_) => Err(Failure::refused(
                "savepoints outside a transaction; send BEGIN first",
            )),
        }
    }

    /// Runs the driver's transaction in a savepoint, which is also rolled back if this future is dropped.
    async fn transaction(
        &self,
        tx: &mut Tx<Postgres>,
        conn: &mut Connection,
        modes: Modes,
    ) -> Result<(), Failure> {
        let mut savepoint = tx.savepoint().await.map_err(Failure::Savepoint)?;
        // The driver sends no ROLLBACK after a failed BEGIN.
        if let Err(failure) = set_modes(&mut savepoint, modes).await {
            roll_back(savepoint).await?;
            return Err(failure);
        }
        conn.status = TransactionStatus::Transaction;
        conn.complete("BEGIN");
        let mut local = LocalSettings::default();
        let is_commit = loop {
            *self.idle_since.lock() = Some(Instant::now());
            let request = self.next(conn).await;
            *self.idle_since.lock() = None;
            let result = match request {
                None => {
                    self.failures.lock().record_rollback();
                    return roll_back(savepoint).await;
                }
                Some(Request::Rollback) => break false,
                Some(Request::Commit) => break conn.status != TransactionStatus::Error,
                Some(Request::Forward(request)) => {
                    let saved = match &request {
                        _ if conn.status == TransactionStatus::Error => Ok(()),
                        Forward::Prepare(_) => Ok(()),
                        Forward::Execute(it, values) => {
                            local.save(&mut savepoint, it.sql().as_str(), values).await
                        }
                        Forward::Query(sql) => local.save(&mut savepoint, sql, &Vec::new()).await,
                    };
                    match saved {
                        Ok(()) => self.forward(&mut savepoint, conn, request).await,
                        failed => failed,
                    }
                }
                Some(Request::Savepoint(sql)) => {
                    self.nested_savepoint(&mut savepoint, conn, sql).await
                }
                // The server only warns of a second BEGIN, and applies its modes.
                Some(Request::Begin(modes) | Request::SetTransaction(modes)) => {
                    set_modes(&mut savepoint, modes)
                        .await
                        .map(|()| conn.complete("SET"))
                }
            };
            self.report(conn, result);
        };
        conn.status = TransactionStatus::Idle;
        if is_commit {
            local
                .restore(&mut savepoint)
                .await
                .map_err(Failure::Savepoint)?;
            savepoint.release().await.map_err(Failure::Savepoint)?;
            conn.complete("COMMIT");
        } else {
            self.failures.lock().record_rollback();
            roll_back(savepoint).await?;
            conn.complete("ROLLBACK");
        }
        Ok(())
    }

    async fn nested_savepoint(
        &self,
        tx: &mut Tx<Postgres>,
        conn: &mut Connection,
        sql: String,
    ) -> Result<(), Failure> {
        forward::query(tx, sql, &mut conn.wire).await?;
        // In a failed transaction, only ROLLBACK TO succeeds.
        if std::mem::replace(&mut conn.status, TransactionStatus::Transaction)
            == TransactionStatus::Error
        {
            self.failures.lock().record_rollback();
        }
        Ok(())
    }

    async fn forward(
        &self,
        tx: &mut Tx<Postgres>,
        conn: &mut Connection,
        request: Forward,
    ) -> Result<(), Failure> {
        match request {
            Forward::Prepare(mut parse) => {
                // A cached statement keeps the dates that its literals had under the settings of its first use.
                let is_changed = self.defaults.lock().await.is_changed;
                if is_changed.contains(&true) {
                    parse.query += &format!("\n-- {is_changed:?}");
                }
                self.has_large_statement
                    .fetch_or(parse.query.len() > MAX_CACHED_BYTES, Relaxed);
                let prepared = Prepared::new(tx, parse.query, &parse.type_oids).await?;
                self.unused.lock().push(prepared.sql().clone());
                conn.prepared(parse.name, prepared);
                // A statement from the cache says nothing about the state of the transaction.
                return Ok(());
            }
            Forward::Execute(prepared, values) => {
                self.unused.lock().retain(|sql| sql != prepared.sql());
                forward::execute(tx, &prepared, values, &mut conn.wire).await?;
            }
            Forward::Query(sql) => forward::query(tx, sql, &mut conn.wire).await?,
        }
        self.failures.lock().record_success();
        Ok(())
    }

    fn report(&self, conn: &mut Connection, result: Result<(), Failure>) {
        if let Err(failure) = result {
            conn.fail(&failure);
            self.failures.lock().record(&failure);
        }
    }
}

/// Answers a connection whose loan has ended. The loan has already rolled back any transaction that it had open.
async fn wait_for_close(mut conn: Connection) {
    while let Some(request) = conn.next().await {
        match request {
            Ok(Request::Savepoint(_)) => conn.complete("ROLLBACK"),
            Ok(Request::Rollback) => {
                conn.status = TransactionStatus::Idle;
                conn.complete("ROLLBACK");
            }
            _ => conn.fail(&Failure::Ended),
        }
    }
}
