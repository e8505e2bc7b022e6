use std::time::UNIX_EPOCH;

use super::*;

const LIMITS: Option<Limits> = Some(Limits {
    behind_threshold: Duration::from_mins(5),
    window: Duration::from_mins(1),
});

const UNKNOWN: Backlog = Backlog {
    count: None,
    per_second: 0.0,
    is_idle: false,
    has_old_delivery: false,
};

fn busy(count: u64, per_second: f64) -> Backlog {
    Backlog {
        count: Some(count),
        per_second,
        ..UNKNOWN
    }
}

fn idle(count: u64) -> Backlog {
    Backlog {
        is_idle: true,
        ..busy(count, 0.0)
    }
}

fn inline(source: Backlog) -> Load {
    stored(source, busy(0, 0.0))
}

fn stored(source: Backlog, due: Backlog) -> Load {
    Load::new(&[source], due, LIMITS)
}

/// Observes a load every five seconds. Returns the second since which it is behind.
fn after(seconds: u64, load: impl Fn(u64) -> Load) -> Option<u64> {
    let mut trend = Trend::default();
    for second in (0..=seconds).step_by(5) {
        trend.observe(UNIX_EPOCH + Duration::from_secs(second), load(second));
        trend = serde_json::from_value(serde_json::to_value(trend).unwrap()).unwrap();
    }
    trend
        .behind_since()
        .map(|it| elapsed(UNIX_EPOCH, it).as_secs())
}

#[test]
fn a_steady_backlog_is_judged_by_the_time_that_it_takes() {
    let (behind, healthy) = (Some(0), None);
    let (slow, fast, cap) = (busy(20_000, 2.0), busy(2_000, 1e3), OutboxSize::MAX_COUNT);
    for (case, load, expected) in [
        ("empty", inline(idle(0)), healthy),
        ("busy", inline(fast), healthy),
        (
            "offsets behind a retry",
            inline(Backlog {
                has_old_delivery: true,
                ..idle(48)
            }),
            healthy,
        ),
        (
            "uncommitted offsets",
            inline(Backlog {
                per_second: 10.0,
                ..idle(48)
            }),
            healthy,
        ),
        ("one long job", inline(busy(1, 0.0)), healthy),
        ("slow", inline(slow), behind),
        ("stuck", inline(busy(48, 0.0)), behind),
        ("not delivered", inline(idle(20_000)), behind),
        ("slow to store", stored(slow, fast), behind),
        ("slow to handle", stored(fast, slow), behind),
        ("unknown", inline(UNKNOWN), healthy),
        ("partly unknown", stored(UNKNOWN, fast), healthy),
        ("enough is known", stored(UNKNOWN, slow), behind),
        ("capped", stored(fast, busy(cap, 1e3)), healthy),
        ("capped, slow", stored(fast, busy(cap, 2.0)), behind),
        ("paused", Load::new(&[], slow, None), healthy),
    ] {
        assert_eq!(after(120, |_| load), expected, "{case}");
    }
    assert_eq!(after(300, |_| stored(fast, busy(cap, 1e3))), Some(0));
    assert_eq!(
        [295, 300].map(|end| after(end, |_| inline(idle(1)))),
        [None, Some(0)],
        "a stuck partition"
    );
    assert_eq!(inline(UNKNOWN).backlog(), None);
    assert_eq!(stored(UNKNOWN, fast).backlog(), Some(2_000));
}

#[test]
fn a_backlog_is_behind_after_one_window_even_if_it_shrinks() {
    let shrinking = |second| inline(busy(20_000 - second, 10.0));
    assert_eq!([55, 60].map(|end| after(end, shrinking)), [None, Some(0)]);
}

#[test]
fn long_jobs_are_a_backlog_but_are_not_behind() {
    let load = inline(idle(0)).with_running(20);
    assert_eq!((load.backlog(), after(600, |_| load)), (Some(20), None));
}

#[test]
fn a_burst_after_idleness_is_not_behind() {
    // The average rate takes a minute to reach the real one.
    let burst = |second: u64| match second.checked_sub(100) {
        None => inline(idle(0)),
        Some(age) => inline(busy(29_000 - age * 100, age.min(60) as f64 / 0.6)),
    };
    assert!((0..300).all(|end| after(end, burst).is_none()));
}

#[test]
fn the_alert_clears_with_the_backlog_and_keeps_its_start_through_an_interruption() {
    for (case, other, end, since) in [
        ("a dip", inline(idle(0)), 130, 0),
        ("a recovery", inline(idle(0)), 300, 300),
        ("no count", inline(UNKNOWN), 300, 0),
        ("no process", Load::new(&[UNKNOWN], idle(0), None), 300, 0),
        ("a long outage", inline(UNKNOWN), 900, 900),
    ] {
        let load = |second| match (100..end).contains(&second) {
            true => other,
            false => inline(busy(20_000, 2.0)),
        };
        let is_unknown = other.limits.is_some() && other.is_partial();
        assert_eq!(after(100, load).is_some(), is_unknown, "{case}");
        assert_eq!(after(end + 60, load), Some(since), "{case}");
    }
}

#[test]
fn a_short_window_without_a_finished_message_is_not_a_stall() {
    let window = Duration::from_secs(2);
    let limits = LIMITS.map(|it| Limits { window, ..it });
    let load = |_| Load::new(&[busy(30, 0.0)], busy(0, 0.0), limits);
    assert_eq!(after(10, load), None);
}

#[test]
fn the_alert_lasts_until_the_messages_that_waited_too_long_are_gone() {
    let burst = |second| inline(busy(620 - second, 1.0));
    assert!((60..605).all(|end| after(end, burst) == Some(0)));
    assert_eq!(after(615, burst), None);
    let restarting = |second| match second {
        ..100 => burst(second),
        100..110 => inline(idle(0)),
        _ => inline(UNKNOWN),
    };
    assert_eq!(after(110, restarting), None);
    let settling = |second: u64| inline(busy(620_u64.saturating_sub(second).max(100), 1.0));
    assert_eq!(after(630, settling), None);
}
