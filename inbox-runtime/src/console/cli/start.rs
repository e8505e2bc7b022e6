//! Parses the command line, runs the command and returns the exit code.

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};
use inbox_core::__internal::with_causes;

use super::arguments::{Arguments, CliCommand};
use super::output::{print_error, write};
use super::run::run;
use crate::db::InboxDatabase;

/// The parsed command line.
#[derive(Debug)]
pub struct Command(Arguments);

/// The kind of database, according to the URL's scheme.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs)]
pub enum Database {
    Postgres,
    MySql,
    Sqlite,
}

impl Command {
    /// Parses the command line. Returns `Err` with the exit code if nothing is left to run.
    pub fn from_arguments() -> Result<(Self, Database), ExitCode> {
        let arguments = Arguments::parse();
        if let CliCommand::Completions { shell } = arguments.command {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "inbox", &mut script);
            write(&script);
            return Err(ExitCode::SUCCESS);
        }
        // The URL contains the password, so errors must not quote it.
        let url = arguments.options.database_url.as_deref();
        let database = match url.and_then(|url| url.split(':').next()) {
            Some("postgres" | "postgresql") => Database::Postgres,
            Some("mysql" | "mariadb") => Database::MySql,
            Some("sqlite") => Database::Sqlite,
            _ => {
                return Err(failed(
                    "the database URL is missing or unsupported; set --database-url or DATABASE_URL to postgres://.., \
                     mysql://.. or sqlite:FILE",
                ));
            }
        };
        Ok((Self(arguments), database))
    }

    /// Runs the command.
    pub async fn run<Db: InboxDatabase>(self) -> ExitCode {
        match run::<Db>(self.0.command, &self.0.options).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::from(1),
            Err(error) => failed(&with_causes(&*error)),
        }
    }
}

fn failed(message: &str) -> ExitCode {
    print_error(&format!("error: {message}"));
    ExitCode::from(2)
}
