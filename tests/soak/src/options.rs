//! Command-line options.

use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use crate::broker::Broker;
use crate::clusters::Cluster;
use crate::database::Engine;

const KNOWN: &str = "--seconds N, --kills N, --seed N, --database NAME, --rate N, --no-killers, --log FILTER, \
                     --pooler, --failovers N, --primary-durability, --rollovers N, --citus N, --citus-costs, \
                     --clusters NAME, --deploys NAME, --outages NAME, --erase NAME; tests/soak/run --help";

/// The data that `--erase` destroys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Loss {
    Broker(Broker),
    /// The receiver's database, which is then restored from a backup.
    Database,
}

impl Loss {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Broker::ALL
            .into_iter()
            .map(Self::Broker)
            .chain([Self::Database])
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Broker(broker) => broker.name(),
            Self::Database => "database",
        }
    }

    /// Returns `None` for `all`.
    fn select(name: &str) -> Result<Option<Self>, String> {
        let found = Self::all().find(|loss| loss.name() == name);
        if found.is_none() && name != "all" {
            let known = Vec::from_iter(Self::all().map(Self::name)).join(", ");
            return Err(format!("--erase {name}: expected {known} or all"));
        }
        Ok(found)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Scenario {
    /// Injects random faults on each database.
    Faults,
    /// Recovers from this loss with a resend, or from each loss in turn.
    Erasure(Option<Loss>),
    /// Performs this number of PostgreSQL failovers.
    Failovers(u32),
    /// Kills and freezes the leaders of these brokers' clusters.
    Clusters(&'static [Cluster]),
    /// Replaces the replicas of services on these brokers.
    Deploys(&'static [Broker]),
    /// Stops these brokers, and measures how soon the services resume.
    Outages(&'static [Broker]),
    /// Creates and drops this number of partitions.
    Rollovers(usize),
    /// Kills the nodes of a Citus cluster during this number of messages.
    Citus(usize),
    /// Measures the cost of a message on Citus.
    CitusCosts,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Options {
    /// How long to inject faults, summed over all databases.
    pub(crate) seconds: u64,
    /// The faults continue until this many kills have hit a process at work, summed over all databases.
    pub(crate) kills: usize,
    pub(crate) seed: u64,
    pub(crate) databases: Vec<Engine>,
    /// Messages per second.
    pub(crate) rate: u32,
    /// Whether some messages crash the process that handles them.
    pub(crate) killers: bool,
    /// Whether all processes reach PostgreSQL through the pooler, instead of half of them.
    pub(crate) pooler: bool,
    /// The consumers' log filter, in `RUST_LOG` syntax.
    pub(crate) log: String,
    pub(crate) scenario: Scenario,
    /// Whether the services wait for a standby during the failovers.
    pub(crate) standby_durability: bool,
}

impl Options {
    pub(crate) fn from_arguments(
        mut arguments: impl Iterator<Item = String>,
    ) -> Result<Self, String> {
        let mut options = Self {
            seconds: 18,
            kills: 1,
            // Short enough to type.
            seed: fastrand::u64(..1_000_000),
            databases: Engine::ALL.to_vec(),
            rate: 60,
            killers: true,
            pooler: false,
            log: "info,inbox_runtime=debug".to_owned(),
            scenario: Scenario::Faults,
            standby_durability: true,
        };
        while let Some(name) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{name} needs a value"));
            match name.as_str() {
                "--no-killers" => options.killers = false,
                "--pooler" => options.pooler = true,
                "--seconds" => options.seconds = within(&name, &value()?, 2, 7 * 24 * 3600)?,
                "--kills" => options.kills = within(&name, &value()?, 1, 1_000_000)?,
                "--seed" => options.seed = within(&name, &value()?, 0, u64::MAX)?,
                "--rate" => options.rate = within(&name, &value()?, 1, 10_000)?,
                "--erase" => options.choose(Scenario::Erasure(Loss::select(&value()?)?))?,
                "--failovers" => {
                    options.choose(Scenario::Failovers(within(&name, &value()?, 1, 100_000)?))?
                }
                "--primary-durability" => options.standby_durability = false,
                "--clusters" => options.choose(Scenario::Clusters(Cluster::named(&value()?)?))?,
                "--deploys" => options.choose(Scenario::Deploys(brokers(&name, &value()?)?))?,
                "--outages" => options.choose(Scenario::Outages(brokers(&name, &value()?)?))?,
                "--rollovers" => {
                    options.choose(Scenario::Rollovers(within(&name, &value()?, 1, 100_000)?))?
                }
                "--citus" => {
                    options.choose(Scenario::Citus(within(&name, &value()?, 1, 1_000_000)?))?
                }
                "--citus-costs" => options.choose(Scenario::CitusCosts)?,
                "--log" => options.log = value()?,
                "--database" => {
                    let value = value()?;
                    if value != "all" {
                        options.databases = vec![Engine::named(&value)?];
                    }
                }
                _ => return Err(format!("unknown option `{name}`\n  help: {KNOWN}")),
            }
        }
        if !options.standby_durability && !matches!(options.scenario, Scenario::Failovers(_)) {
            return Err("--primary-durability needs --failovers N".to_owned());
        }
        if options.pooler && options.scenario != Scenario::Faults {
            return Err("--pooler works only with the default scenario".to_owned());
        }
        Ok(options)
    }

    fn choose(&mut self, scenario: Scenario) -> Result<(), &'static str> {
        match std::mem::replace(&mut self.scenario, scenario) {
            Scenario::Faults => Ok(()),
            _ => Err(
                "choose only one of --failovers, --clusters, --deploys, --outages, --erase, --rollovers, --citus and \
                 --citus-costs",
            ),
        }
    }

    /// Returns how long to inject faults on each database.
    pub(crate) fn time_for_each(&self) -> Duration {
        let databases = u32::try_from(self.databases.len()).unwrap_or(u32::MAX);
        Duration::from_secs(self.seconds) / databases.max(1)
    }

    pub(crate) fn kills_for_each(&self) -> usize {
        self.kills.div_ceil(self.databases.len())
    }

    /// Returns the command that repeats this run on one database.
    pub(crate) fn repeat(&self, database: Engine) -> String {
        let seconds = self.time_for_each().as_secs_f64().ceil();
        let mut command = format!(
            "tests/soak/run --seed {} --seconds {seconds} --kills {} --database {} --rate {}",
            self.seed,
            self.kills_for_each(),
            database.name(),
            self.rate
        );
        if self.pooler {
            command.push_str(" --pooler");
        }
        if !self.killers {
            command.push_str(" --no-killers");
        }
        command
    }
}

fn brokers(option: &str, name: &str) -> Result<&'static [Broker], String> {
    let all: &'static [Broker] = &Broker::ALL;
    match all.iter().find(|broker| broker.name() == name) {
        Some(broker) => Ok(std::slice::from_ref(broker)),
        None if name == "all" => Ok(all),
        None => {
            let known = Broker::ALL.map(Broker::name).join(", ");
            Err(format!("{option} {name}: expected {known} or all"))
        }
    }
}

fn within<T: FromStr + PartialOrd + Display + Copy>(
    name: &str,
    text: &str,
    least: T,
    most: T,
) -> Result<T, String> {
    text.parse()
        .ok()
        .filter(|value| *value >= least && *value <= most)
        .ok_or(format!(
            "{name} {text}: expected a number from {least} to {most}"
        ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<Options, String> {
        Options::from_arguments(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn the_printed_command_line_reproduces_the_run() {
        let both = options("--seed 7 --seconds 9 --kills 20 --no-killers --rate 5").unwrap();
        let repeat = both.repeat(Engine::Sqlite);
        let repeated = options(repeat.trim_start_matches("tests/soak/run")).unwrap();
        assert_eq!(repeated.databases, [Engine::Sqlite]);
        assert_eq!(repeated.kills, 7);
        assert!(repeated.time_for_each() >= both.time_for_each());
        assert_eq!(
            (repeated.seed, repeated.killers, repeated.rate),
            (7, false, 5)
        );
    }

    #[test]
    fn invalid_options_are_rejected_with_the_available_ones() {
        for (line, says) in [
            ("--seconds 1", "from 2"),
            ("--seed", "needs a value"),
            ("--database postgre", "postgres, mysql, sqlite"),
            ("--primary-durability", "needs --failovers"),
            ("--fast", "--seconds"),
        ] {
            let error = options(line).unwrap_err();
            assert!(error.contains(says), "{line}: {error}");
        }
    }
}
