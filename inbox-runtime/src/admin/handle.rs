//! The `Admin` type: opening the tables, and naming the operator.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{FutureExt as _, TryFutureExt as _};
use inbox_core::__internal::Isolation;
use inbox_core::schema::Tables;
use sqlx::Pool;
use tokio::sync::Mutex;

use super::locked::unless_locked;
use super::pool::UncachedPool;
use super::{AdminError, Operator, ReadOnly, Role};
use crate::connection::Checkout;
use crate::context::Context;
use crate::db::{
    Begin, Finding, InboxDatabase, InspectOptions, RowCounts, SessionConfig, Severity, Timestamped,
    without_statement_cache,
};
use crate::maintenance::inspect;
use crate::observe::Clock;
use crate::registry::DatabaseRisks;
use crate::reports::documents::TablesReport;

/// How long a change waits for a copy of the message that is in flight.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the server keeps an idle transaction open, in case its client is gone.
const IDLE_LIMIT: Duration = Duration::from_secs(30);

/// A handle for inspecting and repairing an inbox through its database.
///
/// An `Admin` does not need a running inbox. It is also safe to use while inboxes are running, and from several
/// processes concurrently. Each call uses one connection from the pool at a time. Clones share the pool.
///
/// A plain `Admin` can only read. The methods that make a change have the bound `R: CanChange`, and need the handle
/// that [`as_operator`](Self::as_operator) returns. Each of them writes an entry to the [audit log](Self::audit_log).
///
/// # Cancel safety
///
/// You can drop the future of any method, including those of `DeadLetters`, `Messages` and `Outbox`. Each
/// transaction either commits or rolls back completely, so a bulk action keeps the changes that it has made so far. The
/// audit log may then show the action without a result.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::admin::AdminError> {
/// use inbox_runtime::admin::{Admin, Filter};
/// use inbox_runtime::schema::Tables;
///
/// let admin = Admin::open(pool, &Tables::default()).await?;
/// for alert in admin.status().await?.alerts {
///     println!("{alert}");
/// }
///
/// let billing = Filter::new().consumer("billing");
/// for entry in admin.dead_letters().list(&billing).await?.entries {
///     println!("{} {:?}: {}", entry.id, entry.message_id, entry.failure);
/// }
/// let operator = admin.as_operator("ada");
/// let report = operator.dead_letters().replay_all(&billing, |progress| println!("{progress}")).await?;
/// println!("{} queued", report.changed);
/// # Ok(()) }
/// ```
pub struct Admin<Db: InboxDatabase, R: Role = ReadOnly> {
    pub(super) pool: UncachedPool<Db>,
    pub(super) session_config: Arc<SessionConfig<Db>>,
    /// The options of a transaction.
    pub(super) begin: Begin,
    /// Table statistics that `status` measured because no inbox had reported recent ones.
    pub(super) cached_stats: Arc<Mutex<Option<Timestamped<TablesReport>>>>,
    /// The same for the counts of unfinished rows.
    pub(super) cached_counts: Arc<Mutex<Option<Arc<RowCounts>>>>,
    pub(super) role: R,
}

/// The result of [`Admin::check`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::schema::Tables;
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(pool: sqlx::Pool<Db>) -> Result<(), AdminError> {
/// let report = Admin::<Db>::check(&pool, &Tables::default()).await?;
/// for problem in report.problems {
///     println!("{problem}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct CheckReport {
    /// Findings that prevent an inbox from starting.
    pub problems: Vec<String>,
    /// Findings that an inbox logs as warnings at startup, and those that need an option of its builder.
    pub warnings: Vec<String>,
}

impl<Db: InboxDatabase> Admin<Db> {
    /// Opens the inbox tables.
    ///
    /// On PostgreSQL, the pool may connect through a pooler in any mode, with or without sqlx's statement cache. No
    /// setting, lock or prepared statement outlives a transaction.
    ///
    /// Methods that change nothing need only `SELECT`, and work on a read replica. The others then return the
    /// database's error.
    ///
    /// If you already have an inbox, use [`Inbox::admin`](crate::Inbox::admin) instead.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::InvalidSchema`] if the tables are missing or outdated, or if the database fails the
    /// startup checks. Also returns an error if a table name is invalid, a query fails, or the tables are
    /// [locked](AdminError::Locked).
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, AdminError> {
        tables.check()?;
        let options = InspectOptions {
            claim_timeout: CLAIM_TIMEOUT,
            max_handler: Duration::ZERO,
            behind_pooler: Db::HAS_POOLER_MODE,
            waits_for_standbys: false,
            runs_handlers: false,
        };
        let mut conn = Checkout::with_own_limits(&pool).await?;
        let inspecting = Db::inspect(conn.get(), tables, &options);
        let inspecting = unless_locked(&pool, tables, inspecting.err_into().boxed());
        let inspection = match without_statement_cache(inspecting).await {
            // The connection does not match the configuration.
            Err(AdminError::Database(sqlx::Error::Configuration(problem))) => {
                let problems = vec![problem.to_string()];
                return Err(AdminError::InvalidSchema { problems });
            }
            inspection => inspection?,
        };
        conn.finish().await?;
        let problems = texts(&inspection.findings, &[Severity::Problem]);
        if !problems.is_empty() {
            return Err(AdminError::InvalidSchema { problems });
        }
        Ok(Self::new(
            pool,
            Arc::new(SessionConfig::new(inspection.statements)),
        ))
    }

    /// Uses the tables that an inbox has already opened.
    pub(crate) fn of(cx: &Context<Db>) -> Self {
        Self::new(cx.pool.clone(), Arc::clone(&cx.session_config))
    }

    fn new(pool: Pool<Db>, session_config: Arc<SessionConfig<Db>>) -> Self {
        let begin = Begin {
            isolation: Isolation::ReadCommitted,
            lock_timeout: CLAIM_TIMEOUT,
            idle_timeout: IDLE_LIMIT,
        };
        Self {
            pool: UncachedPool::new(pool),
            session_config,
            begin,
            cached_stats: Arc::default(),
            cached_counts: Arc::default(),
            role: ReadOnly,
        }
    }

    /// Runs the startup checks on a database, as an inbox with default settings would.
    ///
    /// The tables do not have to exist. Missing tables are listed in the report as problems. A pooler in
    /// transaction mode is listed as a warning, because an inbox needs an option for it. So is a connected standby
    /// whose promotion could lose acknowledged messages. Tables that are open to everyone are a problem for a new
    /// installation, and otherwise a warning.
    ///
    /// # Errors
    ///
    /// Returns an error if a table name is invalid or a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::schema::Tables;
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(pool: sqlx::Pool<Db>) -> Result<(), AdminError> {
    /// let report = Admin::<Db>::check(&pool, &Tables::default()).await?;
    /// for problem in &report.problems {
    ///     eprintln!("{problem}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn check(pool: &Pool<Db>, tables: &Tables) -> Result<CheckReport, AdminError> {
        tables.check()?;
        let options = InspectOptions {
            claim_timeout: CLAIM_TIMEOUT,
            max_handler: Duration::from_secs(30),
            behind_pooler: Db::HAS_POOLER_MODE,
            waits_for_standbys: false,
            runs_handlers: false,
        };
        let clock = Clock::new(Duration::ZERO);
        let inspecting = inspect(pool, tables, &options, &clock, None);
        let mut inspection = without_statement_cache(inspecting).await?;
        match Db::check_pooler(pool, false).await {
            Err(sqlx::Error::Configuration(advice)) => inspection
                .findings
                .push(Finding::warning(advice.to_string())),
            checked => checked?,
        }
        let risks = DatabaseRisks::for_operator(pool, &inspection.statements);
        let risks = without_statement_cache(risks).await?;
        inspection.findings.extend(risks);
        Ok(CheckReport {
            problems: texts(
                &inspection.findings,
                &[Severity::Problem, Severity::CannotWrite],
            ),
            warnings: texts(&inspection.findings, &[Severity::Risk, Severity::Warning]),
        })
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns a handle that can also make changes, which the [audit log](Self::audit_log) records under `name`.
    ///
    /// This does not authenticate or authorize anyone. If the name is blank, is longer than 255 bytes or contains
    /// U+0000, every change fails with [`AdminError::InvalidText`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let operator = admin.as_operator("ada");
    /// operator.dead_letters().replay(7).await?;
    /// operator.resume("billing").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn as_operator(&self, name: &str) -> Admin<Db, Operator> {
        self.with_role(Operator { name: name.into() })
    }

    fn with_role<New: Role>(&self, role: New) -> Admin<Db, New> {
        Admin {
            pool: self.pool.clone(),
            session_config: Arc::clone(&self.session_config),
            begin: self.begin,
            cached_stats: Arc::clone(&self.cached_stats),
            cached_counts: Arc::clone(&self.cached_counts),
            role,
        }
    }

    /// Returns the database's current time, for use with [`Filter::as_of`](super::Filter::as_of).
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails.
    pub async fn now(&self) -> Result<SystemTime, AdminError> {
        self.read(|conn, _| Box::pin(Db::now(conn))).await
    }
}

fn texts(findings: &[Finding], severities: &[Severity]) -> Vec<String> {
    let matching = findings
        .iter()
        .filter(|finding| severities.contains(&finding.severity));
    matching.map(|finding| finding.text.clone()).collect()
}

impl<Db: InboxDatabase, R: Role> Clone for Admin<Db, R> {
    fn clone(&self) -> Self {
        self.with_role(self.role.clone())
    }
}

impl<Db: InboxDatabase, R: Role> fmt::Debug for Admin<Db, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}
