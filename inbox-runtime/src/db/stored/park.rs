//! Parks a message of an inline handler until its next attempt.

use std::time::Duration;

use inbox_core::Envelope;

use super::rows::StoredRows;
use crate::db::claim::{BY_KEY, ClaimKey, IS_OPEN, storable};
use crate::db::dialect::Dialect;

/// A message that is to wait in the database.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitingMessage<'a> {
    /// Consumer and id.
    pub(crate) key: ClaimKey<'a>,
    /// The source that delivered it.
    pub(crate) source: &'a str,
    /// The message.
    pub(crate) envelope: &'a Envelope,
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Parks a message for `delay`. A row of its key that is still to be tried stays as it is.
    pub(crate) async fn park(
        &mut self,
        message: &WaitingMessage<'_>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        message
            .key
            .query::<Db>(Db::sql(self.statements).park.text())
            .text(message.source)
            .text(message.envelope.to_document().as_str())
            .bytes(&message.envelope.payload)
            .integer(delay.as_micros())
            .text(message.envelope.type_name().map(storable).as_deref())
            .execute(self.conn)
            .await?;
        Ok(())
    }

    /// Parks a message without a consumer and id for `delay`. With `only_for`, no other consumer gets it.
    pub(crate) async fn park_unidentified(
        &mut self,
        only_for: Option<&str>,
        source: &str,
        envelope: &Envelope,
        delay: Duration,
    ) -> sqlx::Result<()> {
        // `LeasedMessage::only_for` and `is_unidentified` read this.
        let only_for = only_for.map(|name| format!(":{name}")).unwrap_or_default();
        let key = ClaimKey {
            consumer: "",
            message_id: &format!("parked:{:032x}{only_for}", fastrand::u128(..)),
        };
        self.park(
            &WaitingMessage {
                key,
                source,
                envelope,
            },
            delay,
        )
        .await
    }

    /// The payload of the message that is still to be tried under a key.
    pub(crate) async fn open_payload(
        &mut self,
        key: ClaimKey<'_>,
    ) -> sqlx::Result<Option<Vec<u8>>> {
        let select = format!(
            "SELECT payload FROM {} WHERE {BY_KEY} AND {IS_OPEN}",
            self.table
        );
        let row = key.query::<Db>(select).optional(self.conn).await?;
        row.map(|row| row.bytes(0)).transpose()
    }
}
