//! Reads the rows behind the heads of ordering keys. `db/tables/stored/followers.rs` has the rule.
//!
//! After an error, a head simply runs alone.

use super::connection::Connection;
use super::outcome::Retry;
use super::report::statement;
use crate::db::{InboxDatabase, LeasedMessage, LeasedRow, Nonce, StoredKey};

const READING: &str = "reading the rows of an ordering key";

/// Takes up to `limit` followers for each of a consumer's `keys`, for as long as they fit.
pub(crate) async fn take_followers<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    consumer: &str,
    keys: &[&StoredKey],
    limit: usize,
    nonce: Nonce,
    fits: impl FnMut(&LeasedMessage) -> bool + Send,
) -> Result<Vec<LeasedMessage>, Retry> {
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let followers = statement(
        READING,
        rows.take_followers(consumer, keys, limit, nonce, fits),
    )
    .await?;
    match followers.is_empty() {
        true => conn.roll_back(session).await,
        false => conn.commit(session).await?,
    }
    Ok(followers)
}

/// Returns `true` if other rows wait behind this one.
pub(crate) async fn has_followers<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    head: &LeasedRow,
) -> Result<bool, Retry> {
    let Some(key) = head.kind.ordering_key() else {
        return Ok(false);
    };
    let mut session = conn.open_transaction().await?;
    let mut rows = session.messages();
    let unfinished = statement(READING, rows.unfinished_of(&head.consumer, key, 2)).await?;
    conn.roll_back(session).await;
    Ok(unfinished.len() > 1)
}
