//! The driver, which sends the messages, starts and kills the replicas, and checks the result.

mod audit;
mod fleet;
mod rate_limit;
mod report;
mod rows;
mod scenario;
mod traffic;

use std::process::ExitCode;

use crate::Result;
use crate::site::Site;

pub(crate) async fn run(sites: impl Iterator<Item = Site>, seed: u64) -> Result<ExitCode> {
    let mut reports = Vec::new();
    for site in sites {
        reports.push(scenario::run(&site, seed).await?);
    }
    report::print(&reports);
    Ok(match reports.iter().all(report::Report::has_passed) {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}
