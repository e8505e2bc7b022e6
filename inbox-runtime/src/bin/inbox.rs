//! The CLI. See `inbox --help`.

use std::process::ExitCode;

use inbox_runtime::cli::{Command, Database};

// Instantiated here, so that applications using the library do not compile the CLI for three databases.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match Command::from_arguments() {
        Ok((command, Database::Postgres)) => command.run::<sqlx::Postgres>().await,
        Ok((command, Database::MySql)) => command.run::<sqlx::MySql>().await,
        Ok((command, Database::Sqlite)) => command.run::<sqlx::Sqlite>().await,
        Err(exit) => exit,
    }
}
