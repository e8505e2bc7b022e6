//! Sessions on MariaDB and MySQL. The round trip that ends a transaction also restores the pool's settings.

use std::fmt::{self, Display};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use inbox_core::__internal::WorkerTx;
use sqlx::{MySql, MySqlPool};

use super::dialect::{Statements, seconds};
use super::early_reads::EarlyReads;
use super::errors::{ER_WARNING_NOT_COMPLETE_ROLLBACK, number};
use super::interrupt::Interrupt;
use super::prepared::Prepared;
use super::settings::{PoolSettings, table_wait};
use crate::db::database::{Backend, Connecting};
use crate::db::driver::begin::{Begin, MAX_LOCK_WAIT};
use crate::db::driver::query::{
    QueryResults, Row, all_rows, begin_counted, check_depth, one_row, out_of_sync, read_only, run,
    unwind_to,
};

#[derive(Debug)]
pub(crate) struct State {
    /// The transaction that may be open. The driver is unaware of XA, and counts one from checkout to release.
    pub(super) transaction: Option<Xid>,
    /// The last transaction whose COMMIT may have been sent.
    pub(super) committing: Option<Xid>,
    /// What the claims of that transaction have read before it began, if anything.
    pub(super) early_reads: Option<EarlyReads>,
    pub(super) settings: PoolSettings,
    pub(super) prepared: Prepared,
    interrupt: Interrupt,
}

impl State {
    /// Counts the transaction `xid` as open. From here on, dropping the session interrupts its statement.
    pub(super) fn record_start(&mut self, xid: Xid) {
        self.transaction = Some(xid);
        self.early_reads = None;
    }
}

/// The statements that begin the next transaction in the round trip that ends one.
pub(super) struct Next {
    /// The assignments of [`PoolSettings::options`].
    pub(super) options: String,
    /// Its first statement returns one row, which starts with `echo`.
    pub(super) sql: String,
    pub(super) echo: i64,
}

/// The response to a round trip that has ended a transaction.
pub(super) struct Ended {
    /// The rows that the transaction returned in that round trip.
    pub(super) rows: Vec<Row<MySql>>,
    /// The results of [`Next`].
    pub(super) next: QueryResults<MySql>,
}

/// The error that kept a transaction from ending, and the number of statements that succeeded before it.
pub(super) type NotEnded = (usize, sqlx::Error);

impl Backend<MySql> {
    /// Runs `sql` in a transaction of its own, in one round trip, and returns its rows.
    pub(super) async fn transact(
        &mut self,
        begin: &Begin,
        sql: &str,
    ) -> sqlx::Result<Vec<Row<MySql>>> {
        check_depth(&self.tx)?;
        // A commit is never killed, so the server must soon end a wait that shares its round trip.
        let (xid, settings) = (Xid::new(), &self.state.settings);
        let options = settings.options(begin, &settings.own_waits(begin, seconds(MAX_LOCK_WAIT)));
        self.state.record_start(xid);
        let sql = format!("SET SESSION {options}; XA START {xid}; {sql}");
        let committed = self.xa_commit(xid, Some(&sql), None).await;
        committed.map(|it| it.rows).map_err(|(_, error)| error)
    }

    /// Commits the transaction `xid`, unless the statements `before` fail. The statement after those fails if the
    /// server has rolled the transaction back.
    ///
    /// The session is not interrupted until the response arrives, because the commit may still be running.
    pub(super) async fn xa_commit(
        &mut self,
        xid: Xid,
        before: Option<&str>,
        next: Option<Next>,
    ) -> Result<Ended, NotEnded> {
        self.state.committing = Some(xid);
        // No timeout may interrupt a COMMIT. Only MariaDB has one that could.
        let no_limit = if self.statements.flavor.is_mariadb {
            "SET STATEMENT max_statement_time = 0 FOR "
        } else {
            ""
        };
        let (before, separator) = before.map_or(("", ""), |before| (before, "; "));
        let commit =
            format!("{before}{separator}XA END {xid}; {no_limit}XA COMMIT {xid} ONE PHASE");
        self.end(&commit, next).await
    }

    /// Rolls back any open transaction, and returns the rows of the statements in `after`.
    async fn roll_back_then(&mut self, after: &str) -> sqlx::Result<Vec<Row<MySql>>> {
        unwind_to::<MySql>(self.tx.conn(), 1).await?;
        check_depth(&self.tx)?;
        let Some(xid) = self.state.transaction else {
            return Ok(Vec::new());
        };
        let roll_back = format!("XA ROLLBACK {xid}{after}");
        let both = format!("XA END {xid}; {roll_back}");
        let ended = match self.end(&both, None).await {
            // XA END fails after a deadlock or if it was already sent, and both are fine here.
            Err((_, error)) if number(&error).is_some() => self.end(&roll_back, None).await,
            ended => ended,
        };
        ended.map(|it| it.rows).map_err(|(_, error)| error)
    }

    /// Runs statements that end the open transaction. Then it restores the settings, except for those that `next`
    /// replaces.
    pub(super) async fn end(&mut self, end: &str, next: Option<Next>) -> Result<Ended, NotEnded> {
        // If a handler dropped a query halfway, another response can arrive in place of this one.
        let echo = next
            .as_ref()
            .map_or_else(|| fastrand::i64(1..), |it| it.echo)
            .to_string();
        let State {
            settings, prepared, ..
        } = &mut self.state;
        let text = match &next {
            None => format!(
                "{end}; {}; SELECT '{echo}'",
                prepared.call(&settings.restore, &[])
            ),
            Some(Next { options, sql, .. }) => {
                let set = format!("{}, {options}", settings.restore_others);
                format!("{end}; {}; {sql}", prepared.call(&set, &[]))
            }
        };
        let mut results = QueryResults::<MySql>::to(self.tx.conn(), text).await;
        let is_echo = |row: &Row<MySql>| row.text(0).is_ok_and(|it| it == echo);
        let Some(at) = results.rows.iter().position(is_echo) else {
            return Err((
                results.completed(),
                results.error.unwrap_or_else(out_of_sync),
            ));
        };
        self.state.transaction = None;
        let rows = results.rows.drain(..at).collect();
        Ok(Ended {
            rows,
            next: results,
        })
    }
}

/// The random number of an XA transaction, which its claims store as `claim_nonce`. Displays as its quoted name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Xid(pub(super) i64);

impl Xid {
    pub(super) fn new() -> Self {
        Self(fastrand::i64(1..))
    }
}

impl Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'inbox_{:016x}'", self.0)
    }
}

impl Connecting for MySql {
    type State = State;

    async fn prepare(
        mut tx: WorkerTx<Self>,
        statements: Arc<Statements>,
        pool: &MySqlPool,
    ) -> sqlx::Result<Backend<Self>> {
        let conn = tx.conn();
        let settings = PoolSettings::read(conn, statements.flavor).await?;
        if settings.is_read_only {
            return Err(read_only());
        }
        // The raw COMMIT below ends this transaction without telling the driver, which keeps counting it.
        begin_counted::<Self>(conn, "START TRANSACTION").await?;
        let process_list = statements.flavor.process_list();
        let lock = format!("inbox_{:016x}", fastrand::u64(..));
        let client = format!(
            "COMMIT; {}; DO GET_LOCK('{lock}', 0); \
             SELECT CONNECTION_ID(), (SELECT HOST FROM {process_list} WHERE ID = CONNECTION_ID())",
            settings.restore
        );
        let client = one_row::<Self>(conn, client).await?;
        let state = State {
            transaction: None,
            committing: None,
            early_reads: None,
            settings,
            prepared: Prepared::new(statements.flavor),
            interrupt: Interrupt {
                pool: pool.clone(),
                lock,
                client: (
                    client.text(0)?,
                    client.optional_text(1)?.unwrap_or_default(),
                ),
                process_list,
            },
        };
        Ok(Backend {
            tx,
            statements,
            state,
        })
    }

    async fn reset(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        Self::roll_back(backend).await?;
        let (conn, state) = (backend.tx.conn(), &mut backend.state);
        let (restore, lock) = (&state.settings.restore, &state.interrupt.lock);
        let deallocate = state.prepared.deallocate();
        run::<Self>(
            conn,
            format!("{restore}{deallocate}; DO RELEASE_LOCK('{lock}')"),
        )
        .await?;
        unwind_to::<Self>(conn, 0).await
    }

    async fn begin(backend: &mut Backend<Self>, begin: &Begin) -> sqlx::Result<()> {
        check_depth(&backend.tx)?;
        let (xid, settings) = (Xid::new(), &backend.state.settings);
        let options = settings.options(begin, &settings.own_waits(begin, table_wait(begin)));
        backend.state.record_start(xid);
        run::<Self>(
            backend.tx.conn(),
            format!("SET SESSION {options}; XA START {xid}"),
        )
        .await
    }

    async fn commit(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        let xid = backend.state.transaction.ok_or_else(out_of_sync)?;
        let committed = backend.xa_commit(xid, None, None).await;
        committed.map(drop).map_err(|(_, error)| error)
    }

    async fn roll_back(backend: &mut Backend<Self>) -> sqlx::Result<()> {
        backend.roll_back_then("").await.map(drop)
    }

    async fn roll_back_handler(backend: &mut Backend<Self>) -> sqlx::Result<bool> {
        // After a deadlock, the warning has come with the error of the handler's statement.
        let mut warnings = all_rows::<Self>(backend.tx.conn(), "SHOW WARNINGS").await?;
        warnings.extend(backend.roll_back_then("; SHOW WARNINGS").await?);
        // The column is unsigned, and arrives as text.
        let code = ER_WARNING_NOT_COMPLETE_ROLLBACK.to_string();
        Ok(warnings
            .iter()
            .any(|it| it.text(1).is_ok_and(|it| it == code)))
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        // A COMMIT that is killed while it waits for a replica would be visible, but not replicated.
        if state.transaction.is_none() || state.transaction == state.committing {
            return None;
        }
        Some(Box::pin(state.interrupt.clone().run()))
    }
}
