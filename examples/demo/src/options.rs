//! Command-line options.

use std::ffi::{OsStr, OsString};
use std::num::NonZeroU64;
use std::path::PathBuf;

pub(crate) const HELP: &str = "\
Sends orders through an unreliable in-memory broker to a SQLite file, and books each order exactly once.

usage: demo [OPTIONS] [FILE]

  FILE                one JSON object per line: {\"id\": string, \"account\": string, \"amount_cents\": integer};
                      `-` reads standard input (default: the sample orders)
  --database FILE     the SQLite file, created if missing (default: demo.db)
  --crash-after N     abort the process between the COMMIT and the ack of the Nth booked order
  --dashboard         keep running afterward, with live traffic, a dashboard and an incident to solve
  --verbose           show every delivery, warning and invalid line
  --help              show this text

Exit status: 0 if every order was booked once and every invalid line was dead-lettered, 1 if not, 2 on other errors.";

pub(crate) enum Command {
    Run(Options),
    Help,
}

pub(crate) struct Options {
    /// Defaults to the sample orders.
    pub(crate) input: Option<PathBuf>,
    pub(crate) database: PathBuf,
    pub(crate) crash_after: Option<NonZeroU64>,
    pub(crate) dashboard: bool,
    pub(crate) verbose: bool,
}

impl Options {
    pub(crate) fn parse(args: impl Iterator<Item = OsString>) -> Result<Command, String> {
        let mut options = Self {
            input: None,
            database: PathBuf::from("demo.db"),
            crash_after: None,
            dashboard: false,
            verbose: false,
        };
        let mut args = args;
        while let Some(arg) = args.next() {
            let mut value = |of: &str| {
                let value = args.next().filter(|value| !value.is_empty());
                value.ok_or_else(|| format!("{of} needs a value"))
            };
            match arg.to_str() {
                Some("--help" | "-h") => return Ok(Command::Help),
                Some("--dashboard") => options.dashboard = true,
                Some("--verbose") => options.verbose = true,
                Some("--database") => {
                    options.database = value("--database")?.into();
                    if options
                        .database
                        .as_os_str()
                        .as_encoded_bytes()
                        .starts_with(b":")
                    {
                        return Err(format!(
                            "--database {} is not a file; pass a path, so that the next run finds the same database",
                            options.database.display()
                        ));
                    }
                }
                Some("--crash-after") => {
                    let number = value("--crash-after")?;
                    let parsed = number.to_str().and_then(|number| number.parse().ok());
                    options.crash_after = Some(parsed.ok_or_else(|| {
                        format!(
                            "--crash-after {} is not a positive integer",
                            number.display()
                        )
                    })?);
                }
                Some(option) if option.starts_with('-') && option != "-" => {
                    return Err(format!("unknown option `{option}`"));
                }
                _ if options.input.is_some() => {
                    return Err(format!(
                        "unexpected second input `{}`; pass only one file",
                        arg.display()
                    ));
                }
                _ if arg == OsStr::new("") => {
                    return Err("the input file name is empty".to_owned());
                }
                _ => options.input = Some(arg.into()),
            }
        }
        Ok(Command::Run(options))
    }
}
