//! Stores a handler's response if the message's options ask for that, so that every copy gets the same one.
//!
//! The commit writes the response into the claim, so a crash leaves both or neither.

use inbox_core::handler::Response;

use crate::db::InboxDatabase;
use crate::log_limit::log_limited;
use crate::process::connection::Connection;
use crate::process::failure::Failure;
use crate::process::group::Group;
use crate::process::message::Message;
use crate::process::outcome::Retry;
use crate::process::report::statement;

/// Saves the handler's response for the commit.
pub(super) fn set(message: &mut Message<'_>, returned: Option<Response>) -> Result<(), Failure> {
    if let (Some(response), Some(returned)) = (message.options.response.as_deref_mut(), returned) {
        if let Some(problem) = returned.problem() {
            return Err(Failure::bug(problem));
        }
        *response = returned;
    }
    Ok(())
}

pub(super) fn get<'g, Db: InboxDatabase>(group: &'g Group<'_, Db>) -> Option<&'g Response> {
    group.first_message().options.response.as_deref()
}

/// Reads the original response for a duplicate.
pub(super) async fn load<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    group: &mut Group<'_, Db>,
) -> Result<(), Retry> {
    let (handler, member) = group.first();
    let mut session = conn.session().await?;
    let stored = statement(
        "reading the stored response",
        session.response(member.key(handler)),
    )
    .await?;
    conn.keep(session);
    let Some(stored) = stored else {
        log_limited!(
            error,
            (),
            "the claim has no stored response; either another source made it, or its handler ran its own COMMIT"
        );
        return Err(Retry::REFUSED);
    };
    if let Some(response) = member.message.options.response.as_deref_mut() {
        *response = stored;
    }
    Ok(())
}
