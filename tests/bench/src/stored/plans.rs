//! Reads the server's actual query plans for `inbox_messages` from the `auto_explain` log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize as _;
use serde_json::Value;
use sqlx::{AssertSqlSafe, Executor as _};

use crate::Result;
use crate::database::{DATABASE, Database};
use crate::results::Spread;

/// The log file's location under `tests/services`.
const LOG: &str = "current_setting('data_directory') || '/../log'";

const SETTINGS: [&str; 6] = [
    "session_preload_libraries = auto_explain",
    "auto_explain.log_min_duration = 0",
    "auto_explain.log_format = json",
    "auto_explain.log_analyze = on",
    "auto_explain.log_buffers = on",
    "auto_explain.log_timing = off",
];

/// A statement is named after the first fragment that it contains, or `other`.
const NAMES: [(&str, &str); 10] = [
    ("inbox_lease", "lease"),
    ("inbox_done", "handler: mark as done"),
    ("inbox_history", "handler: history"),
    ("LATERAL", "advance: find each key's next row"),
    ("CASE WHEN stored_at >", "advance: make those rows pending"),
    (
        "SET claimed_at = NULL",
        "advance: mark the keys as advanced",
    ),
    ("payload_hash", "receive: look up known ids"),
    ("INSERT INTO", "receive: insert"),
    ("ORDER BY next_attempt_at LIMIT 1", "poll"),
    ("ORDER BY claimed_at", "reaper"),
];

/// Executions by statement name.
pub(super) type Plans = BTreeMap<&'static str, Executions>;

/// Displayed as the median time and the maximum number of pages touched.
#[derive(Debug, Default)]
pub(super) struct Executions {
    milliseconds: Vec<f64>,
    most_pages: u64,
    pub(super) scans: BTreeSet<String>,
}

impl fmt::Display for Executions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Spread::of(self.milliseconds.iter().copied());
        write!(f, "{:.2} ms, {}", time.median, self.most_pages)
    }
}

/// Records the plans of the connections that `run` opens.
pub(super) async fn of<T>(
    database: &mut Database,
    run: impl AsyncFnOnce(&Database) -> Result<T>,
) -> Result<(T, Plans)> {
    for setting in SETTINGS {
        let set = format!("ALTER DATABASE {DATABASE} SET {setting}");
        database.admin().execute(AssertSqlSafe(set)).await?;
    }
    let size = format!("(pg_stat_file({LOG})).size");
    let before: i64 = sqlx::query_scalar(AssertSqlSafe(format!("SELECT {size}")))
        .fetch_one(database.admin())
        .await?;
    let ran = run(database).await?;
    let reset = format!("ALTER DATABASE {DATABASE} RESET ALL");
    database.admin().execute(AssertSqlSafe(reset)).await?;
    let since = format!("SELECT pg_read_file({LOG}, {before}, {size} - {before})");
    let log: String = sqlx::query_scalar(AssertSqlSafe(since))
        .fetch_one(database.admin())
        .await?;
    Ok((ran, read(&log)?))
}

fn read(log: &str) -> Result<Plans> {
    let mut plans = Plans::new();
    for entry in log.split("duration: ").skip(1) {
        let (time, rest) = entry
            .split_once(" ms  plan:")
            .ok_or("a duration without a plan")?;
        let explained = Value::deserialize(&mut serde_json::Deserializer::from_str(rest))?;
        let nodes = nodes(&explained["Plan"]);
        if !nodes
            .iter()
            .any(|node| node["Relation Name"] == "inbox_messages")
        {
            continue;
        }
        let text = explained["Query Text"].as_str().unwrap_or_default();
        let name = NAMES.iter().find(|(part, _)| text.contains(part));
        let executions = plans
            .entry(name.map_or("other", |(_, name)| name))
            .or_default();
        let pages = ["Shared Hit Blocks", "Shared Read Blocks"]
            .map(|kind| explained["Plan"][kind].as_u64());
        executions.milliseconds.push(time.parse()?);
        executions.most_pages = executions.most_pages.max(pages.iter().flatten().sum());
        executions.scans.extend(nodes.into_iter().filter_map(scan));
    }
    Ok(plans)
}

fn nodes(plan: &Value) -> Vec<&Value> {
    let below = plan["Plans"].as_array().into_iter().flatten();
    below.flat_map(nodes).chain([plan]).collect()
}

/// Describes a plan node that reads `inbox_messages` or sorts.
fn scan(node: &Value) -> Option<String> {
    let index = || node["Index Name"].as_str()?.strip_prefix("inbox_messages_");
    match node["Node Type"].as_str()? {
        "Seq Scan" if node["Relation Name"] == "inbox_messages" => {
            Some("**table scan**".to_owned())
        }
        "Sort" => Some("sort".to_owned()),
        "Bitmap Index Scan" => Some(format!("bitmap of `{}`", index()?)),
        _ => Some(format!("`{}`", index()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_scan_deep_in_an_unknown_statement_is_shown() {
        let log = r#"LOG:  duration: 1.5 ms  plan:
            {"Query Text": "?", "Plan": {"Shared Hit Blocks": 3, "Shared Read Blocks": 4, "Plans": [
                {"Plans": [{"Node Type": "Seq Scan", "Relation Name": "inbox_messages"}]}]}}
            LOG:  duration: 9 ms  plan:
            {"Query Text": "?", "Plan": {"Node Type": "Seq Scan", "Relation Name": "accounts"}}"#;
        let other = &read(log).unwrap()["other"];
        assert_eq!(other.to_string(), "1.50 ms, 7");
        assert_eq!(Vec::from_iter(&other.scans), ["**table scan**"]);
    }
}
