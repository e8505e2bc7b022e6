//! `build()`: validates the configuration, inspects the database and the brokers, and reports all problems together.

use std::fmt;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use inbox_core::__internal::with_causes;
use inbox_core::adapter::{BrokerInfo, Capabilities, ConsumerLimits};
use inbox_core::schema::{TableKind, Tables};

use super::assemble::assemble;
use super::checks;
use super::values::{Config, identifies_for};
use crate::connection::{not_inspected, startup_error};
use crate::db::{InboxDatabase, InspectOptions, Inspection, SessionConfig, Severity};
use crate::inbox::Inbox;
use crate::maintenance::{has_hooks, inspect, migrate_tables};
use crate::observe::Clock;
use crate::process::DEFAULT_MAX_ATTEMPTS;
use crate::registry::{
    DatabaseRisks, NotRegistered, broker_risks, check_broker, is_new_installation, other_tables,
    record_broker, recorded_namespace,
};
use crate::settings::{BrokerName, SourceConfig};
use crate::sources::{PayloadLimit, SourceChecks};
use crate::task::timeout;

/// How long a broker may take to report its settings before the inbox is built without them.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn build<Db: InboxDatabase>(config: Config<Db>) -> Result<Inbox<Db>, BuildError> {
    let mut problems = checks::problems(&config);
    let clock = Clock::new(config.settings.retention.processed);
    let inspection = inspect_database(&config, &clock).await;
    match &inspection {
        Ok(inspection) => {
            if config.settings.retention.partitions.is_some()
                && !Db::supports_partitions(&inspection.statements)
            {
                problems.push(
                    "`Retention::partitioned` requires PostgreSQL 14 or later; remove the setting"
                        .to_owned(),
                );
            }
            for finding in &inspection.findings {
                match finding.severity {
                    Severity::Problem | Severity::CannotWrite => {
                        problems.push(finding.text.clone())
                    }
                    Severity::Warning | Severity::Risk => {
                        tracing::warn!(database = Db::NAME, "{}", finding.text);
                    }
                }
            }
        }
        Err(of_database) => problems.extend_from_slice(of_database),
    }
    let cli_options = cli_options(&config.tables);
    let mut publisher = config.publishers.first().filter(|_| config.checks_broker);
    for problem in publisher.map(|it| it.problems()).unwrap_or_default() {
        problems.push(format!("the relay's publisher: {problem}"));
        // Its broker's name may be wrong too, and an operator must not be told to accept that.
        publisher = None;
    }
    let broker = publisher.map(|it| BrokerName::new(it.as_ref(), config.broker_name.as_deref()));
    let mut unrecorded_broker = None;
    let is_usable = |it: &&Inspection<Db>| {
        let mut findings = it.findings.iter();
        findings.all(|finding| finding.severity == Severity::Warning)
    };
    let usable = inspection.as_ref().ok().filter(is_usable);
    let mut is_new = false;
    if let Some(Inspection { statements, .. }) = usable {
        if let Some(name) = &broker {
            match check_broker(&config.pool, statements, name, &cli_options).await {
                Ok(is_recorded) => unrecorded_broker = (!is_recorded).then(|| name.clone()),
                Err(problem) => problems.push(problem),
            }
        }
        // This must come before anything is recorded.
        match is_new_installation(&config.pool, statements).await {
            Ok(found) => is_new = found,
            Err(problem) => problems.push(problem),
        }
        if is_new {
            let risks = config.risks().at_startup(&config.pool, statements).await;
            problems.extend(risks.unwrap_or_else(|problem| vec![problem]));
            if !config.has_separate_tables {
                problems
                    .extend(other_tables(&config.pool, statements, &config.build_records()).await);
            }
            if let Some(publisher) = publisher {
                problems.extend(broker_risks::refusal(publisher.as_ref(), INSPECT_TIMEOUT).await);
            }
        }
    }
    let mut inspections = Vec::new();
    for (name, source) in config.all_sources() {
        let checks = source_checks(&config, name, source, inspection.as_ref().ok());
        inspections.push(async { (inspect_broker(source, &checks).await, checks) });
    }
    let mut inspected = join_all(inspections).await;
    for (info, checks) in &mut inspected {
        checks.warn(info);
        problems.extend(checks.problems(info));
    }
    let inbox = match inspection {
        Ok(inspection) if problems.is_empty() => {
            for entry in config.routing_table() {
                tracing::info!("subscription: {entry}");
            }
            let namespace = namespace(&config, &inspection.statements).await?;
            tracing::info!(
                namespace,
                "set this namespace if you ever restore without the inbox's tables"
            );
            let session_config = SessionConfig::new(inspection.statements).publishing(
                namespace,
                config.tenant_header(),
                config.publishers.first().cloned(),
                inspection.max_payload.0,
                config.settings.listen_notify,
            );
            let session_config = session_config.with_fault(config.fault.clone());
            let has_hooks = has_hooks(&config.pool, session_config.statements()).await;
            let session_config = session_config.with_hooks(has_hooks);
            assemble(
                config,
                session_config,
                inspection.isolation,
                clock,
                inspected,
            )
        }
        _ => None,
    };
    let mut inbox = inbox.ok_or(BuildError { problems })?;
    if let Some(name) = unrecorded_broker {
        let recorded = record_broker(&inbox.cx, &name, &cli_options).await;
        recorded.map_err(BuildError::of)?;
    }
    let read_at = Instant::now();
    let registered = inbox.records.register(&inbox.cx).await;
    let records = registered.map_err(|why| BuildError {
        problems: match why {
            NotRegistered::IdsChanged(changes) => changes
                .iter()
                .map(|change| format!("{change}{cli_options}"))
                .collect(),
            NotRegistered::Untimed(problems) => problems,
            NotRegistered::Database(error) => vec![format!(
                "the records of the consumers or the relay cannot be written: {}",
                startup_error::<Db>(&error)
            )],
        },
    })?;
    // The standbys that this process's consumers wait for are on record now.
    if !is_new {
        let (pool, statements) = (&inbox.cx.pool, inbox.cx.session_config.statements());
        let risks = inbox.risks.at_startup(pool, statements).await;
        DatabaseRisks::report(inbox.cx.monitor.alerts(), &risks.map_err(BuildError::of)?);
    }
    for receiver in &mut inbox.receivers {
        receiver.checks.apply_records(&records);
        receiver.positions.apply_records(&records);
    }
    inbox.dispatcher.apply_records(records, read_at);
    Ok(inbox)
}

/// Returns the options that make the CLI use these tables, quoted for a shell.
fn cli_options(tables: &Tables) -> String {
    let [migrations, processed] = [TableKind::Migrations, TableKind::Processed];
    let prefix = Some(tables.name(migrations))
        .filter(|name| *name != Tables::default().name(migrations))
        .and_then(|name| name.strip_suffix("_migrations"));
    let implied = match prefix {
        Some(prefix) => Tables::default().prefix(prefix),
        None => Tables::default(),
    };
    let claims = Some(tables.name(processed)).filter(|name| *name != implied.name(processed));
    let options = [
        ("schema", tables.schema_name()),
        ("prefix", prefix),
        ("processed-table", claims),
    ];
    let quoted = |(option, value): (&str, Option<&str>)| {
        Some(format!(" --{option} '{}'", value?.replace('\'', r"'\''")))
    };
    options.into_iter().filter_map(quoted).collect()
}

/// Runs the migrations if requested, then inspects the tables, settings and clock.
async fn inspect_database<Db: InboxDatabase>(
    config: &Config<Db>,
    clock: &Clock,
) -> Result<Inspection<Db>, Vec<String>> {
    let Config {
        pool,
        tables,
        settings,
        ..
    } = config;
    tables.check().map_err(|error| error.problems().to_vec())?;
    if config.migrate
        && let Err(error) = migrate_tables(pool, tables).await
    {
        return Err(vec![format!("migrate_on_start: {}", with_causes(&error))]);
    }
    Db::check_pooler(pool, settings.behind_pooler)
        .await
        .map_err(|error| vec![not_inspected::<Db>(&error)])?;
    let options = InspectOptions {
        claim_timeout: settings.claim_timeout,
        max_handler: config.max_timeout(),
        behind_pooler: settings.behind_pooler,
        waits_for_standbys: config.durability().has_standbys(),
        runs_handlers: true,
    };
    // A claim with a creation time uses more tables.
    let handler = config.specs().min_by_key(|spec| spec.created_at.is_none());
    inspect(pool, tables, &options, clock, handler.as_ref())
        .await
        .map_err(|error| vec![not_inspected::<Db>(&error)])
}

async fn namespace<Db: InboxDatabase>(
    config: &Config<Db>,
    statements: &Db::Statements,
) -> Result<String, BuildError> {
    if let Some(namespace) = &config.namespace {
        return Ok(namespace.clone());
    }
    let recorded = recorded_namespace::<Db>(&config.pool, statements).await;
    recorded.map_err(|error| {
        let why = startup_error::<Db>(&error);
        BuildError::of(format!("the namespace cannot be read or created: {why}"))
    })
}

fn source_checks<Db: InboxDatabase>(
    config: &Config<Db>,
    name: &str,
    source: &SourceConfig,
    inspection: Option<&Inspection<Db>>,
) -> SourceChecks {
    // Stored handlers run after the ack, so the broker's limits do not apply to them.
    let (stored, handlers): (Vec<_>, Vec<_>) = config
        .specs()
        .filter(|spec| identifies_for(spec, name, source))
        .partition(|spec| spec.is_stored());
    let max_timeout = handlers.iter().map(|spec| spec.timeout).max();
    let max_attempts = handlers
        .iter()
        .map(|spec| spec.max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS))
        .max();
    let prefetch = source
        .prefetch
        .unwrap_or_else(|| config.prefetch(handlers.iter().copied()));
    let mut limits = ConsumerLimits::new(
        NonZeroUsize::new(prefetch).unwrap_or(NonZeroUsize::MIN),
        max_timeout.unwrap_or_default(),
        // Until it is stored, a message must survive some crashes too.
        max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS),
    );
    limits.redelivery_window = config.redelivery_window_of(name, source);
    let mut checks = SourceChecks {
        source: name.to_owned(),
        limits,
        handlers,
        stored,
        retention: config.settings.retention.processed,
        wants_whole_history: source.wants_whole_history,
        // Without a broker, the order is that of the caller, or of the process that stores the messages.
        needs_order: source.broker.is_some() && !source.is_unordered,
        watermark: None,
        payload_limit: inspection.map(|inspection| PayloadLimit {
            database: Db::NAME,
            bytes: inspection.max_payload.0,
            limited_by: inspection.max_payload.1,
        }),
        warned: Vec::new(),
    };
    let capabilities = source.broker.as_ref().map(|it| it.capabilities());
    checks.limits.needs_order =
        capabilities.is_some_and(|it| checks.ordered_handler(&it).is_some());
    checks
}

/// Returns the broker's settings, or the source's default capabilities if the broker is unavailable.
async fn inspect_broker(source: &SourceConfig, checks: &SourceChecks) -> BrokerInfo {
    let Some(source) = &source.broker else {
        return BrokerInfo::new(Capabilities::new());
    };
    // These problems are already reported, and the broker's address may be one of them.
    if !source.problems().is_empty() {
        return BrokerInfo::new(source.capabilities());
    }
    if let Ok(Ok(info)) = timeout(INSPECT_TIMEOUT, source.inspect(&checks.limits)).await {
        return info;
    }
    // Opening the source repeats this request, and logs its error.
    let why = "they cannot be read yet; the source stays closed until then";
    BrokerInfo::new(source.capabilities()).not_checked("the broker's settings", why)
}

/// The error returned by [`InboxBuilder::build`](crate::InboxBuilder::build). It lists every problem that was found.
///
/// Both `Display` and `Debug` print the whole list, so you can return it from `main` with `?`.
///
/// # Examples
///
/// ```
/// # async fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
/// if let Err(error) = builder.build().await {
///     for problem in error.problems() {
///         eprintln!("configuration error: {problem}");
///     }
/// }
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct BuildError {
    problems: Vec<String>,
}

inbox_core::debug_as_display!(BuildError);

impl BuildError {
    fn of(problem: String) -> Self {
        Self {
            problems: vec![problem],
        }
    }

    /// Returns one message for each problem.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        &self.problems
    }
}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problems.as_slice() {
            [one] => write!(f, "the inbox cannot start: {one}"),
            many => {
                write!(f, "the inbox cannot start, {} problems:", many.len())?;
                many.iter()
                    .try_for_each(|problem| write!(f, "\n- {problem}"))
            }
        }
    }
}

impl std::error::Error for BuildError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_names_the_tables() {
        assert_eq!(cli_options(&Tables::default()), "");
        let tables = Tables::default().schema("shop").prefix("billing");
        assert_eq!(cli_options(&tables), " --schema 'shop' --prefix 'billing'");
        let tables = Tables::default().processed("claims");
        assert_eq!(cli_options(&tables), " --processed-table 'claims'");
    }

    #[test]
    fn main_prints_the_list() {
        let problems = vec!["one".to_owned(), "two".to_owned()];
        let error: Box<dyn std::error::Error> = BuildError { problems }.into();
        assert_eq!(
            format!("{error:?}"),
            "the inbox cannot start, 2 problems:\n- one\n- two"
        );
    }
}
