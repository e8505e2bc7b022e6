//! Command-line options.

use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use crate::database::Path;

const KNOWN: &str = "--only NAME,NAME,.., --seconds N, --rounds N, --snapshot-messages N, --snapshot-seconds N, \
    --no-latency, --latency, --write-docs";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Options {
    /// The approximate duration of one turn.
    pub(crate) seconds: f64,
    pub(crate) rounds: usize,
    /// The number of messages in a run with an old snapshot.
    pub(crate) snapshot_messages: usize,
    /// The time after which such a run starts no further turn.
    pub(crate) snapshot_limit: Duration,
    /// The names of the selected parts and rows.
    pub(crate) only: Vec<String>,
    pub(crate) paths: Vec<Path>,
    pub(crate) write_docs: bool,
}

impl Options {
    pub(crate) fn from_arguments(
        mut arguments: impl Iterator<Item = String>,
    ) -> Result<Self, String> {
        let list = |names: &str| names.split(',').map(str::to_owned).collect();
        let mut options = Self {
            seconds: 0.35,
            rounds: 5,
            snapshot_messages: 50_000,
            snapshot_limit: Duration::from_mins(1),
            only: list("handlers,payloads,quiet,calls,limits,memory,brokers"),
            paths: Path::ALL.to_vec(),
            write_docs: false,
        };
        while let Some(name) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{name} needs a value"));
            match name.as_str() {
                "--write-docs" => options.write_docs = true,
                "--no-latency" => options.paths = vec![Path::Direct],
                "--latency" => options.paths = vec![Path::Delayed],
                "--seconds" => options.seconds = within(&name, &value()?, 0.05, 20.0)?,
                "--rounds" => options.rounds = within(&name, &value()?, 1, 1_000)?,
                "--snapshot-messages" => {
                    options.snapshot_messages = within(&name, &value()?, 500, 500_000)?;
                }
                "--snapshot-seconds" => {
                    options.snapshot_limit = Duration::from_secs(within(&name, &value()?, 1, 240)?);
                }
                "--only" => options.only = list(&value()?),
                _ => return Err(format!("unknown option `{name}`\n  help: {KNOWN}")),
            }
        }
        if options.write_docs && options.paths != Path::ALL {
            return Err(
                "--write-docs needs both paths: omit --latency and --no-latency".to_owned(),
            );
        }
        Ok(options)
    }

    pub(crate) fn selects(&self, name: &str) -> bool {
        self.only.iter().any(|selected| selected == name)
    }

    /// Returns the duration of a turn with a fixed cost, such as new connections, which must not dominate it.
    pub(crate) fn long_seconds(&self) -> f64 {
        3.0 * self.seconds
    }
}

/// Reads an environment variable that `tests/bench/run` sets.
pub(crate) fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("{name} is not set: run `tests/bench/run`"))
}

pub(crate) fn within<T: FromStr + PartialOrd + Display + Copy>(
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
    fn invalid_options_are_rejected_with_the_valid_choices() {
        for (line, says) in [
            ("--rounds 0", "from 1"),
            ("--rounds", "needs a value"),
            ("--fast", "--only"),
            ("--latency --write-docs", "both paths"),
        ] {
            let error = options(line).unwrap_err();
            assert!(error.contains(says), "{line}: {error}");
        }
    }
}
