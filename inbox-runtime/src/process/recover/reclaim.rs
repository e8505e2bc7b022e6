//! Parking or dead-lettering a message happens in a transaction that wins its claim and deletes it before COMMIT.
//!
//! This ensures that the message is not also processed, even if other processes are handling copies of it. A rerun
//! only locks the committed claim, and leaves it unchanged.

use crate::db::{Begin, Claim, ClaimKey, ClaimOutcome, Claims, InboxDatabase, Session, Won};
use crate::process::connection::Connection;
use crate::process::group::Member;
use crate::process::handler::Registered;
use crate::process::message::Message;
use crate::process::outcome::Retry;
use crate::process::report::{guarded, statement};

/// Claims a message again after its own transaction was rolled back.
pub(super) async fn reclaim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
) -> Result<Session<Db>, Retry> {
    reclaim_with(conn, &conn.cx.begin, handler, member).await
}

/// Like [`reclaim`], with other options for the transaction.
pub(super) async fn reclaim_with<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    begin: &Begin,
    handler: &Registered<Db>,
    member: &mut Member<'_>,
) -> Result<Session<Db>, Retry> {
    let won = try_claim(conn, begin, member.key(handler), &member.message).await?;
    // A copy was processed meanwhile: the next pass skips this one as a duplicate.
    let (session, won) = won.ok_or(Retry::ALONE)?;
    member.record_claim(ClaimOutcome::Won(won));
    Ok(session)
}

/// Returns a transaction that holds the claim, or `None` if the message was already processed.
pub(super) async fn try_claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    begin: &Begin,
    key: ClaimKey<'_>,
    message: &Message<'_>,
) -> Result<Option<(Session<Db>, Won)>, Retry> {
    let claims = Claims {
        begin,
        claims: &[Claim::new(key, message.content).for_rerun(message.origin.rerun())],
        fails_on_lock: false,
    };
    let (mut session, mut results) = conn.begin(&claims).await?;
    if let Some(ClaimOutcome::Won(won)) = results.pop() {
        // The purge keeps an old claim only while the row is unfinished.
        if won.is_below_watermark
            && let Some(row) = message.own_row()
        {
            guarded(session.messages().lock_leased(row.lease)).await?;
        }
        return Ok(Some((session, won)));
    }
    conn.roll_back(session).await;
    Ok(None)
}

pub(super) async fn commit_without_claim<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    mut session: Session<Db>,
    key: ClaimKey<'_>,
) -> Result<(), Retry> {
    statement("deleting the claim", session.withdraw_claim(key)).await?;
    conn.commit(session).await
}
