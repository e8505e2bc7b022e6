//! Sessions on MariaDB and MySQL. One round trip restores the known settings, and any other change closes the session.

use std::fmt;

use futures_util::future::BoxFuture;
use inbox_core::Isolation;
use sqlx::{MySql, MySqlConnection, MySqlPool};

use super::baseline::Baseline;
use super::dialect::{Statements, seconds};
use super::errors::number;
use super::interrupt::Interrupt;
use crate::db::dialect::list;
use crate::db::driver::{begin_counted, check_depth, garbled, one_row, run, unwind_to};
use crate::db::session::{Sessions, TransactionOptions};

#[derive(Debug)]
pub(crate) struct State {
    /// The transaction that may be open. The driver is unaware of XA, and counts one from checkout to release.
    pub(super) transaction: Option<Xid>,
    /// The last transaction whose COMMIT may have been sent.
    pub(super) committing: Option<Xid>,
    /// Whether no transaction has begun since the last cleanup.
    is_clean: bool,
    pub(super) baseline: Baseline,
    interrupt: Interrupt,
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
        let baseline = Baseline::read(conn, statements).await?;
        // The raw COMMIT below ends this transaction without telling the driver, which keeps counting it.
        begin_counted::<Self>(conn, "START TRANSACTION").await?;
        let process_list = statements.flavor.process_list();
        let client = format!(
            "COMMIT; SELECT CONNECTION_ID(), (SELECT HOST FROM {process_list} WHERE ID = CONNECTION_ID())"
        );
        let client = one_row::<Self>(conn, client).await?;
        Ok(State {
            transaction: None,
            committing: None,
            is_clean: false,
            baseline,
            interrupt: Interrupt {
                pool: pool.clone(),
                lock: format!("inbox_{:016x}", fastrand::u64(..)),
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
        state.baseline.restore(conn, None).await?;
        unwind_to::<Self>(conn, 0).await
    }

    async fn clean_up(
        conn: &mut MySqlConnection,
        _statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        check_depth::<Self>(conn)?;
        if !state.is_clean && state.transaction.is_none() {
            state.baseline.restore(conn, None).await?;
            state.is_clean = true;
        }
        Ok(())
    }

    fn begin_text(statements: &Statements, options: &TransactionOptions) -> String {
        let idle = seconds(options.idle_limit);
        // The second timeout ends the statement of a process that has died. On MySQL it only applies to SELECT.
        let limits = if statements.flavor.is_mariadb {
            [
                ("idle_transaction_timeout", idle),
                ("max_statement_time", idle),
            ]
        } else {
            [("wait_timeout", idle), ("max_execution_time", idle * 1000)]
        };
        // LEAST does not work here. MySQL treats its result as a decimal, which these settings reject.
        let limits = list(limits, |(name, limit)| {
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
        format!(
            "SET SESSION innodb_lock_wait_timeout = {wait}, {limits}{check_writes}; \
             SET SESSION TRANSACTION ISOLATION LEVEL {level}, READ WRITE",
            wait = seconds(options.claim_timeout),
            level = isolation.as_sql(),
        )
    }

    async fn begin(
        conn: &mut MySqlConnection,
        _statements: &Statements,
        state: &mut State,
        begin: &str,
    ) -> sqlx::Result<()> {
        check_depth::<Self>(conn)?;
        let xid = *state.transaction.insert(Xid::new());
        let lock = &state.interrupt.lock;
        let begin = format!("DO GET_LOCK('{lock}', 0); {begin}; XA START {xid}");
        if std::mem::take(&mut state.is_clean) {
            run::<Self>(conn, begin).await
        } else {
            state.baseline.restore(conn, Some(&begin)).await
        }
    }

    async fn commit(
        conn: &mut MySqlConnection,
        _statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        let xid = state.transaction.ok_or_else(garbled)?;
        state.committing = Some(xid);
        run::<Self>(conn, format!("XA END {xid}; XA COMMIT {xid} ONE PHASE")).await?;
        state.transaction = None;
        Ok(())
    }

    async fn roll_back(
        conn: &mut MySqlConnection,
        statements: &Statements,
        state: &mut State,
    ) -> sqlx::Result<()> {
        unwind_to::<Self>(conn, 1).await?;
        check_depth::<Self>(conn)?;
        let Some(xid) = state.transaction else {
            return Ok(());
        };
        // XA END fails after a deadlock or if it was already sent, and both are fine here.
        match run::<Self>(conn, format!("XA END {xid}")).await {
            Err(error) if number(&error).is_none() => return Err(error),
            _ => {}
        }
        run::<Self>(conn, format!("XA ROLLBACK {xid}")).await?;
        state.transaction = None;
        // Clean up now, so that if this session must be closed, the handler's failure is counted on another one.
        Self::clean_up(conn, statements, state).await
    }

    fn interrupt(state: &State) -> Option<BoxFuture<'static, ()>> {
        // A COMMIT that is killed while it waits for a replica would be visible, but not replicated.
        if state.transaction.is_none() || state.transaction == state.committing {
            return None;
        }
        Some(Box::pin(state.interrupt.clone().run()))
    }
}
