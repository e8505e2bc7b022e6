//! Inspects the database before an inbox starts.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, HandlerSpec, with_causes};
use inbox_core::schema::{TableKind, Tables};
use sqlx::Pool;

use crate::connection::{Checkout, startup_error, with_timeout};
use crate::db::{
    Finding, InboxDatabase, InspectOptions, Inspection, Severity, is_locked_out, trial_claim,
};
use crate::observe::Clock;

/// The timeout of the trial claim. On MariaDB and MySQL, its lock timeout does not cover table locks.
const TRIAL_LIMIT: Duration = Duration::from_secs(5);

/// Checks the tables and the server's settings, reads its clock, and makes a trial claim for `handler`.
///
/// The caller must first check for a pooler, or else turn off the statement cache.
pub(crate) async fn inspect<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
    options: &InspectOptions,
    clock: &Clock,
    handler: Option<&HandlerSpec>,
) -> sqlx::Result<Inspection<Db>> {
    let mut conn = Checkout::with_own_limits(pool).await?;
    let mut inspection = Db::inspect(conn.get(), tables, options).await?;
    let sequences = Db::check_sequences(conn.get(), &inspection.statements).await?;
    inspection.findings.extend(sequences);
    clock.record(Db::now(conn.get()).await?);
    conn.finish().await?;
    // After a problem, a trial would only report it again in the server's words.
    let has_no_problem =
        |findings: &[Finding]| findings.iter().all(|it| it.severity == Severity::Warning);
    let findings = &mut inspection.findings;
    if has_no_problem(findings) {
        findings.extend(try_transaction(pool, &inspection.statements).await?);
    }
    if has_no_problem(findings) {
        findings.extend(try_claim(pool, tables, &inspection.statements, handler).await?);
    }
    Ok(inspection)
}

async fn try_transaction<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Option<Finding>> {
    let mut conn = Checkout::with_own_limits(pool).await?;
    match Db::try_transaction(conn.get(), statements).await {
        Ok(None) => conn.finish().await.and(Ok(None)),
        Err(error) if is_locked_out::<Db>(&error) => Ok(Some(Finding::problem(format!(
            "a trial transaction did not finish: {}",
            startup_error::<Db>(&error)
        )))),
        tried => tried,
    }
}

/// Reports a trial claim that the database rejects. A lock or an outage is not a problem, because workers wait for it.
async fn try_claim<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
    statements: &Arc<Db::Statements>,
    handler: Option<&HandlerSpec>,
) -> sqlx::Result<Option<Finding>> {
    let conn = pool.acquire().boxed().await?;
    let consumer = handler.map_or("inbox", |spec| spec.consumer);
    let has_created_at = handler.is_some_and(|spec| spec.created_at.is_some());
    let trial = trial_claim::<Db>(conn, statements, pool, consumer, has_created_at);
    let result = with_timeout(TRIAL_LIMIT, "the trial claim", trial).await;
    let why = match result {
        Ok(true) => return Ok(None),
        Ok(false) => "no row was inserted".to_owned(),
        Err(error) => match Db::classify(&error) {
            ErrorClass::Transient => return Ok(None),
            class if class == ErrorClass::Outage || error.as_database_error().is_none() => {
                let text = format!(
                    "the trial claim did not finish: {}",
                    startup_error::<Db>(&error)
                );
                return Ok(Some(Finding::warning(text)));
            }
            _ => with_causes(&error),
        },
    };
    Ok(Some(Finding::problem(format!(
        "a trial claim in the table {:?} failed ({why}); check the table's triggers and constraints, and that the \
         pool can write to it",
        tables.name(TableKind::Processed)
    ))))
}
