//! Runs the last release and the working tree together. `tests/upgrade/run --help` describes the test.
//!
//! That script builds this program against each version. Both builds run as the `service`, and the new one is also the
//! `driver`, which uses no version of the library.

mod database;
mod driver;
mod journal;
mod message;
mod service;
mod site;

use std::process::ExitCode;

use site::Site;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["drive", directory, seed, ref databases @ ..] => {
            let sites = databases.iter().map(|name| Site::new(directory, name));
            return driver::run(sites, seed.parse()?).await;
        }
        ["serve", directory, database, version] => {
            service::serve(&Site::new(directory, database), version.parse()?).await?;
        }
        ["serve-limited", directory, database, version] => {
            service::limited::serve(&Site::new(directory, database), version.parse()?).await?;
        }
        ["replay", directory, database] => service::replay(&Site::new(directory, database)).await?,
        _ => return Err("start this program with tests/upgrade/run".into()),
    }
    Ok(ExitCode::SUCCESS)
}
