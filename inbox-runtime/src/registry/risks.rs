//! Setups of a server that can lose or leak data, and that only the user can change or accept.
//!
//! A new installation is refused. One that already runs gets an alert instead, so that a change to a server, such as a
//! new replica, cannot stop its next restart.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use crate::connection::{STATEMENT_LIMIT, not_inspected, read, startup_error, with_timeout};
use crate::context::Context;
use crate::db::{ConsumerRows, Finding, InboxDatabase, RelayRow, RelayRows, Severity};
use crate::observe::{AlertDetail, AlertKind, Alerts};
use crate::settings::Settings;

/// Returns the time between the checks of a server while the inbox runs. It is two minutes by default.
pub(crate) fn recheck_interval(settings: &Settings) -> Duration {
    settings
        .poll_interval
        .saturating_mul(120)
        .min(Duration::from_mins(5))
}

/// Returns `true` if no consumer and no relay is on record. The error is a startup problem.
pub(crate) async fn is_new_installation<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> Result<bool, String> {
    let reading = read(pool, statements, |conn, statements| {
        Box::pin(async move {
            let consumers = ConsumerRows::<Db>::new(conn, *statements).all().await?;
            let relay = RelayRows::<Db>::new(conn, *statements).get().await?;
            Ok(consumers.is_empty() && relay == RelayRow::default())
        })
    });
    let is_new = with_timeout(STATEMENT_LIMIT, "reading the records", reading).await;
    is_new.map_err(|error| {
        format!(
            "the records cannot be read: {}",
            startup_error::<Db>(&error)
        )
    })
}

/// Raises the alert of a subject, or clears it if there are no `risks`. Each of those ends with its remedy.
pub(crate) fn report_risks(alerts: &Alerts, server: &str, risks: &[String]) {
    let detail = (!risks.is_empty()).then(|| {
        AlertDetail::new(format!("the setup of {server} is unsafe")).cause(risks.join(". Also, "))
    });
    alerts.set(AlertKind::UnsafeSetup, detail);
}

/// The checks of the database's durability and privileges.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DatabaseRisks {
    /// Set if the application has stated its durability, so that it needs no check.
    pub(crate) has_durability: bool,
}

impl DatabaseRisks {
    /// Returns the risks, and a warning if the replicas could not be checked.
    async fn find<Db: InboxDatabase>(
        self,
        pool: &Pool<Db>,
        statements: &Db::Statements,
    ) -> sqlx::Result<Vec<Finding>> {
        let mut findings = check_access(pool, statements).await?;
        if !self.has_durability {
            findings.extend(check_durability(pool, statements).await?);
        }
        Ok(findings)
    }

    /// Returns the findings for an operator, who cannot see whether the application states its durability.
    pub(crate) async fn for_operator<Db: InboxDatabase>(
        pool: &Pool<Db>,
        statements: &Db::Statements,
    ) -> sqlx::Result<Vec<Finding>> {
        let mut of_access = check_access(pool, statements).await?;
        let mut of_durability = check_durability(pool, statements).await?;
        // The caller reports tables that are missing or unreadable.
        if is_new_installation(pool, statements).await == Ok(true) {
            for risk in &mut of_access {
                risk.severity = Severity::Problem;
            }
            for risk in of_durability
                .iter_mut()
                .filter(|it| it.severity == Severity::Risk)
            {
                risk.text
                    .insert_str(0, "a new installation must state its durability: ");
            }
        }
        Ok([of_access, of_durability].concat())
    }

    /// Logs the warnings, and returns the risks. The error is a startup problem.
    pub(crate) async fn at_startup<Db: InboxDatabase>(
        self,
        pool: &Pool<Db>,
        statements: &Db::Statements,
    ) -> Result<Vec<String>, String> {
        let findings = self.find(pool, statements).await;
        let findings = findings.map_err(|error| not_inspected::<Db>(&error))?;
        for warning in findings.iter().filter(|it| it.severity != Severity::Risk) {
            tracing::warn!(database = Db::NAME, "{}", warning.text);
        }
        Ok(risks_among(findings))
    }

    /// Keeps the alert up to date until the inbox stops.
    pub(crate) async fn watch<Db: InboxDatabase>(self, cx: Arc<Context<Db>>) {
        let alerts = cx.monitor.alerts();
        let watching = async {
            loop {
                tokio::time::sleep(recheck_interval(&cx.settings)).await;
                // A check that fails has not passed, so the alert stays.
                if let Ok(findings) = self.find(&cx.pool, cx.session_config.statements()).await {
                    Self::report(alerts, &risks_among(findings));
                }
            }
        };
        cx.unless_stopped(watching).await;
    }

    pub(crate) fn report(alerts: &Alerts, risks: &[String]) {
        report_risks(alerts, "the database", risks);
    }
}

async fn check_access<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<Finding>> {
    let checking = read(pool, statements, |conn, statements| {
        Box::pin(Db::check_access(conn, *statements))
    });
    let risk = with_timeout(STATEMENT_LIMIT, "checking the privileges", checking).await?;
    Ok(Vec::from_iter(risk))
}

async fn check_durability<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<Finding>> {
    let checking = read(pool, statements, |conn, statements| {
        Box::pin(async move {
            match Db::check_durability(conn, *statements).await {
                Err(sqlx::Error::Database(error)) => {
                    Ok(vec![Finding::failover_not_checked(error.message())])
                }
                checked => checked,
            }
        })
    });
    with_timeout(STATEMENT_LIMIT, "checking the replicas", checking).await
}

fn risks_among(findings: Vec<Finding>) -> Vec<String> {
    let risks = findings
        .into_iter()
        .filter(|it| it.severity == Severity::Risk);
    risks.map(|it| it.text).collect()
}
