//! Several statements in one round trip, and the state of the session that they run on.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write as _};
use std::time::SystemTime;

use sqlx::{PgConnection, Postgres, Row as _};

use super::dialect::{INDEX_PLANS, Statements};
use super::guards::explain_guard;
use super::interrupt::Interrupt;
use super::prepared::{Prepared, inline};
use crate::db::database::Backend;
use crate::db::driver::query::{QueryResults, Row, out_of_sync};
use crate::db::worker::durability::Server;

#[derive(Debug)]
pub(crate) struct State {
    /// Whether a transaction may be open. The driver cannot tell, because it counts one from checkout to release.
    pub(super) is_open: bool,
    /// Whether the last transaction began with the modes that COMMIT AND CHAIN may pass on.
    pub(super) is_chainable: bool,
    pub(super) sent_commit: bool,
    /// The id of the transaction that made the last claims, or 0 if it won none. For distributed claims, it is the
    /// start time instead.
    pub(super) transaction: i64,
    /// Whether that transaction looked up the history of its messages.
    pub(super) has_read_history: bool,
    /// The server of the last commit, or of the checkout. It is read only if the inbox waits for standbys.
    pub(super) server: Option<Server>,
    /// Whether the last COMMIT that was sent follows a statement that identifies the server.
    pub(super) identifies_server: bool,
    /// The `partitioned_from` of each consumer, as this session last read it.
    pub(super) partitioned_from: BTreeMap<String, Option<SystemTime>>,
    pub(super) prepared: Vec<Prepared>,
    /// A random suffix for prepared statement names. Finding such a name proves that the server session is the same.
    suffix: u32,
    /// This is `None` if closing the connection already cancels its statement.
    pub(super) interrupt: Option<Interrupt>,
}

impl State {
    pub(super) fn new(interrupt: Option<Interrupt>) -> Self {
        Self {
            is_open: false,
            is_chainable: false,
            sent_commit: false,
            transaction: 0,
            has_read_history: false,
            server: None,
            identifies_server: false,
            partitioned_from: BTreeMap::new(),
            prepared: Vec::new(),
            suffix: fastrand::u32(..),
            interrupt,
        }
    }

    /// Sets the nonce of the transaction to end if the session is dropped. Pass `None` before each COMMIT, because a
    /// commit that is interrupted while it waits for a standby would be visible, but not replicated.
    pub(super) const fn set_interruptible(&mut self, target: Option<i64>) {
        if let Some(interrupt) = &mut self.interrupt {
            interrupt.target = target;
        }
    }

    pub(super) fn name_of(&self, statement: Prepared) -> impl Display + use<> {
        let suffix = self.suffix;
        fmt::from_fn(move |f| write!(f, "{}_{suffix:08x}", statement.name()))
    }
}

/// The SQL of one round trip. It counts its statements, so that an error can be traced to one of them.
pub(super) struct Pipeline<'s> {
    conn: &'s mut PgConnection,
    pub(super) statements: &'s Statements,
    pub(super) state: &'s mut State,
    text: String,
    length: usize,
    /// The PREPAREs in the text, with their positions.
    preparing: Vec<(usize, Prepared)>,
    /// The position of the statement that fails if the database is read-only.
    pub(super) writable: Option<usize>,
}

impl<'s> Pipeline<'s> {
    pub(super) fn new(backend: &'s mut Backend<Postgres>) -> Self {
        let Backend {
            tx,
            statements,
            state,
        } = backend;
        Self {
            conn: tx.conn(),
            statements,
            state,
            text: String::with_capacity(1024),
            length: 0,
            preparing: Vec::new(),
            writable: None,
        }
    }

    /// Adds one statement, and returns its position, starting at 1.
    pub(super) fn push(&mut self, statement: impl Display) -> usize {
        let separator = if self.length == 0 { "" } else { "; " };
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{separator}{statement}");
        self.length += 1;
        self.length
    }

    pub(super) fn extend(&mut self, statements: impl IntoIterator<Item: Display>) {
        for statement in statements {
            self.push(statement);
        }
    }

    /// If the last statement is COMMIT, makes it also begin a transaction with the same modes, and returns `true`.
    pub(super) fn chain_commit(&mut self) -> bool {
        let is_commit = self.text.ends_with("; COMMIT");
        if is_commit {
            self.text.push_str(" AND CHAIN");
        }
        is_commit
    }

    /// Adds a PREPARE, unless the session has the statement or belongs to a pooler.
    pub(super) fn prepare(&mut self, statement: Prepared) {
        let is_preparing = self.preparing.iter().any(|(_, it)| *it == statement);
        let is_prepared = is_preparing || self.state.prepared.contains(&statement);
        if !is_prepared && !self.statements.behind_pooler {
            let name = self.state.name_of(statement).to_string();
            let template = statement.template(self.statements);
            let position = self.push(template.fill(&[("name", &name)]));
            self.preparing.push((position, statement));
        }
    }

    /// Adds an EXECUTE, preceded by its PREPARE if necessary. Behind a pooler, adds the statement itself.
    pub(super) fn execute(&mut self, statement: Prepared, arguments: impl Display) -> usize {
        if self.statements.behind_pooler {
            let prepare = statement.template(self.statements).text();
            return self.push(inline(&prepare, &arguments.to_string()));
        }
        self.prepare(statement);
        let name = self.state.name_of(statement);
        self.push(format_args!("EXECUTE {name}({arguments})"))
    }

    /// Like [`execute`](Self::execute), for a statement without parameters.
    pub(super) fn call(&mut self, statement: Prepared) -> usize {
        if self.statements.behind_pooler {
            return self.execute(statement, "");
        }
        self.prepare(statement);
        let name = self.state.name_of(statement);
        self.push(format_args!("EXECUTE {name}"))
    }

    /// Like [`execute`](Self::execute), for a statement that must find its rows through an index.
    pub(super) fn execute_by_index(
        &mut self,
        statement: Prepared,
        arguments: impl Display,
    ) -> usize {
        // Two SETs cost the server half as much as one prepared SELECT that calls `set_config` twice.
        for (name, value) in INDEX_PLANS {
            self.push(format_args!("SET LOCAL {name} = {value}"));
        }
        let position = self.execute(statement, arguments);
        self.extend(&self.statements.restore_plans);
        position
    }

    /// Like [`execute_by_index`](Self::execute_by_index), for a statement on the claims. If they are distributed, Citus
    /// needs the arguments to choose a shard, and the worker node makes a new plan anyway.
    pub(super) fn execute_on_claims(
        &mut self,
        statement: Prepared,
        arguments: impl Display,
    ) -> usize {
        match self.statements.distributed() {
            Some(_) => self.execute(statement, arguments),
            None => self.execute_by_index(statement, arguments),
        }
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// Sends the statements, and returns results that show which one failed.
    pub(super) async fn send(self) -> QueryResults<Postgres> {
        let mut results = QueryResults::to(self.conn, self.text).await;
        if self.writable == Some(results.completed() + 1) {
            results.error = results.error.map(explain_guard);
        }
        for (position, statement) in self.preparing {
            // A rollback does not undo a PREPARE.
            if position <= results.completed() {
                self.state.prepared.push(statement);
            }
        }
        results
    }

    /// Sends the statements, and fails unless exactly that many complete.
    pub(super) async fn run(self) -> sqlx::Result<QueryResults<Postgres>> {
        let length = self.length;
        let results = self.send().await.checked()?;
        if results.completed() != length {
            return Err(out_of_sync());
        }
        Ok(results)
    }
}

/// Reads a text column of a pipeline's row. NULL is an empty string.
pub(super) fn str_at(row: &Row<Postgres>, column: usize) -> sqlx::Result<&str> {
    Ok(row.0.try_get::<Option<_>, _>(column)?.unwrap_or_default())
}

/// Reads a transaction id from the first column of a pipeline's row, or 0 for NULL. The driver lacks the type `xid8`.
pub(super) fn transaction_of(row: &Row<Postgres>) -> sqlx::Result<i64> {
    let id: Option<&str> = row.0.try_get_unchecked(0)?;
    id.map_or(Ok(0), |id| id.parse().map_err(|_| out_of_sync()))
}
