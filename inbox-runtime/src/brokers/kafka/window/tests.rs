//! Tests of the offsets that a window commits when records are settled in any order.

use super::*;

const NACK: Disposition = Disposition::Nack { delay: None };

/// Creates a window with a prefetch of two.
fn begin(inherited: Inherited) -> Window {
    Window::new("orders".into(), 0, inherited, NonZeroUsize::new(2).unwrap())
}

/// Creates a window with these records in flight and covered by a checkpoint.
fn window(offsets: impl IntoIterator<Item = i64>) -> Window {
    let mut window = begin(Inherited::Nothing);
    for offset in offsets {
        start(&mut window, offset);
    }
    window
}

/// Delivers a record, committing first if necessary. Returns `true` if it is in doubt.
fn start(window: &mut Window, offset: i64) -> bool {
    if !window.may_start(offset) {
        let checkpoint = window.to_commit(false).unwrap();
        window.on_commit_sent();
        window.on_committed(checkpoint);
        assert!(window.may_start(offset), "{offset}: {window:?}");
    }
    match window.take(offset) {
        Taken::New { in_doubt } => in_doubt,
        taken => panic!("{offset} is {taken:?}"),
    }
}

/// The offset to commit, if more is done than is committed.
fn done(window: &Window) -> Option<i64> {
    let checkpoint = window.to_commit(true)?;
    (Some(checkpoint.offset) > window.committed.map(|committed| committed.offset))
        .then_some(checkpoint.offset)
}

#[test]
fn an_offset_is_committed_once_all_earlier_records_are_done() {
    let mut window = window(40..44);
    for (offset, to_commit) in [(42, None), (41, None), (40, Some(43)), (43, Some(44))] {
        window.settle(offset, Disposition::Ack);
        assert_eq!(done(&window), to_commit, "after {offset}");
    }
    window.on_committed(window.to_commit(true).unwrap());
    assert_eq!(window.to_commit(true), None);
    assert!(!window.is_in_flight());
}

#[test]
fn offsets_that_the_broker_skips_do_not_block_the_commit() {
    let mut window = window([3, 7, 20]);
    window.settle(7, Disposition::Ack);
    window.settle(3, Disposition::Ack);
    assert_eq!(done(&window), Some(8));
    window.settle(20, Disposition::Ack);
    assert_eq!(done(&window), Some(21));
}

#[test]
fn a_nacked_record_stops_the_offset_until_it_is_redelivered_and_acked() {
    let mut window = window(0..4);
    window.settle(0, Disposition::Ack);
    window.settle(1, NACK);
    window.settle(2, Disposition::Ack);
    assert_eq!(done(&window), Some(1));
    assert_eq!(window.take_nacked(), Some(1));
    assert_eq!(window.take_nacked(), None);
    assert_eq!(window.take(1), Taken::Again);
    for known in [1, 2, 3] {
        assert_eq!(window.take(known), Taken::Known, "{known}");
    }
    assert!(!start(&mut window, 4));
    window.settle(1, Disposition::Ack);
    assert_eq!(done(&window), Some(3));
}

#[test]
fn a_record_deleted_before_its_redelivery_counts_as_done() {
    let mut window = window(0..3);
    for (offset, disposition) in [(0, Disposition::Ack), (1, NACK), (2, Disposition::Ack)] {
        window.settle(offset, disposition);
    }
    let offset = window.take_nacked().unwrap();
    window.seek(offset);
    assert!(!window.is_past(1) && window.is_past(0));
    start(&mut window, 7);
    assert_eq!(done(&window), Some(3));
}

#[test]
fn trailing_offsets_without_records_are_skipped() {
    let mut window = window([0, 1]);
    for (offset, expected) in [(0, Some(1)), (1, Some(5))] {
        window.skip_to(5);
        window.settle(offset, Disposition::Ack);
        window.skip_to(5);
        assert_eq!(done(&window), expected, "after {offset}");
    }
    // No record has arrived since the seek.
    window.seek(3);
    window.skip_to(9);
    assert_eq!(done(&window), Some(5));
    assert!(window.is_past(2));
    // A partition with only transaction markers.
    let mut window = begin(Inherited::Nothing);
    window.skip_to(4);
    assert_eq!(window.to_commit(false).unwrap().offset, 4);
    assert!(!start(&mut window, 4));
}

#[test]
fn a_record_is_settled_once() {
    let mut window = window(0..2);
    window.settle(0, NACK);
    window.settle(0, Disposition::Ack);
    assert_eq!(done(&window), None);
    window.settle(7, Disposition::Ack);
    assert!(window.is_in_flight());
}

#[test]
fn a_record_starts_only_once_a_committed_checkpoint_covers_it() {
    let mut window = begin(Inherited::Nothing);
    assert!(!window.may_start(10), "no checkpoint covers it");
    let checkpoint = window.to_commit(false).unwrap();
    assert_eq!(checkpoint.offset, 10, "nothing is done");
    assert!(checkpoint.started > 10);
    for offset in 10..checkpoint.started {
        window.on_committed(checkpoint);
        assert!(window.may_start(offset));
        window.take(offset);
    }
    assert!(!window.may_start(checkpoint.started));
    // The next checkpoint is due before a record has to wait for it, and reaches further at a higher rate.
    window.on_commit_sent();
    let next = window.to_commit(false).unwrap();
    assert_eq!((next.offset, window.is_blocked()), (10, true));
    assert!(next.started > checkpoint.started + 2, "{next:?}");
}

#[test]
fn only_records_that_may_have_started_are_in_doubt_after_a_crash() {
    let checkpoint = Checkpoint {
        offset: 10,
        started: 13,
    };
    let metadata = checkpoint.metadata();
    assert_eq!(Checkpoint::of(10, &metadata), Some(checkpoint));
    assert_eq!(Checkpoint::of(10, "somebody else's"), None);
    for (inherited, first, expected) in [
        (
            Inherited::Checkpoint(checkpoint),
            10,
            [true, true, true, false],
        ),
        (
            Inherited::Checkpoint(checkpoint),
            12,
            [true, false, false, false],
        ),
        (Inherited::Nothing, 10, [false; 4]),
        // One prefetch of records.
        (Inherited::Unknown, 10, [true, true, false, false]),
        // The topic was recreated.
        (
            Inherited::Checkpoint(checkpoint),
            0,
            [true, true, false, false],
        ),
    ] {
        let mut window = begin(inherited);
        let doubts: Vec<_> = (first..first + 4)
            .map(|offset| start(&mut window, offset))
            .collect();
        assert_eq!(doubts, expected, "{inherited:?} from {first} on");
    }
}

#[test]
fn a_start_is_checked_unless_a_commit_is_known_to_exist() {
    let inherited = [Inherited::Nothing, Inherited::Unread, Inherited::Unknown];
    assert_eq!(
        inherited.map(|it| begin(it).is_chosen_start(0)),
        [true, true, false]
    );
}

#[test]
fn a_clean_stop_leaves_no_record_in_doubt() {
    let mut window = window(10..14);
    window.settle(10, Disposition::Ack);
    window.settle(11, NACK);
    window.settle(13, Disposition::Ack);
    let checkpoint = window.to_commit(true).unwrap();
    let expected = Checkpoint {
        offset: 11,
        started: 13,
    };
    assert_eq!(checkpoint, expected, "12 is in flight");
    window.on_committed(checkpoint);
    window.settle(12, NACK);
    let checkpoint = window.to_commit(true).unwrap();
    assert_eq!((checkpoint.offset, checkpoint.started), (11, 11));
    window.on_committed(checkpoint);
    assert_eq!(window.to_commit(true), None);

    // Records that an earlier crash left in doubt remain in doubt.
    let inherited = Checkpoint {
        offset: 0,
        started: 5,
    };
    let mut window = begin(Inherited::Checkpoint(inherited));
    start(&mut window, 0);
    window.settle(0, Disposition::Ack);
    let checkpoint = window.to_commit(true).unwrap();
    assert_eq!((checkpoint.offset, checkpoint.started), (1, 5));
}

#[test]
fn settling_does_not_wait_for_a_commit_if_an_earlier_record_is_in_flight() {
    let mut window = window(0..3);
    window.settle(0, Disposition::Ack);
    window.settle(2, Disposition::Ack);
    assert!(!window.is_settled(0), "not committed yet");
    assert!(window.is_settled(2), "1 is in flight");
    window.on_committed(window.to_commit(true).unwrap());
    assert!(window.is_settled(0));
}

#[test]
fn the_committed_offset_never_passes_an_unfinished_record() {
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut offsets: Vec<i64> = Vec::new();
        let mut offset = random.i64(0..100);
        for _ in 0..60 {
            offset += random.i64(1..3);
            offsets.push(offset);
        }
        let mut window = window(offsets.iter().copied());
        let mut in_flight = offsets.clone();
        random.shuffle(&mut in_flight);
        while let Some(ended) = in_flight.pop() {
            window.settle(ended, Disposition::Ack);
            let lowest = in_flight.iter().min().copied();
            if let Some(commit) = window.to_commit(random.bool()) {
                let is_done = |lowest| commit.offset <= lowest;
                assert!(lowest.is_none_or(is_done), "seed {seed}");
                let last = in_flight.iter().max().copied();
                assert!(Some(commit.started) > last, "seed {seed}");
                if random.bool() {
                    window.on_committed(commit);
                }
            }
            let done = offsets.iter().filter(|offset| Some(**offset) < lowest);
            if let Some(last) = done.max() {
                assert_eq!(window.done, Some(last + 1), "seed {seed}");
            }
        }
        assert_eq!(window.done, Some(offset + 1), "seed {seed}");
        assert!(!window.is_in_flight() && window.records.is_empty());
    }
}

#[test]
fn a_full_window_waits_for_its_first_record_unless_that_is_gone() {
    for is_gone in [false, true] {
        let mut window = window(0..MAX_RECORDS);
        (1..MAX_RECORDS).for_each(|offset| window.settle(offset, Disposition::Ack));
        window.on_committed(Checkpoint {
            offset: 0,
            started: i64::MAX,
        });
        assert!(!window.may_start(MAX_RECORDS));
        assert!(!window.is_blocked(), "no commit would help");

        window.settle(0, NACK);
        window.seek(0);
        if is_gone {
            window.may_start(MAX_RECORDS);
        } else {
            assert!(window.may_start(0));
            assert_eq!(window.take(0), Taken::Again);
            window.settle(0, Disposition::Ack);
        }
        assert!(window.may_start(MAX_RECORDS));
    }
}
