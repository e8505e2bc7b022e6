//! How an operator's acts reach the tables: opening, reading, and transactions that are retried after a conflict.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::__private::ErrorClass;
use inbox_core::{Isolation, Tables};
use sqlx::Pool;

use super::error::{OperatorError, Subject};
use crate::connection::{
    Checkout, ClosedUnlessDone, STATEMENT_LIMIT, read, release, reuse_or_open, rolled_back,
};
use crate::db::{
    InboxDatabase, Inspection, Layout, Requisites, RowKey, Scan, Session, Severity, StoredRows,
    TransactionOptions,
};
use crate::model::Context;

/// How long a change waits for a copy of the message that is in flight.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// When the server ends a transaction whose client is gone.
const IDLE_LIMIT: Duration = Duration::from_secs(30);

/// How long a COMMIT may take before its outcome counts as unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a change is tried that conflicts with another transaction.
const TRIES: usize = 3;

/// The longest name, in bytes.
pub(super) const LONGEST_NAME: usize = 255;

pub(crate) struct Access<Db: InboxDatabase> {
    pub(super) pool: Pool<Db>,
    pub(super) layout: Arc<Layout<Db>>,
    /// The SQL that begins a transaction.
    pub(super) begin: Arc<str>,
}

impl<Db: InboxDatabase> Access<Db> {
    /// Finds the tables as the start of an inbox does.
    pub(super) async fn open(
        pool: Pool<Db>,
        tables: &Tables,
        behind_pooler: bool,
    ) -> Result<Self, OperatorError> {
        tables.check()?;
        let requisites = Requisites {
            claim_timeout: CLAIM_TIMEOUT,
            max_handler: Duration::ZERO,
            behind_pooler,
        };
        let mut conn = ClosedUnlessDone::new(pool.acquire().await?);
        let inspected = Db::inspect(&mut conn.conn, tables, &requisites).await;
        conn.is_done = inspected.is_ok();
        let Inspection {
            findings,
            statements,
            ..
        } = match inspected {
            // The connections are not what the configuration says.
            Err(sqlx::Error::Configuration(problem)) => {
                return Err(OperatorError::Unusable {
                    problems: vec![problem.to_string()],
                });
            }
            inspected => inspected?,
        };
        let problems: Vec<String> = findings
            .into_iter()
            .filter(|finding| finding.severity == Severity::Problem)
            .map(|finding| finding.text)
            .collect();
        if !problems.is_empty() {
            return Err(OperatorError::Unusable { problems });
        }
        let layout = Layout::<Db>::new(statements);
        let begin = layout.begin_text(&TransactionOptions {
            isolation: Isolation::ReadCommitted,
            claim_timeout: CLAIM_TIMEOUT,
            idle_limit: IDLE_LIMIT,
        });
        Ok(Self {
            pool,
            layout: Arc::new(layout),
            begin,
        })
    }

    /// The tables that an inbox has found already.
    pub(crate) fn of(cx: &Context<Db>) -> Self {
        Self {
            pool: cx.pool.clone(),
            layout: Arc::clone(&cx.layout),
            begin: Arc::clone(&cx.begin),
        }
    }

    pub(crate) fn statements(&self) -> &Db::Statements {
        self.layout.statements()
    }

    /// A connection for statements that each run by themselves.
    pub(crate) async fn connection(&self) -> sqlx::Result<Checkout<Db>> {
        Checkout::new(&self.pool, self.statements()).await
    }

    /// Runs queries that change nothing.
    pub(super) async fn read<'a, T>(
        &'a self,
        queries: impl for<'c> FnOnce(
            &'c mut Db::Connection,
            &'c &'a Db::Statements,
        ) -> BoxFuture<'c, sqlx::Result<T>>,
    ) -> Result<T, OperatorError> {
        Ok(read(&self.pool, self.statements(), queries).await?)
    }

    /// Like [`read`](Self::read), for the stored messages.
    pub(crate) async fn read_rows<'a, T>(
        &'a self,
        queries: impl for<'c> FnOnce(
            &'c mut StoredRows<'c, Db>,
            &'c &'a (),
        ) -> BoxFuture<'c, sqlx::Result<T>>
        + Send
        + 'a,
    ) -> Result<T, OperatorError> {
        self.read(|conn, statements| {
            Box::pin(async move { queries(&mut StoredRows::new(conn, *statements), &&()).await })
        })
        .await
    }

    pub(crate) async fn measure(&self, scan: &mut Scan<'_>) -> Result<u64, OperatorError> {
        self.read_rows(|rows, _| Box::pin(rows.measure(scan))).await
    }

    pub(crate) async fn next_rows(
        &self,
        scan: &Scan<'_>,
        most: usize,
    ) -> Result<Vec<RowKey>, OperatorError> {
        self.read_rows(|rows, _| Box::pin(rows.next_rows(scan, most)))
            .await
    }

    /// Runs `transaction` and rolls back whatever it leaves open.
    pub(super) async fn change<'a, T>(
        &'a self,
        subject: Subject<'_>,
        transaction: impl for<'s> Fn(
            &'s mut Session<Db>,
            &'s &'a Db::Statements,
        ) -> BoxFuture<'s, Result<T, OperatorError>>,
    ) -> Result<T, OperatorError> {
        let mut session = None;
        let result = self.change_in(&mut session, subject, transaction).await;
        release(session).await;
        result
    }

    /// Like [`change`](Self::change), and keeps the session in `kept` for the next one; the caller [`release`]s it.
    pub(super) async fn change_in<'a, T>(
        &'a self,
        kept: &mut Option<Session<Db>>,
        subject: Subject<'_>,
        transaction: impl for<'s> Fn(
            &'s mut Session<Db>,
            &'s &'a Db::Statements,
        ) -> BoxFuture<'s, Result<T, OperatorError>>,
    ) -> Result<T, OperatorError> {
        let mut source = None;
        for _ in 0..TRIES {
            let mut session = reuse_or_open(kept, &self.pool, &self.layout).await?;
            let result = transaction(&mut session, &self.statements()).await;
            *kept = rolled_back(session).await;
            source = match result {
                Err(OperatorError::Database(error))
                    if Db::classify(&error) == ErrorClass::Transient =>
                {
                    Some(error)
                }
                Err(OperatorError::Busy { source, .. }) => source,
                result => return result,
            };
        }
        Err(subject.busy(source))
    }

    pub(super) async fn begin(&self, session: &mut Session<Db>) -> Result<(), OperatorError> {
        limited(STATEMENT_LIMIT, "BEGIN", session.begin(&self.begin)).await
    }
}

pub(super) async fn commit<Db: InboxDatabase>(
    session: &mut Session<Db>,
    subject: Subject<'_>,
) -> Result<(), OperatorError> {
    match limited(COMMIT_TIMEOUT, "COMMIT", session.commit()).await {
        Ok(()) => Ok(()),
        Err(OperatorError::Database(error)) if Db::is_known_rollback(&error) => Err(error.into()),
        Err(OperatorError::Database(error)) => Err(subject.unconfirmed(Some(error))),
        Err(_) => Err(subject.unconfirmed(None)),
    }
}

pub(super) async fn limited<T>(
    limit: Duration,
    what: &'static str,
    statements: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, OperatorError> {
    let answer = tokio::time::timeout(limit, statements).await;
    Ok(answer.or(Err(OperatorError::Hung { what }))??)
}

pub(super) fn check_name(by: &str) -> Result<(), OperatorError> {
    check_text("who did it", by, LONGEST_NAME)
}

/// Refuses a text that cannot be stored as it is.
pub(super) fn check_text(
    what: &'static str,
    text: &str,
    longest: usize,
) -> Result<(), OperatorError> {
    let problem = if text.trim().is_empty() {
        format!("it is blank; say {what}")
    } else if text.len() > longest {
        format!("it has more than {longest} bytes")
    } else if text.contains('\0') {
        "it contains the character U+0000".to_owned()
    } else {
        return Ok(());
    };
    Err(OperatorError::InvalidText {
        what,
        text: text.to_owned(),
        problem,
    })
}
