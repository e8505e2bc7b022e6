use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;

use super::*;
use crate::reports::estimate::Trend;

fn at(second: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(second)
}

/// Returns the report of a busy process that settles 100 deliveries per second, of which its consumer takes one.
fn report(
    second: u64,
    consumer: &str,
    source: &str,
    queue: &str,
    count: u64,
) -> Timestamped<ProcessReport> {
    let subscription = json!({"consumer": consumer, "source": source});
    let report = json!({
        "next_in": Duration::from_secs(5),
        "sources": {source: true},
        "queues": {source: queue},
        "subscriptions": [[subscription, 1]],
        "inline": [subscription],
        "consumers": {consumer: {"finished_per_second": 1, "utilization": 1}},
        "backlogs": {
            source: {"has_queue": true, "at_broker": count, "prefetched": 10, "unsettled": 10, "per_second": 100},
        },
    });
    Timestamped {
        written_at: at(second),
        report: serde_json::from_value(report).unwrap(),
    }
}

#[test]
fn a_queue_is_counted_once_and_a_stale_count_is_unknown() {
    let reports = [
        // This process was killed before the clock was set back.
        report(900, "billing", "orders", "`a` on x:1,2", 0),
        report(100, "billing", "renamed", "`a` on x:1,2", 980),
        report(99, "billing", "orders", "`a` on x:2,3", 2_000),
        report(98, "mail", "orders", "`b` on x:1", 40),
        report(11, "billing", "removed", "`c` on x:1", 7),
        report(10, "audit", "events", "`d` on x:1", 7),
    ];
    let stored = |due, running, blocked| StoredBacklog {
        due,
        running,
        blocked,
    };
    let due = IndexMap::from([
        ("mail".to_owned(), stored(3, 2, 70)),
        ("retired".to_owned(), stored(3, 0, 0)),
    ]);
    let fleet = Fleet::new(&reports, &due, at(100));
    assert_eq!(
        Vec::from_iter(fleet.queues.keys()),
        ["events", "orders", "orders (2)"]
    );
    let backlogs = ["billing", "mail", "audit", "retired"]
        .map(|name| fleet.consumers[name].load(false).backlog());
    assert_eq!(backlogs, [Some(1_000), Some(55), None, Some(3)]);
    assert_eq!(
        fleet.consumers["billing"].sources["orders"].wait(),
        Duration::from_secs(5)
    );
}

#[test]
fn a_source_is_idle_only_if_it_could_take_more() {
    let paused =
        json!([{"kind": "paused", "subject": {"consumer": "billing"}, "detail": {"symptom": ""}}]);
    for (case, unsettled, utilization, alerts, is_idle) in [
        ("working", 10, 1.0, json!([]), false),
        ("busy with another source", 0, 1.0, json!([]), true),
        ("retries wait in memory", 10, 0.0, json!([]), true),
        ("closed", 0, 0.0, paused, false),
    ] {
        let mut reports = [report(0, "billing", "orders", "a", 48)];
        let report = &mut reports[0].report;
        report.backlogs.get_mut("orders").unwrap().unsettled = unsettled;
        report.consumers.get_mut("billing").unwrap().utilization = utilization;
        report.alerts = serde_json::from_value(alerts).unwrap();
        assert_eq!(readers(&reports, at(0))[0].is_idle(), is_idle, "{case}");
    }
}

#[test]
fn long_jobs_that_run_side_by_side_are_not_behind_before_the_first_one_ends() {
    let is_behind = |workers| {
        let mut trend = Trend::default();
        for second in [0, 30, 60] {
            let mut row = report(second, "billing", "orders", "`a` on x:1", 0);
            row.report.limits.window = Duration::from_mins(1);
            row.report.limits.behind_threshold = Duration::from_mins(5);
            row.report.backlogs["orders"].per_second = 0.0;
            let handlers = &mut row.report.consumers["billing"].handlers;
            handlers.entry("render".to_owned()).or_default().busy = Duration::from_mins(workers);
            let load =
                Fleet::new(&[row], &IndexMap::new(), at(second)).consumers["billing"].load(false);
            trend.observe(at(second), load);
        }
        trend.behind_since().is_some()
    };
    assert!(is_behind(1) && !is_behind(10));
}
