//! Stores messages, whether they come from a source (`stored/store.rs`) or from the outbox (`outbox/local.rs`).

use std::collections::HashSet;

use inbox_core::MessageId;

use super::taken_id::TakenBy;
use crate::context::Context;
use crate::db::{
    DeadLetterReason, FailureText, InboxDatabase, NewMessage, Position, Session, StoreOutcome,
};

pub(super) const LATE: &str = "the message was created before the consumer's retention began, so it may be a \
    duplicate whose claim was purged; check the data, then discard it or force a replay";

/// MySQL restricts the size of a statement.
const MAX_ROWS: usize = 256;
const MAX_BYTES: usize = 1 << 20;

/// Fills one call of [`store`].
#[derive(Default)]
pub(crate) struct BatchLimit {
    ids: HashSet<MessageId>,
    bytes: usize,
}

impl BatchLimit {
    /// Returns `true` if the batch has room for this payload, and fewer messages than `limit`. The first always fits.
    pub(crate) fn fits(&self, payload: &[u8], limit: Option<usize>) -> bool {
        let has_room = self.ids.len() < limit.unwrap_or(MAX_ROWS);
        self.ids.is_empty() || (has_room && self.bytes + payload.len() <= MAX_BYTES)
    }

    /// Adds a message. Returns `false` for a repeated id, which must find the row of its first copy in a later batch.
    pub(crate) fn add(&mut self, id: &MessageId, payload: &[u8]) -> bool {
        self.bytes += payload.len();
        self.ids.insert(id.clone())
    }
}

/// Stores a batch of one consumer's messages in the open transaction, and tells other processes when that commits.
pub(crate) async fn store<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    consumer: &str,
    batch: &[NewMessage<'_>],
    reached: Position,
) -> sqlx::Result<Vec<StoreOutcome>> {
    let mut rows = session.messages();
    let outcomes = rows.store(consumer, batch, reached).await?;
    if cx.settings.listen_notify && outcomes.contains(&StoreOutcome::Stored) {
        Db::notify(rows, consumer).await?;
    }
    Ok(outcomes)
}

/// Returns the dead letter that a message gets for this outcome. Only a stored message and a proven copy get none.
pub(crate) fn refusal(outcome: StoreOutcome) -> Option<(DeadLetterReason, FailureText)> {
    Some(match outcome {
        StoreOutcome::Stored | StoreOutcome::Copy | StoreOutcome::CopyOfDeadLetter => return None,
        StoreOutcome::Taken(how) => (DeadLetterReason::Collision, TakenBy::Message(how).explain()),
        StoreOutcome::Blocked(how) => (
            DeadLetterReason::Blocked,
            TakenBy::DeadLetter(how).explain(),
        ),
        StoreOutcome::Late => (DeadLetterReason::Late, FailureText::new(LATE)),
    })
}
