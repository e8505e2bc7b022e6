//! Decides where a message waits if its ordering key has unfinished rows.
//!
//! While the key's head has failed, all later messages are parked, so that they take no place at the broker. Once the
//! rows are running, only one message is parked for every two that finish, and the others wait in memory. Otherwise a
//! busy key would gain rows faster than it loses them, and would never run inline again.

use std::time::{Duration, Instant};

use crate::db::{Head, InboxDatabase};
use crate::process::connection::Connection;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::RowsAhead;
use crate::process::outcome::{Cause, Outcome, Retry};
use crate::process::report::statement;

/// How long a message waits in memory for rows that no process takes. It waits for a slow row as it would inline.
const MAX_IDLE: Duration = Duration::from_secs(3);

/// The limits of the time between two looks at the rows.
const MIN_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_millis(250);

/// More rows than a key can finish between two looks.
const WATCHED_ROWS: usize = 128;

pub(super) async fn wait<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
    head: Head,
) -> Outcome {
    let Some(key) = member.message.kept_key.filter(|_| head != Head::Failed) else {
        return Err(Retry::BEHIND);
    };
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let reading = rows.unfinished_of(handler.spec.consumer, key, WATCHED_ROWS);
    let unfinished = statement("reading the ordering key", reading).await?;
    conn.roll_back(session).await;
    let Some(&first) = unfinished.first() else {
        return Err(Retry::REQUEUE);
    };
    let now = Instant::now();
    let ahead = member.message.history.rows_ahead.get_or_insert(RowsAhead {
        ids: unfinished,
        since: now,
        leased_at: now,
    });
    if head == Head::Leased {
        ahead.leased_at = now;
    }
    let finished = ahead.ids.iter().take_while(|id| **id != first).count();
    Err(decide(finished, now - ahead.since, now - ahead.leased_at))
}

/// Decides about a message that has `waited` in memory while this many rows have `finished`. No row has been seen
/// running for the time `idle`.
fn decide(finished: usize, waited: Duration, idle: Duration) -> Retry {
    match (finished / 2).checked_sub(1) {
        Some(followers) => Retry::new(Cause::Behind(followers)),
        None if idle >= MAX_IDLE => Retry::BEHIND,
        None => Retry::new(Cause::Draining).after(waited.clamp(MIN_DELAY, MAX_DELAY)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn one_message_is_parked_for_two_rows_that_finish_unless_no_process_takes_them() {
        let draining = |delay| Retry::new(Cause::Draining).after(delay);
        let (zero, long) = (Duration::ZERO, MAX_IDLE * 10);
        for (finished, waited, idle, expected) in [
            (0,  zero,      zero,     draining(MIN_DELAY)),
            (1,  long,      zero,     draining(MAX_DELAY)),
            (1,  long,      MAX_IDLE, Retry::BEHIND),
            (2,  long,      MAX_IDLE, Retry::new(Cause::Behind(0))),
            (21, MIN_DELAY, zero,     Retry::new(Cause::Behind(9))),
        ] {
            assert_eq!(decide(finished, waited, idle), expected, "{finished}, {waited:?}, {idle:?}");
        }
    }
}
