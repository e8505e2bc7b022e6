//! Sessions on MariaDB and MySQL. The round trip that ends a transaction also restores the pool's settings.

use std::fmt;

use futures_util::future::BoxFuture;
use inbox_core::Isolation;
use sqlx::{MySql, MySqlConnection, MySqlPool};

use super::dialect::{Statements, seconds};
use super::errors::number;
use super::interrupt::Interrupt;
use super::settings::PoolSettings;
use crate::db::dialect::list;
use crate::db::driver::{
    QueryResults, begin_counted, check_depth, garbled, one_row, run, unwind_to,
};
use crate::db::session::{Sessions, TransactionOptions};

#[derive(Debug)]
pub(crate) struct State {
    /// The transaction that may be open. The driver is unaware of XA, and counts one from checkout to release.
    pub(super) transaction: Option<Xid>,
    /// The last transaction whose COMMIT may have been sent.
    pub(super) committing: Option<Xid>,
    pub(super) settings: PoolSettings,
    interrupt: Interrupt,
}

impl State {
    /// Returns the SQL that begins the transaction `xid`, which counts as open from now on.
    pub(super) fn begin(
        &mut self,
        conn: &MySqlConnection,
        begin: &str,
        xid: Xid,
    ) -> sqlx::Result<String> {
        check_depth::<MySql>(conn)?;
        self.transaction = Some(xid);
        Ok(format!("{begin}; XA START {xid}"))
    }

    /// Commits the transaction `xid`. The first statement fails if the server has rolled that transaction back.
    pub(super) async fn commit(
        &mut self,
        conn: &mut MySqlConnection,
        statements: &Statements,
        xid: Xid,
    ) -> QueryResults<MySql> {
        self.committing = Some(xid);
        // No timeout may interrupt a COMMIT. Only MariaDB has one that could.
        let no_limit = if statements.flavor.is_mariadb {
            "SET SESSION max_statement_time = 0; "
        } else {
            ""
        };
        let commit = format!("XA END {xid}; {no_limit}XA COMMIT {xid} ONE PHASE");
        self.end(conn, &commit).await
    }

    /// Runs statements that end the open transaction, and restores the settings.
    async fn end(&mut self, conn: &mut MySqlConnection, end: &str) -> QueryResults<MySql> {
        // If a handler dropped a query halfway, another response can arrive in place of this one.
        let echo = fastrand::u64(..).to_string();
        let text = format!("{end}; {}; SELECT '{echo}'", self.settings.restore);
        let mut results = QueryResults::<MySql>::to(conn, text).await;
        let last = results.rows.last().and_then(|row| row.text(0).ok());
        if last == Some(echo) {
            self.transaction = None;
        } else {
            results.error.get_or_insert_with(garbled);
        }
        results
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

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'inbox_{:016x}'", self.0)
    }
}

impl Sessions for MySql {
    type State = State;

    async fn prepare(
        conn: &mut MySqlConnection,
        statements: &Statements,
        pool: &MySqlPool,
    ) -> sqlx::Result<State> {
        let settings = PoolSettings::read(conn, statements.flavor).await?;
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
        Ok(State {
            transaction: None,
            committing: None,
            settings,
            interrupt: Interrupt {
                pool: pool.clone(),
                lock,
                client: (client.text(0)?, client.text(1)?),
                process_list,
            },
        })
    }

    async fn reset(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        Self::roll_back(conn, statements, state).await?;
        let (restore, lock) = (&state.settings.restore, &state.interrupt.lock);
        run::<Self>(conn, format!("{restore}; DO RELEASE_LOCK('{lock}')")).await?;
        unwind_to::<Self>(conn, 0).await
    }

    fn begin_text(statements: &Statements, options: &TransactionOptions) -> String {
        // The statement timeout ends the statement of a process that has died.
        // LEAST does not work here. MySQL treats its result as a decimal, which these settings reject.
        let limits = list(statements.flavor.limits(), |(name, per_second)| {
            let limit = seconds(options.idle_limit) * per_second;
            format!(
                "{name} = IF(@@{name} > 0 AND @@{name} < {limit}, @@{name}, CAST({limit} AS UNSIGNED))"
            )
        });
        // InnoDB's default REPEATABLE READ reads from the snapshot, but overwrites rows that were committed after it.
        let (isolation, check_writes) = match options.isolation {
            Isolation::RepeatableRead if statements.flavor.has_snapshot_isolation => (
                Isolation::RepeatableRead,
                ", innodb_snapshot_isolation = ON",
            ),
            Isolation::RepeatableRead => (Isolation::Serializable, ""),
            other => (other, ""),
        };
        let [level, read_only] = statements.flavor.transaction_settings();
        format!(
            "SET SESSION innodb_lock_wait_timeout = {}, {limits}, {level} = '{}', {read_only} = 0{check_writes}",
            seconds(options.claim_timeout),
            isolation.as_sql().replace(' ', "-"),
        )
    }

    async fn begin(
        conn: &mut MySqlConnection,
        _statements: &Statements,
        state: &mut State,
        begin: &str,
    ) -> sqlx::Result<()> {
        let begin = state.begin(conn, begin, Xid::new())?;
        run::<Self>(conn, begin).await
    }

    async fn commit(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        let xid = state.transaction.ok_or_else(garbled)?;
        let results = state.commit(conn, statements, xid).await;
        results.error.map_or(Ok(()), Err)
    }

    async fn roll_back(
        conn: &mut MySqlConnection,
        _statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        unwind_to::<Self>(conn, 1).await?;
        check_depth::<Self>(conn)?;
        let Some(xid) = state.transaction else {
            return Ok(());
        };
        let roll_back = format!("XA ROLLBACK {xid}");
        let both = format!("XA END {xid}; {roll_back}");
        let mut error = state.end(conn, &both).await.error;
        // XA END fails after a deadlock or if it was already sent, and both are fine here.
        if error.as_ref().and_then(number).is_some() {
            error = state.end(conn, &roll_back).await.error;
        }
        error.map_or(Ok(()), Err)
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        // A COMMIT that is killed while it waits for a replica would be visible, but not replicated.
        if state.transaction.is_none() || state.transaction == state.committing {
            return None;
        }
        Some(Box::pin(state.interrupt.clone().run()))
    }
}
