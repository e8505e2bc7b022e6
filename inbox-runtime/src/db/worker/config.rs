//! What all sessions of one inbox share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::{Duration, Instant};

use inbox_core::__internal::{StatementFault, Target};
use inbox_core::adapter::Publisher;
use parking_lot::Mutex;

use super::durability::Server;
use crate::db::database::InboxDatabase;

/// How often a schema error closes its connection. A new one also has the role's latest settings and privileges.
const REPLACE_INTERVAL: Duration = Duration::from_secs(5);

/// The statements of one inbox, resolved at startup, and the knowledge about the server that its sessions share.
pub struct SessionConfig<Db: InboxDatabase> {
    pub(super) statements: Arc<Db::Statements>,
    pub(super) target: Arc<Target>,
    pub(super) fault: Option<Arc<StatementFault>>,
    has_hooks: bool,
    /// The server to which the pool's address no longer leads.
    former_primary: AtomicI64,
    has_stalled_commit: AtomicBool,
    /// When a schema error last closed a connection.
    replaced_at: Mutex<Option<Instant>>,
}

impl<Db: InboxDatabase> SessionConfig<Db> {
    /// Creates the configuration from the statements that the inspection returned.
    pub(crate) fn new(statements: Arc<Db::Statements>) -> Self {
        let target = Arc::new(Target::new::<Db>(&Db::table_names(&statements).plain));
        Self {
            statements,
            target,
            fault: None,
            has_hooks: false,
            former_primary: AtomicI64::new(Server::NONE.0),
            has_stalled_commit: AtomicBool::new(false),
            replaced_at: Mutex::default(),
        }
    }

    /// Sets the namespace of outgoing messages, the publisher that validates them, their size limit, and whether to
    /// notify other processes.
    pub(crate) fn publishing(
        mut self,
        namespace: String,
        tenant_header: Option<String>,
        publisher: Option<Arc<dyn Publisher>>,
        max_payload: u64,
        notifies: bool,
    ) -> Self {
        self.target = Arc::new(Target {
            publisher,
            notifies,
            max_payload,
            namespace,
            tenant_header,
            ..Target::clone(&self.target)
        });
        self
    }

    /// Lets a test inject faults into handlers' statements.
    pub(crate) fn with_fault(mut self, fault: Option<Arc<StatementFault>>) -> Self {
        self.fault = fault;
        self
    }

    pub(crate) const fn with_hooks(mut self, has_hooks: bool) -> Self {
        self.has_hooks = has_hooks;
        self
    }

    /// Returns `true` if the pool's hooks must run between messages.
    pub(crate) const fn has_hooks(&self) -> bool {
        self.has_hooks
    }

    pub(crate) fn statements(&self) -> &Db::Statements {
        Db::in_force(&self.statements)
    }

    pub(crate) fn tenant_header(&self) -> Option<&str> {
        self.target.tenant_header.as_deref()
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.target.namespace
    }

    /// Returns the largest value that the database can store, in bytes.
    pub(crate) fn max_payload(&self) -> u64 {
        self.target.max_payload
    }

    /// Keeps the sessions on this server from beginning transactions.
    pub(crate) fn record_former_primary(&self, server: Server) {
        self.former_primary.store(server.0, Relaxed);
    }

    /// Undoes [`record_former_primary`](Self::record_former_primary) if the address has moved back to this server.
    pub(crate) fn record_primary(&self, server: Server) {
        let _ = self
            .former_primary
            .compare_exchange(server.0, Server::NONE.0, Relaxed, Relaxed);
    }

    pub(super) fn is_former_primary(&self, server: Server) -> bool {
        server.0 == self.former_primary.load(Relaxed)
    }

    /// Returns `true` at most once in each [`REPLACE_INTERVAL`].
    pub(super) fn take_turn_to_replace(&self) -> bool {
        let mut last = self.replaced_at.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= REPLACE_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    /// Returns `true` if an abandoned commit may still hold a session on the server.
    pub(crate) fn has_stalled_commit(&self) -> bool {
        self.has_stalled_commit.load(Relaxed)
    }

    pub(crate) fn set_stalled_commit(&self, is_stalled: bool) {
        self.has_stalled_commit.store(is_stalled, Relaxed);
    }
}

impl<Db: InboxDatabase> fmt::Debug for SessionConfig<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SessionConfig")
            .field(&self.statements)
            .finish()
    }
}
