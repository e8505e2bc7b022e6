//! Runs cases against a rig and reports the outcomes.

use std::fmt;
use std::io::Write as _;

use inbox_runtime::BoxError;

use crate::catalog::Case;
use crate::ensure::Checked;
use crate::process::{self, new_runtime};
use crate::rig::{Ability, Rig, Setup};
use crate::{adapter_cases, crash_cases, gap_cases, inbox_cases, order_cases};

impl Case {
    /// Returns the reason why this case does not apply, or `None` if it does.
    async fn exemption<R: Rig>(self) -> Result<Option<String>, BoxError> {
        let needed = match self {
            Self::Lease | Self::Window => Some(Ability::ShortWindow),
            Self::Killed | Self::Processes | Self::FourProcesses => Some(Ability::Processes),
            Self::Missed | Self::MissedIdle | Self::MissedPaused | Self::Overtaken => {
                Some(Ability::Trim)
            }
            Self::MissedPending => Some(Ability::TrimPending),
            Self::History => Some(Ability::History),
            Self::Cut => Some(Ability::Cut),
            Self::Restart => Some(Ability::Restart),
            Self::Crash => Some(Ability::Crash),
            _ => None,
        };
        if let Some(reason) = needed.and_then(R::lacks) {
            return Ok(Some(reason.to_owned()));
        }
        let capabilities = match self {
            Self::Lease | Self::Window => R::capabilities(Setup::ShortWindow).await?,
            Self::Delayed | Self::Counted | Self::BrokerIds => {
                R::capabilities(Setup::Shared).await?
            }
            Self::Depth => return adapter_cases::lacks_depth::<R>().await,
            Self::Ordered | Self::Handover => return order_cases::lacks_order::<R>().await,
            _ => return Ok(None),
        };
        let missing = match self {
            Self::Delayed if capabilities.max_delay.is_none() => "no native delays",
            Self::Counted if !capabilities.counts_deliveries => "no delivery count",
            Self::BrokerIds if !capabilities.has_broker_ids => "no broker ids",
            Self::Lease if capabilities.lease.is_none() => "no lease that the adapter extends",
            Self::Window if capabilities.settle_window.is_none() => "no settle window",
            _ => return Ok(None),
        };
        Ok(Some(format!("its source declares {missing}")))
    }

    async fn run<R: Rig>(self, entry: &str) -> Checked {
        match self {
            Self::Unchanged => adapter_cases::arrives_unchanged::<R>().await,
            Self::Unsettled => adapter_cases::unsettled_comes_again::<R>().await,
            Self::AnyOrder => adapter_cases::any_order::<R>().await,
            Self::SettledOnce => adapter_cases::settled_once::<R>().await,
            Self::StaleTokens => adapter_cases::stale_tokens::<R>().await,
            Self::Nacked => adapter_cases::nacked::<R>().await,
            Self::Delayed => adapter_cases::nacked_with_delay::<R>().await,
            Self::Counted => adapter_cases::counted::<R>().await,
            Self::BrokerIds => adapter_cases::broker_ids::<R>().await,
            Self::Depth => adapter_cases::depth::<R>().await,
            Self::Prefetch => adapter_cases::within_the_prefetch::<R>().await,
            Self::DroppedWaits => adapter_cases::dropped_waits::<R>().await,
            Self::Stopped => adapter_cases::stopped::<R>().await,
            Self::Lease => adapter_cases::kept_beyond_its_lease::<R>().await,
            Self::AckAfterCommit => inbox_cases::ack_after_commit::<R>().await,
            Self::LostAck => crash_cases::lost_ack::<R>().await,
            Self::SuddenEnd => crash_cases::sudden_end::<R>().await,
            Self::Killed => crash_cases::killed::<R>(entry).await,
            Self::Processes => crash_cases::processes_share::<R>(entry, 2).await,
            Self::FourProcesses => crash_cases::processes_share::<R>(entry, 4).await,
            Self::Window => crash_cases::beyond_the_window::<R>().await,
            Self::Retried => inbox_cases::retried::<R>().await,
            Self::Ordered => order_cases::retries::<R>().await,
            Self::Handover => order_cases::handover::<R>().await,
            Self::Poison => inbox_cases::poison::<R>().await,
            Self::BackPressure => inbox_cases::back_pressure::<R>().await,
            Self::GracefulShutdown => inbox_cases::shut_down::<R>(true).await,
            Self::ImmediateShutdown => inbox_cases::shut_down::<R>(false).await,
            Self::Cut => crash_cases::cut::<R>().await,
            Self::Restart => crash_cases::broker_ends::<R>(true).await,
            Self::Crash => crash_cases::broker_ends::<R>(false).await,
            Self::FanOut => inbox_cases::fan_out::<R>().await,
            Self::OddIds => inbox_cases::odd_ids::<R>().await,
            Self::Missed => gap_cases::stopped::<R>().await,
            Self::MissedIdle => gap_cases::idle::<R>().await,
            Self::MissedPaused => gap_cases::paused::<R>().await,
            Self::MissedPending => gap_cases::pending::<R>().await,
            Self::History => adapter_cases::history::<R>().await,
            Self::Overtaken => adapter_cases::overtaken::<R>().await,
            Self::Paused => inbox_cases::paused::<R>().await,
            Self::TwoInboxes => inbox_cases::two_inboxes::<R>().await,
            Self::Backlog => inbox_cases::backlog::<R>().await,
        }
    }
}

/// The outcome of a case.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The case passed.
    Passed,
    /// The case does not apply to this broker, for the given reason.
    DoesNotApply(String),
    /// The case failed, for the given reason.
    Failed(String),
}

/// The outcomes of all cases, returned by [`run_all`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The name of the rig's type.
    pub system: String,
    /// The outcome of each case, in the order of [`Case::ALL`].
    pub outcomes: Vec<(Case, Outcome)>,
}

impl Report {
    /// Returns `true` if no case failed.
    #[must_use]
    pub fn is_passed(&self) -> bool {
        let failed = |(_, outcome): &(Case, Outcome)| matches!(outcome, Outcome::Failed(_));
        !self.outcomes.iter().any(failed)
    }
}

/// Formats the report as a Markdown table.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| case | {} |\n|---|---|", self.system)?;
        for (case, outcome) in &self.outcomes {
            match outcome {
                Outcome::Passed => writeln!(f, "| {} | passed |", case.name())?,
                Outcome::DoesNotApply(why) => {
                    writeln!(f, "| {} | does not apply: {why} |", case.name())?;
                }
                Outcome::Failed(why) => writeln!(f, "| {} | FAILED: {why} |", case.name())?,
            }
        }
        Ok(())
    }
}

/// Runs one case on a new tokio runtime.
///
/// `entry` is the `module_path!()` of the module that calls [`suite!`](crate::suite). Cases that start child processes
/// run that module's `consumer_process` test.
///
/// # Panics
///
/// Panics if called from an async context.
#[must_use]
pub fn run<R: Rig>(case: Case, entry: &str) -> Outcome {
    let runtime = match new_runtime() {
        Ok(runtime) => runtime,
        Err(error) => return Outcome::Failed(format!("cannot start a tokio runtime: {error}")),
    };
    let outcome = runtime.block_on(async {
        match case.exemption::<R>().await {
            Err(error) => Outcome::Failed(error.to_string()),
            Ok(Some(why)) => Outcome::DoesNotApply(why),
            Ok(None) => match case.run::<R>(entry).await {
                Ok(()) => Outcome::Passed,
                Err(error) => Outcome::Failed(with_causes(&*error)),
            },
        }
    });
    // A failed case may leave tasks that never end.
    runtime.shutdown_background();
    outcome
}

/// Runs all cases sequentially. See [`run`] for the meaning of `entry`.
///
/// # Panics
///
/// Panics if called from an async context.
#[must_use]
pub fn run_all<R: Rig>(entry: &str) -> Report {
    let outcomes = Case::ALL.iter().map(|case| (*case, run::<R>(*case, entry)));
    Report {
        system: name_of::<R>(),
        outcomes: outcomes.collect(),
    }
}

/// Returns the rig's type name without module paths.
fn name_of<R>() -> String {
    std::any::type_name::<R>()
        .split_inclusive(['<', ',', ' '])
        .filter_map(|part| part.rsplit("::").next())
        .collect()
}

fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// The test harness would capture `eprintln!`.
fn print_uncaptured(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Runs a test that `suite!` generated.
///
/// # Panics
///
/// Panics if the case fails.
#[doc(hidden)]
#[track_caller]
pub fn test<R: Rig>(case: Case, entry: &str) {
    match run::<R>(case, entry) {
        Outcome::Passed => {}
        Outcome::DoesNotApply(why) => {
            print_uncaptured(&format!(
                "{}: {} does not apply: {why}",
                name_of::<R>(),
                case.name()
            ));
        }
        Outcome::Failed(why) => panic!("{}: {}: {why}", name_of::<R>(), case.name()),
    }
}

/// Runs the generated test `which_cases_apply`.
///
/// # Panics
///
/// Panics if the rig fails to return its capabilities.
#[doc(hidden)]
pub fn list_cases<R: Rig>() {
    let table = new_runtime().map_err(BoxError::from).and_then(|runtime| {
        runtime.block_on(async {
            let mut table = String::new();
            for case in Case::ALL {
                let applies = match case.exemption::<R>().await? {
                    None => "applies".to_owned(),
                    Some(why) => format!("does not apply: {why}"),
                };
                table.push_str(&format!("| {} | {applies} |\n", case.name()));
            }
            if let Some(why) = R::lacks(Ability::Count) {
                table.push_str(&format!(
                    "The messages left in the queue are not counted: {why}\n"
                ));
            }
            Ok(table)
        })
    });
    match table {
        Ok(table) => print_uncaptured(&format!(
            "| case | {} |\n|---|---|\n{table}",
            name_of::<R>()
        )),
        Err(error) => panic!("{}: {error}", name_of::<R>()),
    }
}

/// Runs the generated test `consumer_process`.
///
/// # Panics
///
/// Panics if the consumer fails to start.
#[doc(hidden)]
pub fn consumer_process<R: Rig>() {
    if let Err(error) = process::consume::<R>() {
        panic!("{}: {}", name_of::<R>(), with_causes(&*error));
    }
}
