use serde_json::json;

use super::*;

/// Returns the report of a process that has processed one message per second.
fn report(process: u64, second: u64, uptime: u64) -> Timestamped<ProcessReport> {
    let totals = json!({"counts": {"processed": uptime}, "handler_times": {"20": uptime}});
    let report = json!({
        "process": process.to_string(),
        "uptime": Duration::from_secs(uptime),
        "consumers": {"billing": {"totals": totals}},
    });
    Timestamped {
        written_at: UNIX_EPOCH + Duration::from_secs(second),
        report: serde_json::from_value(report).unwrap(),
    }
}

#[test]
fn a_message_is_counted_once_in_the_minute_of_its_report() {
    let (mut checkpoint, mut buckets) = (Checkpoint::default(), Vec::new());
    for reports in [
        vec![report(1, 10, 10)],
        vec![report(1, 10, 10)],
        vec![report(1, 5, 5)],
        // A short-lived process, whose only report is merged late.
        vec![report(1, 70, 70), report(2, 20, 2)],
        // The rows expire, and the first process returns.
        vec![],
        vec![report(1, 6_000, 6_000)],
        vec![report(1, 6_005, 6_005)],
    ] {
        buckets.extend(checkpoint.merge(&reports));
        checkpoint = serde_json::from_value(json!(checkpoint)).unwrap();
    }
    buckets.extend(checkpoint.open.into_values());
    buckets.retain(|it| it.resolution == Resolution::Minute);
    let points = buckets.iter().map(|it| &it.consumers["billing"]);
    let points = Vec::from_iter(points.map(|it| (it.totals.counts.processed, it.starts)));
    assert_eq!(points, [(12, 2), (60, 0), (5, 0)]);
}

#[test]
fn the_history_of_fifty_instances_is_as_small_as_that_of_one() {
    let [one, fifty] = [1, 50].map(|instances| {
        let (mut checkpoint, mut rows) = (Checkpoint::default(), Vec::new());
        for second in (30..=3_600).step_by(30) {
            let reports = (0..instances).map(|process| report(process, second, second));
            rows.extend(checkpoint.merge(&Vec::from_iter(reports)));
        }
        let quarter = &rows.last().unwrap().consumers["billing"];
        assert_eq!(quarter.totals.counts.processed, 900 * instances);
        assert_eq!(quarter.duration, Duration::from_mins(15));
        assert!(rows.iter().all(|row| json!(row).to_string().len() < 350));
        assert!(json!(checkpoint).to_string().len() < 12_000);
        rows.len()
    });
    assert_eq!(one, fifty);
}
