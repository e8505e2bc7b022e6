//! Parks a message: stores it in the database until its next attempt.

use std::time::Duration;

use inbox_core::MessageId;

use super::dead_letter;
use super::reclaim::{commit_without_claim, reclaim};
use crate::db::{Delay, InboxDatabase, Recipients, WaitingMessage};
use crate::observe::HeldMessage;
use crate::process::connection::Connection;
use crate::process::failure::Blocked;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::{LeasedRow, Message};
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::{statement, storing};

const PARKING: &str = "parking the message";

const ROUTING: &str = "routing the message";

pub(crate) async fn park<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    message: Message<'_>,
    id: &MessageId,
    delay: Duration,
) -> Outcome {
    let member = &mut Member::new(message, id);
    let mut session = reclaim(conn, handler, member).await?;
    match member.blocked() {
        Some(Blocked::Late) => return dead_letter::late(conn, handler, member, session).await,
        Some(Blocked::DeadLetter) => {
            return dead_letter::blocked(conn, handler, member, session).await;
        }
        Some(_) => return dead_letter::parked_already(conn, handler, member, session).await,
        None => {}
    }
    let waiting = WaitingMessage {
        key: member.key(handler),
        source: member.message.source,
        content: member.message.content,
    };
    let mut rows = session.messages();
    let history = &*member.message.history;
    let age = history
        .held
        .as_ref()
        .map(HeldMessage::age)
        .unwrap_or_default();
    let delay = Delay {
        time: delay,
        is_requested: history.is_wait_requested(),
    };
    let (key, error) = (member.message.kept_key, history.last_error.as_ref());
    let parking = rows.park(&waiting, key, age, delay, error);
    storing::<Db, _>(&member.message, PARKING, parking).await?;
    commit_without_claim(conn, session, waiting.key).await?;
    Ok(Finished::Parked)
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
        message.history.last_error.as_ref(),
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
