use std::time::UNIX_EPOCH;

use serde_json::json;

use super::AlertKind::{CrashLoop, NotReporting, NotRunning};
use super::*;

const NOW: u64 = 3_000;

/// Returns the report of a process that ran from one second to another, and has not shut down.
fn life((start, end): (u64, u64)) -> Row {
    let report = json!({
        "uptime": Duration::from_secs(end - start),
        "next_in": Duration::from_secs(5),
        "limits": {"behind_threshold": Duration::from_mins(5), "window": Duration::from_mins(1)},
        "consumers": {"billing": {}, "": {}},
        "sources": {"orders": true},
        "subscriptions": [[{"consumer": "billing", "source": "orders"}, 1]],
    });
    Timestamped {
        written_at: UNIX_EPOCH + Duration::from_secs(end),
        report: serde_json::from_value(report).unwrap(),
    }
}

fn stopped(mut row: Row) -> Row {
    row.report.next_in = None;
    row
}

/// Takes the reports oldest first.
fn kinds(reports: impl IntoIterator<Item = Row>) -> Vec<AlertKind> {
    let (mut reports, now) = (
        Vec::from_iter(reports),
        UNIX_EPOCH + Duration::from_secs(NOW),
    );
    reports.reverse();
    let alerts = [crash_loops(&reports, now), missing(&reports, now)].concat();
    alerts.iter().map(|it| it.kind).collect()
}

#[test]
fn only_three_successive_ends_without_a_stable_successor_are_a_crash_loop() {
    let crashes = [(2_500, 2_600), (2_610, 2_615), (2_630, 2_630)];
    for (case, ends, successor, expected) in [
        ("a loop", &crashes[..], 2_900, &[CrashLoop][..]),
        ("an older sibling", &crashes, 0, &[CrashLoop]),
        ("a stable successor", &crashes, 2_880, &[]),
        (
            "spot instances",
            &[(2_400, 2_530), (2_540, 2_670), (2_680, 2_810)],
            0,
            &[],
        ),
        (
            "a removed canary",
            &[(2_000, 2_001), (2_010, 2_011), (2_020, 2_021)],
            0,
            &[],
        ),
        ("two ends", &crashes[..2], 2_900, &[]),
        (
            "a lost machine",
            &[(2_500, 2_600), (2_501, 2_601), (2_502, 2_602)],
            2_900,
            &[],
        ),
        (
            "rare ends",
            &[(1_990, 2_000), (2_390, 2_400), (2_790, 2_800)],
            2_900,
            &[],
        ),
    ] {
        let lives = ends.iter().copied().chain([(successor, NOW)]);
        assert_eq!(kinds(lives.map(life)), expected, "{case}");
    }
    let deploys = crashes.map(life).map(stopped);
    assert_eq!(kinds(deploys.into_iter().chain([life((2_900, NOW))])), []);
}

#[test]
fn a_shutdown_differs_from_silence_also_if_only_the_receiving_process_is_gone() {
    let (receiver, mut worker) = (life((0, 2_000)), life((0, NOW)));
    worker.report.sources.clear();
    assert_eq!(kinds([]), [NotReporting]);
    for (last, kind) in [
        (receiver.clone(), NotReporting),
        (stopped(receiver), NotRunning),
    ] {
        assert_eq!(kinds([last.clone()]), [kind]);
        assert_eq!(kinds([last, worker.clone()]), [kind]);
    }
}

#[test]
fn a_clean_stop_is_an_alert_only_after_the_threshold() {
    for (stopped_for, expected) in [(299, &[][..]), (300, &[NotRunning])] {
        assert_eq!(kinds([stopped(life((0, NOW - stopped_for)))]), expected);
    }
}

#[test]
fn a_stopped_source_is_missing_unless_a_deploy_has_replaced_it() {
    for (started, expected) in [(1, &[NotRunning][..]), (1_990, &[])] {
        let mut other = life((started, NOW));
        other.report.sources = [("refunds".to_owned(), true)].into();
        assert_eq!(kinds([stopped(life((0, 2_000))), other]), expected);
    }
}

#[test]
fn without_a_process_only_a_recent_shutdown_as_the_last_event_is_no_alert() {
    for seed in 0..2_000 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        // Each process ends later than the one before it, and they may overlap.
        let (mut end, mut events) = (NOW - rng.u64(..400), Vec::new());
        for _ in 0..rng.u8(1..6) {
            events.insert(0, (end - rng.u64(..200), end, rng.bool()));
            end -= rng.u64(1..150);
        }
        let reports = events
            .iter()
            .map(|&(start, end, is_killed)| match is_killed {
                true => life((start, end)),
                false => stopped(life((start, end))),
            });
        let mut found = kinds(reports);
        found.retain(|kind| *kind != CrashLoop);

        let may_run = |&(_, end, is_killed): &(u64, u64, bool)| is_killed && NOW - end <= 30;
        let expected: &[_] = match *events.last().unwrap() {
            _ if events.iter().any(may_run) => &[],
            (_, _, true) => &[NotReporting],
            (_, end, false) if NOW - end >= 300 => &[NotRunning],
            _ => &[],
        };
        assert_eq!(found, expected, "seed {seed}: {events:?}");
    }
}
