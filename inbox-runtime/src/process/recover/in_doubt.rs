//! Resolves an in-doubt commit: our COMMIT was not confirmed, or a failed handler may have run its own COMMIT.
//!
//! A transaction's claims are committed atomically, so checking one of them is enough.

use super::dead_letter;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{DeadLetterReason, FailureText, FoundClaim, InboxDatabase, Session};
use crate::log_limit::log_limited;
use crate::process::connection::Connection;
use crate::process::group::Group;
use crate::process::outcome::{Finished, Outcome, Retry};
use crate::process::report::statement;

const READING: &str = "reading the claim";

/// Finding the claim proves the commit. A missing claim proves nothing, because the COMMIT may still be in progress.
pub(super) async fn unknown_commit<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    error: &sqlx::Error,
) -> Outcome {
    log_limited!(
        warn,
        (),
        error = FailureText::of_error(error).masked(),
        "the outcome of COMMIT is unknown; looking up the claim"
    );
    let unknown = Retry::UNKNOWN_COMMIT;
    let mut session = conn.try_session().await.or(Err(unknown))?;
    let member = group.claimed().next().ok_or(unknown)?;
    let mark = member.won().map(|won| won.mark);
    // The server may keep a lost transaction open for a long time, so wait no longer than a claim would.
    let limit = STATEMENT_LIMIT.min(conn.cx.settings.claim_timeout);
    let key = member.key(group.handler);
    let reading = session.find_claim(key, mark);
    let found = with_timeout(limit, READING, reading)
        .await
        .or(Err(unknown))?;
    conn.keep(session);
    match found {
        FoundClaim::Ours => {
            conn.confirm_claim(key).await.or(Err(unknown))?;
            tracing::info!("the claim exists, so the COMMIT succeeded");
            Ok(Finished::Processed)
        }
        FoundClaim::Foreign => Err(Retry::ALONE),
        _ => Err(unknown),
    }
}

/// Marks the claimed members of a failed group as in doubt. They must not be claimed again until that is resolved, or a
/// partly committed message would be skipped as a duplicate.
pub(super) fn raise<Db: InboxDatabase>(group: &mut Group<'_, Db>) {
    for member in &mut group.members {
        member.message.progress.in_doubt = member.won().map(|won| won.mark);
    }
}

/// Looks up the in-doubt claims. The members stay marked only if the result is `Ours`, which means a handler committed.
pub(super) async fn resolve<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    mut session: Session<Db>,
) -> Result<FoundClaim, Retry> {
    let handler = group.handler;
    let marked = group.members.iter().find_map(|member| {
        let mark = member.message.progress.in_doubt?;
        Some((member.key(handler), mark))
    });
    let found = match marked {
        Some((key, mark)) => statement(READING, session.find_claim(key, Some(mark))).await?,
        None => FoundClaim::Absent,
    };
    conn.keep(session);
    if found != FoundClaim::Ours {
        for member in &mut group.members {
            member.message.progress.in_doubt = None;
        }
    }
    Ok(found)
}

/// Dead-letters every message whose claim a handler committed, and retries the others.
pub(super) async fn report_committed<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
    failure: &FailureText,
) -> Finished {
    for member in &mut group.members {
        if member.message.progress.in_doubt.is_none() {
            member.leave(Retry::ALONE);
            continue;
        }
        match dead_letter::handler_committed(conn, member, failure).await {
            Ok(_) => member.message.progress.in_doubt = None,
            Err(retry) => member.leave(retry),
        }
    }
    Finished::DeadLetter(DeadLetterReason::HandlerCommitted)
}
