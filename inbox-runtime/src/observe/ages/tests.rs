use super::*;

const MINUTE: Duration = Duration::from_mins(1);

/// Tracks a message that arrived some `minutes` ago.
fn add(all: &Arc<Ages>, id: &str, key: Option<u64>, minutes: u32) -> Tracked {
    let id = MessageId::new(id).unwrap();
    let at = Instant::now() - MINUTE * minutes;
    all.track(Some(&id), key, at, at, true)
}

/// Returns the id of the message that will be overdue in some `minutes`, with a threshold of five.
fn overdue_in(all: &Ages, minutes: u32) -> Option<String> {
    let report = AgeReport::new(
        &[(None, all)],
        5 * MINUTE,
        Instant::now() + MINUTE * minutes,
    );
    report.overdue?.message_id
}

#[test]
fn a_first_run_excuses_its_copies_and_its_key_until_its_timeout() {
    let all = Ages::new(MINUTE);
    let job = add(&all, "job", Some(1), 1);
    job.record_run(30 * MINUTE);
    let _waiting = (add(&all, "job", None, 0), add(&all, "next", Some(1), 0));
    assert_eq!(overdue_in(&all, 29), None);
    assert_eq!(overdue_in(&all, 31).unwrap(), "job");

    let _other = add(&all, "other", Some(2), 0);
    assert_eq!(overdue_in(&all, 6).unwrap(), "other");
    job.record_retry(Setback::Failed, Duration::ZERO, None, None);
    job.record_run(30 * MINUTE);
    assert_eq!(overdue_in(&all, 6).unwrap(), "job");
}

#[test]
fn a_redelivery_does_not_excuse_a_message_whose_claim_stays_locked() {
    let all = Ages::new(MINUTE);
    let first = add(&all, "m-1", Some(1), 6);
    first.record_run(MINUTE);
    first.record_retry(Setback::RunsElsewhere, Duration::ZERO, None, None);
    drop(first);
    let again = add(&all, "m-1", Some(1), 0);
    again.record_run(MINUTE);
    assert_eq!(overdue_in(&all, 0).unwrap(), "m-1");
}

#[test]
fn a_requested_wait_is_excused_until_it_ends_but_only_for_an_hour() {
    for (delay, excused, overdue) in [(20, 24, 26), (600, 59, 61)] {
        let all = Ages::new(MINUTE);
        let message = add(&all, "m-1", None, 0);
        message.record_retry(Setback::Requested, delay * MINUTE, None, None);
        assert_eq!(overdue_in(&all, excused), None);
        assert_eq!(overdue_in(&all, overdue).unwrap(), "m-1");
    }
}

#[test]
fn a_nacked_message_is_overdue_only_while_it_is_known_to_be_unfinished() {
    let all = Ages::new(3 * MINUTE);
    let nack = |id, age, delay| {
        add(&all, id, None, age).record_retry(Setback::Failed, MINUTE * delay, None, None)
    };
    nack("m-1", 4, 0);
    assert_eq!(
        overdue_in(&all, 2),
        None,
        "another process may have finished it"
    );

    nack("younger", 0, 0);
    nack("m-1", 0, 2);
    assert_eq!(overdue_in(&all, 4).unwrap(), "m-1");
    assert_eq!(overdue_in(&all, 6), None, "it did not fail again");

    add(&all, "m-1", None, 0).is_finished = true;
    assert_eq!(overdue_in(&all, 4), None);
}
