//! Records a handler's response, so that every copy of a request gets the same one. A request is alone in its group.
//!
//! The commit writes the response into the claim, so a crash leaves both or neither.

use inbox_core::{Reply, Response};

use crate::db::InboxDatabase;
use crate::process::connection::Connection;
use crate::process::failure::Failure;
use crate::process::group::Group;
use crate::process::message::Message;
use crate::process::outcome::Retry;
use crate::process::report::statement;

const NO_CONTENT: u16 = 204;

/// Saves the handler's response for the commit.
pub(super) fn note(message: &mut Message<'_>, result: Option<Response>) -> Result<(), Failure> {
    if !message.is_request {
        return Ok(());
    }
    let result = result.unwrap_or_else(|| Response::new(NO_CONTENT));
    if let Some(problem) = result.problem() {
        return Err(Failure::bug(problem));
    }
    message.history.reply = Some(Box::new(Reply::Response(result)));
    Ok(())
}

pub(super) fn noted<'g, Db: InboxDatabase>(group: &'g Group<'_, Db>) -> Option<&'g Response> {
    match group.members[0].message.history.reply.as_deref()? {
        Reply::Response(result) => Some(result),
        _ => None,
    }
}

/// Reads the original response for a duplicate.
pub(super) async fn recall<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let (handler, member) = group.first();
    let mut session = conn.session().await?;
    let result = statement(
        "reading the stored response",
        session.response(member.key(handler)),
    )
    .await?;
    conn.keep(session);
    let Some(result) = result else {
        tracing::error!(
            "the claim has no stored response; either another source made it, or its handler ran its own COMMIT"
        );
        return Err(member.message.refuse(Reply::Failed));
    };
    member.message.history.reply = Some(Box::new(Reply::Response(result)));
    Ok(())
}
