//! Checks that replicas of both versions together stay within one rate limit.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::fleet::Fleet;
use crate::Result;
use crate::message::Version::{self, New, Old};
use crate::site::{CALLS_PER_SECOND, LIMITED_MESSAGES, Site};

const REPLICAS: [Version; 3] = [Old, New, New];
/// A message that waits in a queue of the new version can be overtaken by all others.
const PATIENCE: Duration = Duration::from_secs(90);
/// A busy machine can delay a call between its permit and its record.
const LATE_CALLS: usize = 2;

/// Returns a line about the run, or an error for a violation.
pub(super) async fn run(site: &Site, fleet: &mut Fleet) -> Result<String> {
    let (path, expected) = (site.file("limited"), REPLICAS.len() * LIMITED_MESSAGES);
    fs::write(&path, "")?;
    for version in REPLICAS {
        fleet.start_as(version, "serve-limited").await?;
    }
    let deadline = Instant::now() + PATIENCE;
    while fs::read_to_string(&path)?.lines().count() < expected && Instant::now() < deadline {
        sleep(Duration::from_millis(250)).await;
    }
    for version in REPLICAS {
        fleet.stop(version).await?;
    }

    let text = fs::read_to_string(&path)?;
    let (mut times, mut versions, mut ids) = (Vec::new(), Vec::new(), BTreeSet::new());
    for line in text.lines() {
        let [time, version, id] = *Vec::from_iter(line.split(' ')) else {
            return Err(format!("a damaged record of a call: {line}").into());
        };
        times.push(Duration::from_micros(time.parse()?));
        versions.push(version.parse::<Version>()?);
        ids.insert(id);
    }
    times.sort();
    let in_a_second = |first: usize| {
        times[first..].partition_point(|at| *at < times[first] + Duration::from_secs(1))
    };
    let most = (0..times.len()).map(in_a_second).max().unwrap_or(0);
    let changes = versions.chunk_by(PartialEq::eq).count().saturating_sub(1);
    let summary = format!(
        "{} calls for {} of {expected} messages, at most {most} in a second at a limit of {CALLS_PER_SECOND}; \
         the version changed {changes} times",
        times.len(),
        ids.len(),
    );
    let is_within = most <= CALLS_PER_SECOND as usize + LATE_CALLS;
    match is_within && (times.len(), ids.len()) == (expected, expected) && changes >= 10 {
        true => Ok(summary),
        false => Err(summary.into()),
    }
}
