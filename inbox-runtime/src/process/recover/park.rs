//! Parks a message: stores it in the database until its next attempt.

use std::time::Duration;

use inbox_core::MessageId;

use super::copies;
use super::reclaim::{commit_without_claim, reclaim};
use crate::db::{Delay, Head, InboxDatabase, LeasedRow, ParkedRetry, Recipients, WaitingMessage};
use crate::process::connection::Connection;
use crate::process::failure::Blocked;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::Message;
use crate::process::order::WATCHED_ROWS;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{statement, storing};

const PARKING: &str = "parking the message";

const ROUTING: &str = "routing the message";

/// Parks a message that began to wait `age` ago, without an ordering key. `stored/store.rs` parks those that keep one.
pub(crate) async fn park<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    message: Message<'_>,
    id: &MessageId,
    age: Duration,
    delay: Delay,
) -> Outcome {
    let member = &mut Member::new(message, id);
    let mut session = reclaim(conn, handler, member).await?;
    match member.blocked() {
        Some(Blocked::Late) => return copies::late(conn, handler, member, session).await,
        Some(Blocked::DeadLetter) => {
            return copies::blocked(conn, handler, member, session).await;
        }
        Some(_) => return copies::parked_already(conn, handler, member, session).await,
        None => {}
    }
    let waiting = WaitingMessage {
        key: member.key(handler),
        source: member.message.source,
        content: member.message.content,
    };
    let mut rows = session.messages();
    let error = member.message.progress.last_error.as_ref();
    let parking = rows.park(&waiting, ParkedRetry { delay, age, error });
    storing::<Db, _>(&member.message, PARKING, parking).await?;
    commit_without_claim(conn, session, waiting.key).await?;
    Ok(Finished::Parked)
}

/// Decides whether a delivery is parked behind the `head` that its claim has found, or waits in memory.
pub(super) async fn behind<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
    head: Head,
) -> Outcome {
    let order = &mut member.message.progress.order;
    let Some(key) = order.kept_key().filter(|_| head != Head::Failed) else {
        return Err(Retry::BEHIND);
    };
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let reading = rows.unfinished_of(handler.spec.consumer, key, WATCHED_ROWS);
    let unfinished = statement("reading the ordering key", reading).await?;
    conn.roll_back(session).await;
    Err(order.wait_for(unfinished))
}

/// Parks a message that has no id. If it has no handler either, each of `recipients` gets a row.
pub(crate) async fn park_unidentified<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    message: &Message<'_>,
    recipients: &Recipients,
    delay: Duration,
) -> Outcome {
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let parking = rows.park_unidentified(
        message.consumer(),
        recipients,
        message.source,
        message.content,
        delay,
        message.progress.last_error.as_ref(),
    );
    storing::<Db, _>(message, PARKING, parking).await?;
    conn.commit(session).await.and(Ok(Finished::Parked))
}

/// Records which consumers take the unrouted message in a row. Returns `false` if none does, in any process.
pub(crate) async fn route_row<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    row: &LeasedRow,
    takers: &Recipients,
) -> Result<bool, Retry> {
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let routing = rows.route(row.lease, &row.consumer, takers);
    let has_recipient = statement(ROUTING, routing).await?;
    conn.commit(session).await.and(Ok(has_recipient))
}
