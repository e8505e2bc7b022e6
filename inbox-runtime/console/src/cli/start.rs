//! Parses the command line, runs the command and returns the exit code.

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};
use sqlx::{MySql, Postgres, Sqlite};

use super::arguments::{Arguments, CliCommand};
use super::output::{print_error, write};
use super::run::run;
use crate::format::with_causes;

/// Runs the command that the process was started with.
pub async fn start() -> ExitCode {
    let Arguments { command, options } = Arguments::parse();
    if let CliCommand::Completions { shell } = command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Arguments::command(), "inbox", &mut script);
        write(&script);
        return ExitCode::SUCCESS;
    }
    // The URL contains the password, so errors must not quote it.
    let url = options.database_url.as_deref();
    let result = match url.and_then(|url| url.split(':').next()) {
        Some("postgres" | "postgresql") => run::<Postgres>(command, &options).await,
        Some("mysql" | "mariadb") => run::<MySql>(command, &options).await,
        Some("sqlite") => run::<Sqlite>(command, &options).await,
        _ => Err(
            "the database URL is missing or unsupported; set --database-url or DATABASE_URL to postgres://.., \
             mysql://.. or sqlite:FILE"
                .into(),
        ),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            print_error(&format!("error: {}", with_causes(&*error)));
            ExitCode::from(2)
        }
    }
}
